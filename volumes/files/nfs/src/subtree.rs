//! Keeps the clients of an exported directory inside it, by two checks.
//!
//! - Its handles are signed, so a client can name only files that were once found through this export.
//! - For each request the leader says whether the file has left the directory since. It always knows that of a directory, so no
//!   lookup leads outside. Of a file with hard links it may not know, and then the signature decides.

use crate::caller::{Caller, FsAccess};
use crate::{Host, Peer, Status};
use files_protocol::{Body, Credentials, Files, Handle, Location, LockKind, Op, Reply};
use placement::files::{ExportPath, ExportedDirectory};
use std::pin::pin;
use std::rc::Rc;
use wire::ImageId;

/// What the leader has said of a file. It holds for the rest of one request.
#[derive(Clone, Copy)]
pub(crate) struct Located {
    export_id: u64,
    file: Handle,
    location: Location,
}

/// Whether an operation only gives something up. Otherwise a file that was moved out would stay locked.
fn is_release(op: &Op) -> bool {
    match op {
        Op::Lock { lock, .. } => lock.kind == LockKind::None,
        _ => matches!(op, Op::Close | Op::DowngradeShare(_)),
    }
}

impl<H: Host> Caller<'_, H> {
    /// Visits the exported directory whose key has this id.
    pub(crate) fn with_directory<T>(
        &self,
        image: ImageId,
        id: u64,
        visit: impl FnOnce(&ExportedDirectory) -> T,
    ) -> Result<T, Status> {
        let file_systems = self.file_systems()?;
        let file_system = file_systems.iter().find(|fs| fs.image == image).ok_or(Status::STALE)?;
        let directory = file_system.options.directories.iter().find(|directory| directory.key.id == id);
        directory.map(visit).ok_or(Status::STALE)
    }
}

impl<H: Host> FsAccess<'_, H> {
    pub(crate) async fn call_in_subtree(
        &self,
        file: Handle,
        mut op: Op,
        delay_peer: Option<&Rc<Peer>>,
    ) -> Result<Reply, Status> {
        if is_release(&op) {
            return self.forward(file, op, delay_peer).await;
        }

        let is_top = self.check_subtree(file, delay_peer).await? == Location::Same;
        if let Op::Link { file: other, .. } | Op::Rename { to: other, .. } = op {
            self.check_subtree(other, delay_peer).await?;
        }

        // Like the root of a file system, the exported directory is its own parent.
        if is_top && matches!(&op, Op::Lookup { name } if name == b"..") {
            op = Op::Lookup { name: b".".to_vec() };
        }
        let lists_top = is_top && matches!(op, Op::List { .. });

        let mut reply = self.forward(file, op, delay_peer).await?;
        if lists_top {
            reply.child = Some(reply.attr);
        }
        Ok(reply)
    }

    /// Refuses a file that has left the exported directory.
    pub(crate) async fn check_subtree(
        &self,
        file: Handle,
        delay_peer: Option<&Rc<Peer>>,
    ) -> Result<Location, Status> {
        let export_id = self.format.export_id();
        if let Some(known) = self.caller.located.get()
            && known.export_id == export_id
            && known.file == file
        {
            return Ok(known.location);
        }

        let path = self.caller.with_directory(file.image, export_id, |directory| directory.path.clone())?;
        match self.locate(file, &path, delay_peer).await.map(|reply| reply.body) {
            Ok(Body::Location(Location::Outside)) | Err(Status::NOENT | Status::NOTDIR) => Err(Status::STALE),
            Ok(Body::Location(location)) => {
                self.caller.located.set(Some(Located { export_id, file, location }));
                Ok(location)
            }
            Ok(_) => Err(Status::SERVERFAULT),
            Err(status) => Err(status),
        }
    }

    /// Asks as root, because the permissions of the directories above an exported one do not apply to its clients.
    pub(crate) async fn locate(
        &self,
        file: Handle,
        path: &ExportPath,
        delay_peer: Option<&Rc<Peer>>,
    ) -> Result<Reply, Status> {
        let root = Credentials::default();
        let op = Op::Locate { path: path.as_str().into() };
        let call = pin!(self.caller.server.host.files().call(&root, file, op));
        self.wait(file, delay_peer, call).await
    }
}
