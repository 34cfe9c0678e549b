//! MOUNT version 3 (RFC 1813, appendix I): paths become handles.

use crate::caller::{Caller, checked_name};
use crate::handle::HandleFormat;
use crate::rpc::{self, RpcError};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{FileKind, FileSystem, Handle, Op};
use placement::files::Export;
use std::net::IpAddr;

const MOUNTPROC3_MNT: u32 = 1;
const MOUNTPROC3_DUMP: u32 = 2;
const MOUNTPROC3_UMNT: u32 = 3;
const MOUNTPROC3_UMNTALL: u32 = 4;
const MOUNTPROC3_EXPORT: u32 = 5;

const MNTPATHLEN: u32 = 1024;

/// The most mounts that are remembered. The list is only informational.
const MOUNTS_MAX: usize = 1024;
const RETRY_MS: u64 = 100;

/// An entry of the list that DUMP returns.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MountEntry {
    host: IpAddr,
    path: Vec<u8>,
}

fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

fn is_within(path: &[u8], ancestor: &[u8]) -> bool {
    let mut names = components(path);
    components(ancestor).all(|name| names.next() == Some(name))
}

impl<H: Host> Caller<'_, H> {
    pub(crate) async fn answer_mount(
        &self,
        procedure: u32,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), RpcError> {
        // MOUNT has no way to say "try later".
        let file_systems = loop {
            match self.file_systems() {
                Ok(file_systems) => break file_systems,
                Err(_) => self.server.host.sleep(RETRY_MS).await,
            }
        };

        let host = self.peer.host;
        match procedure {
            MOUNTPROC3_MNT => self.mount(args.bytes_up_to(MNTPATHLEN)?, out).await,
            MOUNTPROC3_DUMP => self.list_mounts(&file_systems, out),
            MOUNTPROC3_UMNT => {
                let path = args.bytes_up_to(MNTPATHLEN)?.to_vec();
                self.server.mounts.borrow_mut().remove(&MountEntry { host, path });
            }
            MOUNTPROC3_UMNTALL => self.server.mounts.borrow_mut().retain(|mount| mount.host != host),
            MOUNTPROC3_EXPORT => self.list_exports(&file_systems, out),
            _ => return Err(RpcError::ProcUnavail),
        }
        Ok(())
    }

    async fn mount(&self, path: &[u8], out: &mut Writer) {
        let directory = match self.resolve(path).await {
            Ok(directory) => directory,
            Err(status) => {
                // `mountstat3` has no STALE.
                let status = if status == Status::STALE { Status::NOENT } else { status };
                out.u32(status.0);
                return;
            }
        };

        out.u32(Status::OK.0).file_handle(directory, self.handle_format.get());
        rpc::write_auth_flavors(out);

        let mut mounts = self.server.mounts.borrow_mut();
        if mounts.len() < MOUNTS_MAX {
            mounts.insert(MountEntry { host: self.peer.host, path: path.to_vec() });
        }
    }

    /// Finds the directory of a path whose first component names the file system.
    async fn resolve(&self, path: &[u8]) -> Result<Handle, Status> {
        let mut names = components(path);
        let file_system = names.next().unwrap_or(b"");
        let mut directory = self.root(file_system)?;

        let mut fs = self.authorize(directory).await?;
        fs.may_delay = false;
        self.choose_handle_format(&fs, directory.image).await?;

        for name in names {
            let reply = fs.call(directory, Op::Lookup { name: checked_name(name)? }).await?;
            match reply.child {
                Some(child) if child.kind == FileKind::Directory => directory = child.handle,
                _ => return Err(Status::NOTDIR),
            }

            // The lookup may have entered an exported directory, which has its own terms.
            fs = self.authorize(directory).await?;
            fs.may_delay = false;
        }

        if fs.format == HandleFormat::Pseudo {
            let reason = "only directories below that path are exported to it";
            return Err(self.refuse(&String::from_utf8_lossy(file_system), reason));
        }
        Ok(directory)
    }

    /// The paths that are exported to the caller's address, with their exports. It learns of no others.
    fn visible<'a>(&self, file_systems: &'a [FileSystem]) -> Vec<(String, &'a [Export])> {
        let mut visible = Vec::new();
        for FileSystem { name, options, .. } in file_systems {
            visible.push((format!("/{name}"), options.exports.as_slice()));
            for directory in &options.directories {
                visible.push((format!("/{name}{}", directory.path), directory.exports.as_slice()));
            }
        }

        visible.retain(|(_, exports)| self.peer.matching_export(exports).is_some());
        visible
    }

    fn list_mounts(&self, file_systems: &[FileSystem], out: &mut Writer) {
        let visible = self.visible(file_systems);
        for mount in self.server.mounts.borrow().iter() {
            if out.size() >= self.reply_budget {
                break;
            }

            if visible.iter().any(|(path, _)| is_within(&mount.path, path.as_bytes())) {
                out.present().bytes(mount.host.to_string().as_bytes()).bytes(&mount.path);
            }
        }
        out.end_list();
    }

    fn list_exports(&self, file_systems: &[FileSystem], out: &mut Writer) {
        for (path, exports) in self.visible(file_systems) {
            if out.size() >= self.reply_budget {
                break;
            }

            out.present().bytes(path.as_bytes());
            for export in exports {
                out.present().bytes(export.to.to_string().as_bytes());
            }
            out.end_list();
        }
        out.end_list();
    }
}
