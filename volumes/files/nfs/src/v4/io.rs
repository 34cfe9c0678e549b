//! READ, WRITE and COMMIT.

use super::Compound;
use super::failover::ChangeKind;
use super::lease::LeasedFile;
use super::share::{OPEN4_SHARE_ACCESS_READ, OPEN4_SHARE_ACCESS_WRITE, OPEN4_SHARE_DENY_NONE};
use super::stateid::StateId;
use crate::caller::ReadResult;
use crate::unstable::FILE_SYNC;
use crate::xdr::{Reader, Writer};
use crate::{Host, Status};
use files_protocol::{IO_BYTES_MAX, Op, Share};

impl<'a, H: Host> Compound<'a, H> {
    /// Checks that a stateid allows `access`, which is one of the `OPEN4_SHARE_ACCESS_*` bits.
    pub(super) async fn check_io(
        &self,
        target: &LeasedFile<'a, H>,
        stateid: StateId,
        access: u32,
    ) -> Result<(), Status> {
        match stateid {
            StateId::READ_BYPASS if access == OPEN4_SHARE_ACCESS_READ => {}
            StateId::ANONYMOUS | StateId::READ_BYPASS => {
                let share = Share { access, deny: OPEN4_SHARE_DENY_NONE };
                if self.conflicts_locally(target.file, share)
                    || self.conflicts_at_leader(target, Op::TestShare(share)).await?
                {
                    return Err(Status::LOCKED);
                }
            }
            _ if self.check_delegation(stateid).is_ok() => {
                if access != OPEN4_SHARE_ACCESS_READ {
                    return Err(Status::OPENMODE);
                }
            }
            _ => {
                // A client that may only write still reads, to fill pages.
                let allowed = self.open_access(stateid)? | OPEN4_SHARE_ACCESS_READ;
                if allowed & access == 0 {
                    return Err(Status::OPENMODE);
                }
            }
        }
        Ok(())
    }

    pub(super) async fn read(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        let offset = args.u64()?;
        let count = args.u32()? as usize;

        let target = self.ensure_lease(self.current_file_or(Status::ISDIR)?).await?;
        self.check_io(&target, stateid, OPEN4_SHARE_ACCESS_READ).await?;

        let room = self.caller.reply_budget.saturating_sub(out.size());
        if room == 0 {
            return Err(Status::REP_TOO_BIG);
        }

        let result = target.fs.read(target.file, offset, count.min(room)).await;
        let ReadResult { attr, data, eof } = self.handle_expiry(&target, result)?;
        self.cache_attr(attr);
        out.bool(eof).data(data);
        Ok(())
    }

    pub(super) async fn write(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let stateid = self.read_stateid(args)?;
        let offset = args.u64()?;
        let stable_how = args.up_to(FILE_SYNC)?;
        let data = args.bytes()?;

        let mut target = self.ensure_lease(self.current_file_or(Status::ISDIR)?).await?;
        let count_and_committed = if self.dead_session.is_some() {
            if self.cancel(&mut target, ChangeKind::Modify).await?.is_none() {
                return Err(Status::DELAY);
            }
            [data.len().min(IO_BYTES_MAX) as u32, FILE_SYNC]
        } else {
            self.check_io(&target, stateid, OPEN4_SHARE_ACCESS_WRITE).await?;
            self.assign_idempotency_key(&mut target, ChangeKind::Modify);

            let result = target.fs.write(target.file, offset, data, stable_how).await;
            let written = self.handle_expiry(&target, result)?;
            self.cache_attr(written.attr);
            [written.count, written.committed]
        };

        out.words(&count_and_committed).u64(target.fs.write_verifier(target.file.image));
        Ok(())
    }

    /// Commits the whole file, whatever the range.
    pub(super) async fn commit(&mut self, args: &mut Reader<'_>, out: &mut Writer) -> Result<(), Status> {
        let _offset = args.u64()?;
        let _count = args.u32()?;
        let file = self.current_file_or(Status::ISDIR)?;

        let mut fs = self.caller.authorize(file).await?;
        fs.may_delay = !self.has_changed;
        fs.commit(file).await?;

        // A write in this request may have left provisional attributes.
        if let Some(current) = &mut self.current {
            current.attr = None;
        }
        out.u64(fs.write_verifier(file.image));
        Ok(())
    }
}
