//! A leader's copy of its volume's ledger: when that is read, settled and stored.
//!
//! A disk's error on the ledger ends no leader, since the next would meet it too. The leader continues as if the ledger were lost.
//! It stores that only once the error has lasted, because the earlier zeroes of the volume then count as lost for good.
//!
//! # Invariants
//!
//! - No turn of the leader begins before the ledger was read or found unreadable.
//! - A ledger that could not be read is not overwritten within `UNREADABLE_MS_MAX`.

use placement::losses::{KnownLosses, Ledger};
use reactor::Mono;
use reactor::invariant::holds;
use wire::ImageId;

/// The pause before a failed read or write of the ledger is repeated.
const RETRY_MS: u64 = 5_000;
/// A ledger that has been unreadable for this long is replaced, as one with a bad block is.
const UNREADABLE_MS_MAX: u64 = 600_000;

/// What a [`LedgerKeeper`] needs of its leader.
pub trait LedgerHost {
    type Error;

    /// Returns `None` after a disk's error, which may pass.
    fn read(&mut self) -> Result<Option<Ledger>, Self::Error>;

    /// Returns whether the ledger was written, which it is not in a full pool.
    fn write(&mut self, ledger: &Ledger) -> Result<bool, Self::Error>;

    /// The losses in the metadata, if they have changed since the last call.
    fn news(&mut self) -> Option<KnownLosses>;

    /// See [`Leader::settle_losses`](crate::Leader::settle_losses).
    fn settle(&mut self, ledger: &mut Ledger) -> Result<(), Self::Error>;
}

/// How the ledger in memory stands to the stored one.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Unread,
    Unreadable {
        since: Mono,
    },
    Dirty,
    Clean,
}

#[derive(Default)]
pub struct LedgerKeeper {
    losses: KnownLosses,
    ledger: Ledger,
    phase: Phase,
    retry_at: Mono,
}

impl LedgerKeeper {
    /// Precedes each turn of the leader.
    pub fn update<H: LedgerHost>(
        &mut self,
        host: &mut H,
        volume: ImageId,
        now: Mono,
    ) -> Result<(), H::Error> {
        if matches!(self.phase, Phase::Unread | Phase::Unreadable { .. }) && self.retry_at <= now {
            self.load(host, volume, now)?;
        }
        holds(self.phase != Phase::Unread);

        while let Some(losses) = host.news() {
            self.losses = losses;
            self.ledger = std::mem::take(&mut self.ledger).with_later_losses(&self.losses, volume);
            self.settle(host)?;
        }

        if self.phase == Phase::Dirty && self.retry_at <= now {
            if host.write(&self.ledger)? {
                self.phase = Phase::Clean;
            } else {
                self.retry_at = now.plus_ms(RETRY_MS);
            }
        }
        Ok(())
    }

    fn load<H: LedgerHost>(&mut self, host: &mut H, volume: ImageId, now: Mono) -> Result<(), H::Error> {
        let stored = host.read()?;
        if stored.is_none() {
            self.retry_at = now.plus_ms(RETRY_MS);
            if let Phase::Unreadable { since } = self.phase {
                if since.plus_ms(UNREADABLE_MS_MAX) <= now {
                    self.phase = Phase::Dirty;
                }
                return Ok(());
            }
        }

        // The read may have waited for the very placement group that was then given up.
        if let Some(losses) = host.news() {
            self.losses = losses;
        }
        self.phase = if stored.is_some() { Phase::Clean } else { Phase::Unreadable { since: now } };
        self.ledger = stored.unwrap_or_else(Ledger::unknown).with_losses(&self.losses, volume);
        self.settle(host)
    }

    fn settle<H: LedgerHost>(&mut self, host: &mut H) -> Result<(), H::Error> {
        if self.phase == Phase::Clean && !self.ledger.is_settled() {
            self.phase = Phase::Dirty;
        }
        host.settle(&mut self.ledger)
    }
}
