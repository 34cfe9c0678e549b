//! MOUNT version 3 (RFC 1813, appendix I): paths become handles.

use crate::caller::{Caller, checked_name};
use crate::rpc::{self, RpcError};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{FileKind, FileSystem, Handle, Op};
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
        let mut directory = self.root(names.next().unwrap_or(b""))?;

        let mut fs = self.authorize(directory).await?;
        fs.may_delay = false;
        self.choose_handle_format(&fs, directory.image).await?;

        for name in names {
            let reply = fs.call(directory, Op::Lookup { name: checked_name(name)? }).await?;
            match reply.child {
                Some(child) if child.kind == FileKind::Directory => directory = child.handle,
                _ => return Err(Status::NOTDIR),
            }
        }
        Ok(directory)
    }

    /// A caller learns only of file systems that are exported to its address.
    fn can_see(&self, file_system: &FileSystem) -> bool {
        self.peer.matching_export(file_system).is_some()
    }

    fn list_mounts(&self, file_systems: &[FileSystem], out: &mut Writer) {
        for mount in self.server.mounts.borrow().iter() {
            if out.size() >= self.reply_budget {
                break;
            }

            let name = components(&mount.path).next();
            if file_systems.iter().any(|fs| Some(fs.name.as_bytes()) == name && self.can_see(fs)) {
                out.present().bytes(mount.host.to_string().as_bytes()).bytes(&mount.path);
            }
        }
        out.end_list();
    }

    fn list_exports(&self, file_systems: &[FileSystem], out: &mut Writer) {
        for file_system in file_systems.iter().filter(|fs| self.can_see(fs)) {
            if out.size() >= self.reply_budget {
                break;
            }

            out.present().bytes(format!("/{}", file_system.name).as_bytes());
            for export in &file_system.options.exports {
                out.present().bytes(export.to.to_string().as_bytes());
            }
            out.end_list();
        }
        out.end_list();
    }
}
