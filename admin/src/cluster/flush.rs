//! The flush that precedes a snapshot of file systems: see [`meta::flushes`].

use super::Cluster;
use crate::Error;
use meta::flushes::{FLUSH_WAIT_MS, FlushProgress, TAKEOVER_WAIT_MS};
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

impl Cluster {
    /// Makes the file systems among these images store what their mounts have buffered. If a leader does not answer, this only
    /// warns: a snapshot is most needed when something is wrong.
    pub(crate) fn flush_file_systems(
        &mut self,
        images: impl IntoIterator<Item = ImageId>,
    ) -> Result<(), Error> {
        let mut pending = Vec::new();
        for id in images {
            if let Some(image) = self.value::<Image>(&key::image(id))?
                && Kind::of(&image.name) == Some(Kind::FileSystem)
            {
                pending.push(PendingFlush { image, asked: None, request: Revision(0), takeover: None });
            }
        }

        let deadline = Deadline::after(Duration::from_millis(FLUSH_WAIT_MS));
        loop {
            for mut flush in std::mem::take(&mut pending) {
                if !self.advance_flush(&mut flush)? {
                    pending.push(flush);
                }
            }
            if pending.is_empty() || deadline.passed() {
                break;
            }
            self.pause(POLL_PAUSE)?;
        }

        for flush in pending {
            tracing::warn!(
                "the leader of {} does not answer, so the snapshot has only what was synced",
                flush.image.name
            );
        }
        Ok(())
    }

    /// Returns whether there is nothing more to wait for.
    fn advance_flush(&mut self, flush: &mut PendingFlush) -> Result<bool, Error> {
        let image = flush.image.id;
        let Some(record) = self.item(&leader_key(image))? else {
            let view =
                self.keys(&[key::image(image), key_of(OPTIONS, image), SERVICES.to_owned()])?.view()?;
            let takeover = flush
                .takeover
                .get_or_insert_with(|| Deadline::after(Duration::from_millis(TAKEOVER_WAIT_MS)));
            return Ok(takeover.passed() || !view.awaits_takeover(image));
        };
        flush.takeover = None;

        let Some(leader) = FlushProgress::of(&record) else { return Ok(true) };
        if flush.asked == Some(leader.lease) {
            return Ok(leader.flushed >= flush.request);
        }

        match self.edit(Edit::RequestFlush { image }) {
            Ok(lease) => flush.asked = lease,
            // An older node does not know this edit. Any other refusal also meets the snapshot, which reports it.
            Err(Error::Plan(_)) => return Ok(true),
            Err(error) => return Err(error),
        }
        flush.request = self.committed();
        Ok(false)
    }
}
