//! Background work on a hard disk. The head is scarce and the core is not, so the floor is a part of the disk's time, and the time in
//! which the disk is idle comes on top.
//!
//! The time between two completions belongs to the second one. Pieces are large, and one follows the other. A member lets other
//! primaries' pieces wait for its own disk's turn. Nothing is assumed or remembered of a disk's speed.
//!
//! *Limit:* a member cannot tell for whom a coded pool's primary reads its shard, so those reads are nobody's.

use super::BackgroundTurn;
use crate::config::{
    BACKGROUND_SHARE, Fraction, NS_PER_MS, SPINDLE_CATCH_UP_MS, SPINDLE_IDLE_MS, SPINDLE_PAUSE_MAX_MS,
};
use reactor::Mono;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Idle time brings the background's next turn closer by this many times its length. Beside clients that use a tenth of the disk, the
/// background then has more than half, and beside those that use half it has a third.
const IDLE_TIME_FACTOR: u64 = 5;

/// The account of one hard disk, shared by its slices on whatever cores they are. No core waits for another.
#[derive(Debug, Default)]
pub struct Spindle {
    /// When clients count as gone.
    idle_at: AtomicU64,
    /// When the background has its next turn beside them.
    due_at: AtomicU64,
    /// When the last operation ended, and how many have.
    ended_at: AtomicU64,
    ended: AtomicU64,
}

impl Spindle {
    pub(crate) fn turn(&self, now: Mono) -> BackgroundTurn {
        let idle_at = Mono(self.idle_at.load(Relaxed));
        let due_at = Mono(self.due_at.load(Relaxed));
        if now >= idle_at {
            BackgroundTurn::Alone
        } else if now >= due_at {
            BackgroundTurn::Beside
        } else {
            BackgroundTurn::Wait(due_at.min(idle_at))
        }
    }

    /// Operations that the disk has ended, for any of its slices.
    pub(crate) fn operations(&self) -> u64 {
        self.ended.load(Relaxed)
    }

    /// The disk has had nothing to do for this long.
    fn credit_idle(&self, ns: u64) {
        let due_at = self.due_at.load(Relaxed);
        self.due_at.store(due_at.saturating_sub(ns.saturating_mul(IDLE_TIME_FACTOR)), Relaxed);
    }

    /// The background has had this much of the disk's time.
    fn spend(&self, now: Mono, ns: u64) {
        if self.turn(now) == BackgroundTurn::Alone {
            return self.due_at.store(now.0, Relaxed);
        }
        let Fraction { part, whole } = BACKGROUND_SHARE;
        let earliest = now.0.saturating_sub(SPINDLE_CATCH_UP_MS * NS_PER_MS);
        let due_at = self.due_at.load(Relaxed).max(earliest).saturating_add(ns.saturating_mul(whole) / part);
        self.due_at.store(due_at.min(now.plus_ms(SPINDLE_PAUSE_MAX_MS).0), Relaxed);
    }
}

/// Whom a hard disk has worked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SpindleUser {
    Client,
    Background,
    Unknown,
}

/// What a slice keeps of its hard disk.
pub(crate) struct SpindleAccount {
    pub(crate) spindle: Arc<Spindle>,
    /// Objects that the background may still begin in this batch.
    pub(crate) piece_left: usize,
    /// `SliceStore::own_work` at the last completion.
    pub(crate) own_work: usize,
    /// The store's busy time then.
    busy_ns: u64,
    /// Time of operations that have ended, and of which the store has said nothing yet.
    unbilled_ns: u64,
}

impl SpindleAccount {
    pub(crate) fn new(spindle: Arc<Spindle>, busy_ns: u64) -> Self {
        Self { spindle, piece_left: 0, own_work: 0, busy_ns, unbilled_ns: 0 }
    }

    /// An operation has ended, and the slice has had one in flight for `busy_ns` in all.
    pub(crate) fn on_completion(&mut self, now: Mono, busy_ns: u64) {
        self.spindle.ended.fetch_add(1, Relaxed);
        let previous_end = Mono(self.spindle.ended_at.swap(now.0, Relaxed));

        // Until the previous completion the disk worked for that one, which may have been another slice's.
        let in_flight_ns = busy_ns.saturating_sub(self.busy_ns);
        self.unbilled_ns += in_flight_ns.min(now.since(previous_end));
        self.busy_ns = busy_ns;
        self.spindle.credit_idle(now.since(previous_end).saturating_sub(in_flight_ns));
    }

    /// What has ended since the last call was for this user. Returns the time that the background has had.
    pub(crate) fn bill(&mut self, now: Mono, user: SpindleUser) -> u64 {
        let ns = std::mem::take(&mut self.unbilled_ns);
        match user {
            SpindleUser::Client => self.spindle.idle_at.store(now.plus_ms(SPINDLE_IDLE_MS).0, Relaxed),
            SpindleUser::Background => self.spindle.spend(now, ns),
            SpindleUser::Unknown => {}
        }
        if user == SpindleUser::Background { ns } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Two slices of one disk: one serves a client without a pause, the other takes every turn for a piece that seems to take
    /// this long. Returns the pieces of a hundred seconds.
    fn pieces_beside_a_client(piece_ns: u64) -> u64 {
        let spindle = Arc::<Spindle>::default();
        let mut heads = [0, 1].map(|_| SpindleAccount::new(spindle.clone(), 0));
        let mut now = Mono(0);
        let mut pieces = 0;
        while now.0 < 100_000 * MS {
            now = now.plus_ms(10);
            heads[0].on_completion(now, now.0);
            heads[0].bill(now, SpindleUser::Client);
            if spindle.turn(now) == BackgroundTurn::Beside {
                now = now.plus_ms(10);
                heads[1].on_completion(now, now.0);
                assert_eq!(heads[1].unbilled_ns, 10 * MS, "waiting for the other slice does not count");
                heads[1].unbilled_ns = piece_ns;
                heads[1].bill(now, SpindleUser::Background);
                pieces += 1;
            }
        }
        assert_eq!(spindle.turn(now.plus_ms(SPINDLE_IDLE_MS)), BackgroundTurn::Alone);
        pieces
    }

    #[test]
    fn beside_a_client_that_uses_a_tenth_of_a_hard_disk_the_background_gets_half() {
        const OPERATION_MS: u64 = 10;
        let spindle = Arc::<Spindle>::default();
        let mut head = SpindleAccount::new(spindle.clone(), 0);
        let mut busy_ns = 0;
        let mut pieces = 0;

        for slot in 0..10_000 {
            let now = Mono(0).plus_ms(slot * OPERATION_MS);
            let user = match spindle.turn(now) {
                _ if slot % 10 == 0 => SpindleUser::Client,
                BackgroundTurn::Wait(_) => continue,
                _ => SpindleUser::Background,
            };

            busy_ns += OPERATION_MS * MS;
            head.on_completion(now.plus_ms(OPERATION_MS), busy_ns);
            head.bill(now.plus_ms(OPERATION_MS), user);
            pieces += u64::from(user == SpindleUser::Background);
        }
        assert!((5_000..6_000).contains(&pieces), "{pieces}");
    }

    #[test]
    fn the_background_gets_a_fifth_of_a_hard_disks_time_and_never_less_than_a_piece_a_second() {
        assert!((1_990..=2_010).contains(&pieces_beside_a_client(10 * MS)));
        assert!((95..=100).contains(&pieces_beside_a_client(3_600_000 * MS)));
    }

    #[test]
    fn the_background_gets_more_than_half_of_a_hard_disk_of_which_clients_use_a_tenth() {
        let spindle = Arc::<Spindle>::default();
        let mut account = SpindleAccount::new(spindle.clone(), 0);
        let mut busy_ns = 0;
        let mut background_ns = 0;

        for step in 1..=10_000 {
            let now = Mono(step * 10 * MS);
            let user = match spindle.turn(now) {
                _ if step % 10 == 1 => SpindleUser::Client,
                BackgroundTurn::Wait(_) => continue,
                _ => SpindleUser::Background,
            };
            busy_ns += 10 * MS;
            account.on_completion(now, busy_ns);
            background_ns += account.bill(now, user);
        }
        assert!((50_000 * MS..70_000 * MS).contains(&background_ns), "{background_ns}");
    }
}
