//! Keeps a leader and its volume's ledger up to date with the losses that the cluster has accepted.
//!
//! The news comes by the leader's own client, and so before the map under which the given-up placement groups serve again.

use client::AdminDone;
use placement::losses::{KnownLosses, Ledger, VOLUME_LOSSES};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use volume::lost::{LedgerHost, LedgerKeeper};
use volume::{Leader, VolumeKind};
use volume_client::{Error, EventLoop, LedgerFile, follow_losses};
use wire::ImageId;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct LossWatch {
    has_heard: Cell<bool>,
    losses: RefCell<KnownLosses>,
    /// The keeper has not been given the last change of `losses`.
    has_news: Cell<bool>,
    keeper: RefCell<LedgerKeeper>,
}

impl LossWatch {
    pub(crate) fn start(event_loop: &mut EventLoop) -> Self {
        event_loop.with(|client, env| client.watch(env, vec![VOLUME_LOSSES.to_owned()]));
        Self::default()
    }

    pub(crate) fn hear(&self, done: &AdminDone) {
        let AdminDone::Watch { changes, .. } = done else { return };
        self.has_heard.set(true);
        if follow_losses(&mut self.losses.borrow_mut(), changes) {
            self.has_news.set(true);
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

        let now = file.event_loop.borrow_mut().mono();
        self.keeper.borrow_mut().update(&mut Host { watch: self, leader, file }, volume, now)
    }
}

struct Host<'a, K: VolumeKind> {
    watch: &'a LossWatch,
    leader: &'a mut Leader<K>,
    file: &'a LedgerFile<'a>,
}

impl<K: VolumeKind> LedgerHost for Host<'_, K> {
    type Error = Error;

    fn read(&mut self) -> Result<Option<Ledger>, Error> {
        self.file.read()
    }

    fn write(&mut self, ledger: &Ledger) -> Result<bool, Error> {
        self.file.write(ledger)
    }

    fn news(&mut self) -> Option<KnownLosses> {
        self.watch.has_news.take().then(|| self.watch.losses.borrow().clone())
    }

    fn settle(&mut self, ledger: &mut Ledger) -> Result<(), Error> {
        Ok(self.leader.settle_losses(ledger)?)
    }
}
