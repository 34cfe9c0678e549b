//! The flush that precedes a snapshot or a stop of file systems: see [`meta::flushes`].

use super::Cluster;
use super::user_query::{self, QueryScope};
use crate::Error;
use meta::flushes::{FLUSH_WAIT_MS, FlushError, FlushProgress, TAKEOVER_WAIT_MS};
use meta::mounts::MOUNT_PROGRAM;
use meta::txn::edit::Edit;
use placement::files::{Kind, SERVICES, leader_key};
use placement::layers::{OPTIONS, key_of};
use placement::{Image, key};
use std::time::Duration;
use support_os::deadline::Deadline;
use wire::{ImageId, Revision};

const POLL_PAUSE: Duration = Duration::from_millis(20);

struct PendingFlush {
    image: Image,
    /// The lease of the leader that has been asked.
    asked: Option<u64>,
    request: Revision,
    /// This runs while there is no leader.
    takeover: Option<Deadline>,
}

/// A file system whose mounts may still have buffered writes.
pub struct FailedFlush {
    image_name: String,
    pub error: FlushError,
}

impl FailedFlush {
    pub fn snapshot_warning(&self) -> String {
        format!("the snapshot of {} {}", self.image_name, self.error.consequence())
    }
}

impl Cluster {
    /// Makes the file systems among these images store what their mounts have buffered. Where that fails, the caller only
    /// warns: a snapshot is most needed when something is wrong.
    pub fn flush_file_systems(
        &mut self,
        images: impl IntoIterator<Item = ImageId>,
    ) -> Result<Vec<FailedFlush>, Error> {
        let mut pending = Vec::new();
        for id in images {
            if let Some(image) = self.value::<Image>(&key::image(id))?
                && Kind::of(&image.name) == Some(Kind::FileSystem)
            {
                pending.push(PendingFlush { image, asked: None, request: Revision(0), takeover: None });
            }
        }

        let deadline = Deadline::after(Duration::from_millis(FLUSH_WAIT_MS));
        let mut failed = Vec::new();
        loop {
            for mut flush in std::mem::take(&mut pending) {
                let timed_out = deadline.passed().then_some(Err(FlushError::LeaderTimedOut));
                match self.advance_flush(&mut flush)?.or(timed_out) {
                    None => pending.push(flush),
                    Some(Ok(())) => {}
                    Some(Err(error)) => failed.push(FailedFlush { image_name: flush.image.name, error }),
                }
            }
            if pending.is_empty() {
                return Ok(failed);
            }
            self.pause(POLL_PAUSE)?;
        }
    }

    /// Flushes ahead of a snapshot, and logs what that may lack.
    pub fn flush_or_warn(&mut self, images: impl IntoIterator<Item = ImageId>) -> Result<(), Error> {
        for failed in self.flush_file_systems(images)? {
            tracing::warn!("{}", failed.snapshot_warning());
        }
        Ok(())
    }

    /// Returns the outcome, once there is nothing more to wait for.
    fn advance_flush(&mut self, flush: &mut PendingFlush) -> Result<Option<Result<(), FlushError>>, Error> {
        let image = flush.image.id;
        let Some(record) = self.item(&leader_key(image))? else {
            let view = self
                .keys(&[key::image(image), key::hold(image), key_of(OPTIONS, image), SERVICES.to_owned()])?
                .view()?;
            let takeover = flush
                .takeover
                .get_or_insert_with(|| Deadline::after(Duration::from_millis(TAKEOVER_WAIT_MS)));
            let has_new_leader = view.files.leaders.contains_key(&image);
            if has_new_leader || (view.awaits_takeover(image) && !takeover.passed()) {
                return Ok(None);
            }
            return Ok(Some(view.check_unbuffered(image, || self.may_be_mounted(image))));
        };
        flush.takeover = None;

        let Some(leader) = FlushProgress::of(&record) else { return Ok(Some(Err(FlushError::Unsupported))) };
        if flush.asked == Some(leader.lease) {
            return Ok(leader.outcome(flush.request));
        }

        match self.edit(Edit::RequestFlush { image }) {
            Ok(lease) => flush.asked = lease,
            // The snapshot meets the same refusal, and reports it.
            Err(Error::Plan(_)) => return Ok(Some(Err(FlushError::Unsupported))),
            Err(error) => return Err(error),
        }
        flush.request = self.committed();
        Ok(None)
    }

    fn may_be_mounted(&mut self, image: ImageId) -> bool {
        let Ok(report) = user_query::query(self, Some(image), QueryScope::LiveNodes) else { return true };
        let mut programs = report.of(image).filter_map(|user| user.program.as_ref());
        programs.any(|program| program.program == MOUNT_PROGRAM)
    }
}
