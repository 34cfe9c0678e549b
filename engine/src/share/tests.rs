use super::*;
use crate::config::{NS_PER_MS, RECOVERY_COST_BYTES, RECOVERY_PASSES};
use wire::OBJECT_BYTES;

const START: Mono = Mono(1_000 * NS_PER_MS);
const PIECE_BYTES: u64 = RECOVERY_COST_BYTES + RECOVERY_PASSES * OBJECT_BYTES as u64;

/// A core whose clients keep a number of small operations in flight.
struct Core {
    share: BackgroundShare,
    now: Mono,
    busy_ns: u64,
}

impl Core {
    fn new() -> Self {
        Self { share: BackgroundShare::default(), now: START, busy_ns: 0 }
    }

    /// An operation that has taken `took_ns` ends `step_ns` after the last one.
    fn end_operation(&mut self, step_ns: u64, took_ns: u64, busy_percent: u64) {
        self.now = self.now.plus_ns(step_ns);
        self.busy_ns += step_ns * busy_percent / 100;
        self.share.earn(Mono(self.now.0 - took_ns), self.now, 4_096);
        if self.share.is_window_over(self.now) {
            self.share.close_window(self.now, || self.busy_ns);
        }
    }

    /// Begins the pieces that may begin now, up to a bound.
    fn take_pieces(&mut self, most: u64) -> u64 {
        let mut pieces = 0;
        while pieces < most && self.share.turn(self.now) == BackgroundTurn::Beside {
            self.share.spend(self.now, PIECE_BYTES);
            pieces += 1;
        }
        pieces
    }
}

/// The pieces that begin after each of 50,000 operations of a core that is fully busy.
fn pieces_of_a_busy_core(depth: u64) -> Vec<u64> {
    let mut core = Core::new();
    core.share.set_operations(depth as usize);
    (0..5_000).for_each(|_| core.end_operation(10_000, depth * 10_000, 100));
    core.take_pieces(u64::MAX);

    let step = |_| {
        core.end_operation(10_000, depth * 10_000, 100);
        core.take_pieces(u64::MAX)
    };
    (0..50_000).map(step).collect()
}

#[test]
fn a_busy_core_gives_the_background_its_floor_at_any_depth() {
    let Fraction { part, whole } = BACKGROUND_SHARE;
    let fair = 50_000 * (CLIENT_OP_COST_BYTES + 4_096) * part / whole / PIECE_BYTES;
    for depth in [1, 16, 128] {
        let pieces: u64 = pieces_of_a_busy_core(depth).iter().sum();
        assert!(pieces.abs_diff(fair) <= 1, "{pieces} of {fair} at depth {depth}");
    }
}

#[test]
fn a_core_without_clients_gives_the_background_everything() {
    let mut core = Core::new();
    assert_eq!(core.share.turn(core.now), BackgroundTurn::Alone);

    (0..5_000).for_each(|_| core.end_operation(10_000, 10_000, 100));
    core.take_pieces(u64::MAX);
    assert!(matches!(core.share.turn(core.now), BackgroundTurn::Wait(_)));
    assert_eq!(core.share.turn(core.now.plus_ms(CLIENT_IDLE_MS)), BackgroundTurn::Alone);
}

#[test]
fn credit_that_is_not_used_does_not_pile_up() {
    let mut core = Core::new();
    (0..100_000).for_each(|_| core.end_operation(10_000, 10_000, 100));
    assert_eq!(core.take_pieces(u64::MAX), 1);
}

#[test]
fn readers_that_wait_for_a_drive_leave_the_background_as_much_as_the_drive_has_room_for() {
    // The drive takes 5 ms, and serves ten operations at once.
    const READERS: u64 = 4;
    let mut core = Core::new();
    core.share.set_operations(READERS as usize);

    let mut bounds = Vec::new();
    for _ in 0..4_000 {
        let in_flight = READERS + core.share.pieces() as u64;
        let took_ns = 5 * NS_PER_MS * in_flight.max(10) / 10;
        core.end_operation(took_ns / READERS, took_ns, 10);
        assert_eq!(core.take_pieces(3), 3);
        bounds.push(core.share.pieces());
    }

    bounds.sort_unstable();
    assert!((4..=8).contains(&bounds[bounds.len() / 2]), "{}", bounds[bounds.len() / 2]);
}

#[test]
fn beside_a_light_load_pieces_begin_in_the_gaps_and_leave_no_debt() {
    let mut core = Core::new();
    (0..200).for_each(|_| core.end_operation(500_000, 50_000, 10));
    assert_eq!(core.take_pieces(1_000), 1_000);

    core.share.begin_member_change();
    assert_eq!(core.take_pieces(1), 0);
    core.share.end_member_change(core.now, core.now);
    assert_eq!(core.take_pieces(1), 1);

    core.share.set_operations(1);
    assert_eq!(core.take_pieces(1), 0);
    (0..120).for_each(|_| core.end_operation(500_000, 50_000, 10));
    assert_eq!(core.take_pieces(2), 1, "the floor holds without a gap");
}

#[test]
fn work_in_no_hurry_leaves_a_scan_the_pauses_between_its_bursts() {
    const PAUSE_MS: u64 = 300;
    let turn_after_load = |busy_percent| {
        let mut core = Core::new();
        (0..100).for_each(|_| core.end_operation(500_000, 50_000, busy_percent));
        core.share.spend(core.now, 1 << 30);
        core.share.turn_after(core.now.plus_ms(2 * CLIENT_IDLE_MS), PAUSE_MS)
    };

    assert_eq!(turn_after_load(10), BackgroundTurn::Beside);
    assert!(matches!(turn_after_load(60), BackgroundTurn::Wait(_)));
}
