//! Background work beside clients: it takes what they leave, and a share of the rest, in the loop's own order of work.
//!
//! A core without clients gives the background everything. Beside clients, a few pieces may begin in each *gap*: a moment in which
//! none of their operations is in flight here, so that neither the core nor its slices have anything to do for them. Where gaps
//! are rare, credit takes over: every client operation that ends earns some, and pieces spend it. So the background gets a fixed
//! part of a busy core's work, however fast the machine is.
//!
//! A core that shares its CPU cannot see whether its clients need the gaps. There each operation claims some time after its end.
//!
//! Pieces are small, since a piece is what an operation may have to wait for: a scrub reads 32 KiB of an object at once.
//!
//! On a hard disk the head is scarce and the core is not, so the same part is counted in the disk's time (`Spindle`). The time
//! between two completions belongs to the second one. Pieces are large there, and one follows the other. A member lets other
//! primaries' pieces wait for its own disk's turn. Nothing is assumed or remembered of a disk's speed.
//!
//! *Limit:* a member cannot tell for whom a coded pool's primary reads its shard, so those reads are nobody's.

use crate::config::{
    BACKGROUND_CREDIT_MAX_BYTES, BACKGROUND_SHARE, CLIENT_IDLE_MS, CLIENT_OP_COST_BYTES, Fraction,
    GAP_POLL_MS, NS_PER_MS, SHARED_CPU_CLAIM_NS, SPINDLE_CATCH_UP_MS, SPINDLE_IDLE_MS, SPINDLE_PAUSE_MAX_MS,
};
use reactor::Mono;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// What the background may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BackgroundTurn {
    /// No client is being served: as much as its own bounds allow.
    Alone,
    /// The next piece, beside clients.
    Beside,
    /// Nothing before more client operations have ended, or this moment has come.
    Wait(Mono),
}

/// The account of one core.
pub(crate) struct BackgroundShare {
    /// In bytes; negative after a piece larger than what had been earned.
    credit: i64,
    /// When clients count as gone.
    idle_at: Mono,
    /// The same for the clients of other primaries, whose changes come to this core as a member.
    member_idle_at: Mono,
    /// Those changes in flight.
    member_changes: usize,
    /// This core's primaries had operations in flight at the end of the last batch.
    has_operations: bool,
    /// What `CLIENT_OP_COST_BYTES` claim of the time after their operation, and when all claims end.
    claim_ns: u64,
    claimed_until: Mono,
    /// When claims last reached their limit, as they do in the bursts of a scan.
    saturated_at: Option<Mono>,
}

impl BackgroundShare {
    pub(crate) fn new(shares_cpu: bool) -> Self {
        Self {
            credit: 0,
            idle_at: Mono(0),
            member_idle_at: Mono(0),
            member_changes: 0,
            has_operations: false,
            claim_ns: if shares_cpu { SHARED_CPU_CLAIM_NS } else { 0 },
            claimed_until: Mono(0),
            saturated_at: None,
        }
    }

    #[inline]
    pub(crate) fn set_operations(&mut self, in_flight: usize) {
        self.has_operations = in_flight > 0;
    }

    #[inline]
    pub(crate) fn begin_member_change(&mut self) {
        self.member_changes += 1;
    }

    /// It earns nothing, as its primary does.
    #[inline]
    pub(crate) fn end_member_change(&mut self, now: Mono, bytes: u64) {
        self.member_changes -= 1;
        self.member_idle_at = now.plus_ms(CLIENT_IDLE_MS);
        self.claim(now, bytes);
    }

    #[inline]
    fn claim(&mut self, now: Mono, bytes: u64) {
        if self.claim_ns > 0 {
            let ns = self.claim_ns * (CLIENT_OP_COST_BYTES + bytes) / CLIENT_OP_COST_BYTES;
            let limit = now.plus_ms(CLIENT_IDLE_MS);
            self.claimed_until = self.claimed_until.max(now).plus_ns(ns).min(limit);
            if self.claimed_until == limit {
                self.saturated_at = Some(now);
            }
        }
    }

    fn is_serving(&self) -> bool {
        self.has_operations || self.member_changes > 0
    }

    fn is_gap(&self, now: Mono) -> bool {
        !self.is_serving() && now >= self.claimed_until
    }

    /// A client operation of this many bytes has ended.
    #[inline]
    pub(crate) fn earn(&mut self, now: Mono, bytes: u64) {
        let Fraction { part, whole } = BACKGROUND_SHARE;
        let earned = (CLIENT_OP_COST_BYTES + bytes) * part / whole;
        self.credit = self.credit.saturating_add_unsigned(earned).min(BACKGROUND_CREDIT_MAX_BYTES);
        self.idle_at = now.plus_ms(CLIENT_IDLE_MS);
        self.claim(now, bytes);
    }

    pub(crate) fn turn(&self, now: Mono) -> BackgroundTurn {
        self.turn_after(now, 0)
    }

    /// The same for work that is in no hurry: it is alone only when clients have been gone for this many milliseconds more.
    /// On a shared CPU it takes no gap for as long after a burst, whose client is probably busy with another core.
    pub(crate) fn turn_after(&self, now: Mono, ms: u64) -> BackgroundTurn {
        let idle_at = self.idle_at.plus_ms(ms);
        let burst_end = self.saturated_at.map_or(Mono(0), |at| at.plus_ms(ms));
        let claimed_until = self.claimed_until.max(burst_end);

        if now >= idle_at.max(self.member_idle_at) {
            BackgroundTurn::Alone
        } else if now >= idle_at || self.credit > 0 || (self.is_gap(now) && now >= burst_end) {
            BackgroundTurn::Beside
        } else if self.is_serving() {
            // The end of the last operation usually comes as an event, but may come after the background's turn in its batch.
            BackgroundTurn::Wait(claimed_until.max(now.plus_ms(GAP_POLL_MS)).min(idle_at))
        } else {
            BackgroundTurn::Wait(claimed_until.min(idle_at))
        }
    }

    /// A piece of background work of this many bytes begins.
    pub(crate) fn spend(&mut self, now: Mono, bytes: u64) {
        if now >= self.idle_at {
            // Idle time earns no credit.
            self.credit = 0;
        } else if self.is_gap(now) {
            // Gaps stand in for the share and leave no debt, so no piece begins beside an operation while they are frequent.
            self.credit = 0i64.saturating_sub_unsigned(bytes);
        } else {
            self.credit = self.credit.saturating_sub_unsigned(bytes);
        }
    }
}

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
        let (mut now, mut pieces) = (Mono(0), 0);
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
    fn the_background_gets_a_fifth_of_a_hard_disks_time_and_never_less_than_a_piece_a_second() {
        assert!((1_990..=2_010).contains(&pieces_beside_a_client(10 * MS)));
        assert!((95..=100).contains(&pieces_beside_a_client(3_600_000 * MS)));
    }

    #[test]
    fn the_background_gets_its_share_of_a_busy_core_and_all_of_an_idle_one() {
        let mut share = BackgroundShare::new(false);
        let mut now = Mono(1_000_000_000);
        assert_eq!(share.turn(now), BackgroundTurn::Alone);
        share.set_operations(1);
        let (mut client, mut background) = (0, 0u64);
        for op in 0..10_000 {
            now = now.plus_ns(100_000);
            let bytes = if op % 3 == 0 { 131_072 } else { 4_096 };
            share.earn(now, bytes);
            client += CLIENT_OP_COST_BYTES + bytes;
            while share.turn(now) == BackgroundTurn::Beside {
                share.spend(now, 50_000);
                background += 50_000;
            }
        }
        let Fraction { part, whole } = BACKGROUND_SHARE;
        let fair = client * part / whole;
        assert!(background.abs_diff(fair) <= 50_000 + BACKGROUND_CREDIT_MAX_BYTES as u64);
        assert!(matches!(share.turn(now), BackgroundTurn::Wait(_)), "it has spent all");
        assert_eq!(share.turn(now.plus_ms(CLIENT_IDLE_MS)), BackgroundTurn::Alone);
    }

    #[test]
    fn gaps_between_operations_go_to_the_background_and_leave_no_debt() {
        let mut share = BackgroundShare::new(false);
        let now = Mono(1_000_000_000);
        share.earn(now, 4_096);
        for _ in 0..1_000 {
            assert_eq!(share.turn(now), BackgroundTurn::Beside);
            share.spend(now, 20_000);
        }

        share.begin_member_change();
        assert_eq!(share.turn(now), BackgroundTurn::Wait(now.plus_ms(GAP_POLL_MS)));
        (0..3).for_each(|_| share.earn(now, 4_096));
        assert_eq!(share.turn(now), BackgroundTurn::Beside);
    }

    #[test]
    fn on_a_shared_cpu_a_batch_of_operations_claims_the_gap_after_it() {
        let mut share = BackgroundShare::new(true);
        let now = Mono(1_000_000_000);
        (0..4).for_each(|_| share.earn(now, 0));
        share.spend(now, 1 << 20);

        let end = now.plus_ns(4 * SHARED_CPU_CLAIM_NS);
        assert_eq!(share.turn(now), BackgroundTurn::Wait(end));
        assert_eq!(share.turn(end), BackgroundTurn::Beside);
    }

    #[test]
    fn on_a_shared_cpu_work_in_no_hurry_leaves_a_scan_the_pauses_between_its_bursts() {
        const PAUSE_MS: u64 = 300;
        let now = Mono(1_000_000_000);
        let turn_after = |objects| {
            let mut share = BackgroundShare::new(true);
            (0..objects).for_each(|_| share.earn(now, 131_072));
            share.spend(now, 1 << 30);
            share.turn_after(now.plus_ms(2 * CLIENT_IDLE_MS), PAUSE_MS)
        };

        assert_eq!(turn_after(1), BackgroundTurn::Beside);
        assert_eq!(turn_after(32), BackgroundTurn::Wait(now.plus_ms(PAUSE_MS)));
    }

    #[test]
    fn what_is_not_used_does_not_pile_up() {
        let mut share = BackgroundShare::new(false);
        let now = Mono(1_000_000_000);
        share.set_operations(1);
        (0..1_000_000).for_each(|_| share.earn(now, 4_096));
        let mut pieces = 0;
        while share.turn(now) == BackgroundTurn::Beside {
            share.spend(now, 131_072);
            pieces += 1;
        }
        assert_eq!(pieces, BACKGROUND_CREDIT_MAX_BYTES / 131_072 + 1);
    }
}
