//! Sparse files (RFC 7862): SEEK and DEALLOCATE. ALLOCATE is not served, because a thin volume cannot reserve space.

use super::Compound;
use super::share::{OPEN4_SHARE_ACCESS_READ, OPEN4_SHARE_ACCESS_WRITE};
use super::stateid::StateId;
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{Body, Op};

// enum data_content4
const NFS4_CONTENT_DATA: u32 = 0;
const NFS4_CONTENT_HOLE: u32 = 1;

/// The leader calls these operations invalid only if the file is not a regular one.
fn sparse_status(status: Status) -> Status {
    if status == Status::INVAL { Status::WRONG_TYPE } else { status }
}

impl<H: Host> Compound<'_, H> {
    /// If nothing is found the status is `NXIO`, as from the kernel's server: older Linux clients ignore `sr_eof`.
    pub(super) async fn seek(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        let offset = args.u64()?;
        let hole = match args.u32()? {
            NFS4_CONTENT_DATA => false,
            NFS4_CONTENT_HOLE => true,
            _ => return Err(Status::UNION_NOTSUPP),
        };

        let mut target = self.ensure_lease(self.current_file_or(Status::ISDIR)?).await?;
        self.check_io(&target, stateid, OPEN4_SHARE_ACCESS_READ).await?;
        if matches!(stateid, StateId::ANONYMOUS | StateId::READ_BYPASS) {
            // `Op::Seek` relies on an open to have checked the permissions. Without one, an empty read does that.
            let result = target.fs.read(target.file, 0, 0).await;
            self.handle_expiry(&target, result).map_err(sparse_status)?;
        }

        let reply = self.call_leased(&mut target, Op::Seek { offset, hole }).await.map_err(sparse_status)?;
        let Body::Offset(found) = reply.body else { return Err(Status::SERVERFAULT) };
        self.cache_attr(reply.attr);

        let eof = found >= reply.attr.size;
        out.bool(eof).u64(found);
        Ok(())
    }

    pub(super) async fn deallocate(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        let offset = args.u64()?;
        let len = args.u64()?;
        if len == 0 || offset.checked_add(len).is_none() {
            return Err(Status::INVAL);
        }

        let mut target = self.ensure_lease(self.current_file_or(Status::ISDIR)?).await?;
        if self.dead_session.is_none() {
            self.check_io(&target, stateid, OPEN4_SHARE_ACCESS_WRITE).await?;
        }

        let reply = self.call_leased(&mut target, Op::Punch { offset, len }).await.map_err(sparse_status)?;
        self.cache_attr(reply.attr);
        Ok(())
    }
}
