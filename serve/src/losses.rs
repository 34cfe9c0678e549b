//! Keeps a leader and its volume's ledger up to date with the losses that the cluster has accepted.
//!
//! The news comes by the leader's own client, and so before the map under which the given-up placement groups serve again.

use client::AdminDone;
use placement::losses::{Ledger, VOLUME_LOSSES, VolumeLosses};
use reactor::Mono;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use volume::{Leader, VolumeKind};
use volume_client::{Error, EventLoop, LedgerFile, changed_losses};
use wire::ImageId;

/// The pause before a ledger is written again that a full pool has refused.
const STORE_RETRY_MS: u64 = 5_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct LossWatch {
    has_heard: Cell<bool>,
    /// A record that the leader has not been given yet.
    news: Cell<Option<VolumeLosses>>,
    /// `None` until it has been read.
    ledger: RefCell<Option<Ledger>>,
    /// When the ledger is to be written, if the image lacks a part of it.
    store_at: Cell<Option<Mono>>,
}

impl LossWatch {
    pub(crate) fn start(event_loop: &mut EventLoop) -> Self {
        event_loop.with(|client, env| client.watch(env, vec![VOLUME_LOSSES.to_owned()]));
        Self::default()
    }

    pub(crate) fn hear(&self, done: &AdminDone) {
        let AdminDone::Watch { changes, .. } = done else { return };
        let is_first = !self.has_heard.replace(true);
        if let Some(losses) = changed_losses(changes).or_else(|| is_first.then(VolumeLosses::default)) {
            self.news.set(Some(losses));
        }
    }

    /// Precedes each turn. `file.while_waiting` has to call `hear`.
    pub(crate) fn update<K: VolumeKind>(
        &self,
        leader: &mut Leader<K>,
        volume: ImageId,
        file: &LedgerFile<'_>,
    ) -> Result<(), Error> {
        while !self.has_heard.get() {
            file.event_loop.borrow_mut().poll(POLL_INTERVAL)?;
            if !(file.while_waiting)() {
                return Err(Error::Cancelled);
            }
        }

        let mut known = self.ledger.borrow_mut();
        // The first read may wait for the very placement group that is then given up.
        let add_losses = if known.is_some() { Ledger::with_later_losses } else { Ledger::with_losses };
        while let Some(losses) = self.news.take() {
            let before = known.take().map_or_else(|| file.read(), Ok)?;
            let ledger = known.insert(add_losses(before, &losses, volume));

            let was_settled = ledger.is_settled();
            leader.settle_losses(ledger)?;
            if !was_settled {
                self.store_at.set(Some(Mono(0)));
            }
        }

        if let Some((store_at, ledger)) = self.store_at.get().zip(known.as_ref()) {
            let now = file.event_loop.borrow_mut().mono();
            if store_at <= now {
                let is_stored = file.write(ledger)?;
                self.store_at.set((!is_stored).then(|| now.plus_ms(STORE_RETRY_MS)));
            }
        }
        Ok(())
    }
}
