//! MOUNT version 3 (RFC 1813, appendix I): paths become handles.

use crate::caller::{Caller, checked_name};
use crate::handle::HandleFormat;
use crate::rpc::{self, RpcError};
use crate::wakers::{join_all, unless};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{Credentials, Error, FileKind, FileSystem, Files, Handle, Op};
use placement::files::{Export, ExportPath};
use std::net::IpAddr;
use wire::ImageId;

const MOUNTPROC3_MNT: u32 = 1;
const MOUNTPROC3_DUMP: u32 = 2;
const MOUNTPROC3_UMNT: u32 = 3;
const MOUNTPROC3_UMNTALL: u32 = 4;
const MOUNTPROC3_EXPORT: u32 = 5;

const MNTPATHLEN: u32 = 1024;

/// The most mounts that are remembered. The list is only informational.
const MOUNTS_MAX: usize = 1024;
const RETRY_MS: u64 = 100;
/// How long the list of exports waits to hear whether a directory exists. A file system without a leader must not hold up the others.
const LOCATE_TIMEOUT_MS: u64 = 2000;

/// An entry of the list that DUMP returns.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MountEntry {
    host: IpAddr,
    path: Vec<u8>,
}

/// A path that is exported to a caller.
struct VisiblePath<'a> {
    /// The path that the caller mounts, which begins with the file system's name.
    path: String,
    exports: &'a [Export],
    image: ImageId,
    /// The directory, if the caller also has an export above it.
    nested: Option<&'a ExportPath>,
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
            MOUNTPROC3_EXPORT => self.list_exports(&file_systems, out).await,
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
    fn visible<'a>(&self, file_systems: &'a [FileSystem]) -> Vec<VisiblePath<'a>> {
        let is_visible = |exports: &[Export]| self.peer.matching_export(exports).is_some();

        let mut visible = Vec::new();
        for FileSystem { name, image, options, .. } in file_systems {
            let has_root = is_visible(&options.exports);
            if has_root {
                let path = format!("/{name}");
                visible.push(VisiblePath { path, exports: &options.exports, image: *image, nested: None });
            }

            let directories = Vec::from_iter(options.directories.iter().filter(|it| is_visible(&it.exports)));
            for directory in &directories {
                let is_nested =
                    has_root || directories.iter().any(|outer| outer.path.is_above(&directory.path));
                visible.push(VisiblePath {
                    path: format!("/{name}{}", directory.path),
                    exports: &directory.exports,
                    image: *image,
                    nested: is_nested.then_some(&directory.path),
                });
            }
        }
        visible
    }

    fn list_mounts(&self, file_systems: &[FileSystem], out: &mut Writer) {
        let visible = self.visible(file_systems);
        for mount in self.server.mounts.borrow().iter() {
            if out.size() >= self.reply_budget {
                break;
            }

            if visible.iter().any(|visible| is_within(&mount.path, visible.path.as_bytes())) {
                out.present().bytes(mount.host.to_string().as_bytes()).bytes(&mount.path);
            }
        }
        out.end_list();
    }

    /// Whether the leader says that a nested directory does not exist.
    async fn is_missing(&self, visible: &VisiblePath<'_>) -> bool {
        let Some(directory) = visible.nested else { return false };

        let host = &self.server.host;
        let root = Credentials::default();
        let op = Op::Locate { path: directory.as_str().into() };
        let call = host.files().call(&root, Handle::root(visible.image), op);
        let answer = unless(host.sleep(LOCATE_TIMEOUT_MS), call).await;
        matches!(answer, Some(Err(Error::NotFound | Error::NotDirectory)))
    }

    /// libnfs mounts every listed path below the one that it wants, and fails if one is missing. So those are left out.
    async fn list_exports(&self, file_systems: &[FileSystem], out: &mut Writer) {
        let visible = self.visible(file_systems);
        let missing = join_all(visible.iter().map(|path| self.is_missing(path))).await;

        let present = visible.iter().zip(missing).filter(|(_, is_missing)| !is_missing);
        for (VisiblePath { path, exports, .. }, _) in present {
            if out.size() >= self.reply_budget {
                break;
            }

            out.present().bytes(path.as_bytes());
            for export in *exports {
                out.present().bytes(export.to.to_string().as_bytes());
            }
            out.end_list();
        }
        out.end_list();
    }
}
