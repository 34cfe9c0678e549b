//! What an image keeps of its rate beside another, or beside a bad drive. `docs/reference/performance.md` has the figures that these tests print.

use sim::fairness::{Hardware, Job, compare};
use sim::suspects::{Ailment, rates_beside};

const DRIVE_BOUND: Hardware = Hardware { core_mb_s: 4_000, drive_mb_s: 1_000, drive_us: 20 };
const WRITER: Job = Job { writes: true, is_random: true, bytes: 4 << 10, depth: 1 };
const STREAM: Job = Job { writes: true, is_random: false, bytes: 1 << 20, depth: 16 };
/// Too small for the client's own window, so only the nodes can hold it back.
const FLOOD: Job = Job { bytes: 32 << 10, depth: 512, ..STREAM };

/// The first job joins the second, and each must keep its percentage for `ms`.
fn assert_kept(hardware: Hardware, ms: u64, jobs: [(Job, u64); 2]) {
    let rates = compare(1, hardware, jobs.map(|(job, _)| job), ms).unwrap_or_else(|why| panic!("{why:?}"));
    println!("modelled: {:?} % on {hardware:?}: {rates:?}", rates.map(|rates| rates.percent()));

    for ((job, percent), rates) in jobs.into_iter().zip(rates) {
        assert!(rates.percent() >= percent, "{job:?} keeps {} %, not {percent}", rates.percent());
    }
}

#[test]
fn a_writer_keeps_a_third_beside_a_stream_which_keeps_four_fifths() {
    assert_kept(DRIVE_BOUND, 300, [(STREAM, 80), (WRITER, 34)]);
}

#[test]
#[ignore = "a further figure: the nightly part `seeds` runs it"]
fn a_writer_that_joins_a_stream_on_new_nodes_keeps_a_quarter() {
    assert_kept(DRIVE_BOUND, 100, [(WRITER, 25), (STREAM, 80)]);
}

#[test]
fn nodes_throttle_a_client_that_has_no_window() {
    assert_kept(DRIVE_BOUND, 100, [(FLOOD, 80), (WRITER, 30)]);
}

#[test]
fn five_times_the_depth_gets_no_larger_share() {
    let deep = Job { is_random: true, ..FLOOD };
    assert_kept(DRIVE_BOUND, 100, [(deep, 45), (Job { depth: 96, ..deep }, 45)]);
}

#[test]
fn a_stream_of_reads_is_throttled_too() {
    assert_kept(DRIVE_BOUND, 60, [(Job { writes: false, ..STREAM }, 80), (WRITER, 12)]);
}

#[test]
#[ignore = "a further figure: the nightly part `seeds` runs it"]
fn saturated_cores_are_shared() {
    let hardware = Hardware { core_mb_s: 1_000, drive_mb_s: 4_000, ..DRIVE_BOUND };
    assert_kept(hardware, 200, [(STREAM, 65), (WRITER, 18)]);
}

#[test]
#[ignore = "a further figure: the nightly part `seeds` runs it"]
fn slow_drives_are_shared() {
    let hardware = Hardware { core_mb_s: 3_000, drive_mb_s: 500, drive_us: 60 };
    assert_kept(hardware, 200, [(STREAM, 80), (WRITER, 20)]);
}

#[test]
#[ignore = "a further figure: the nightly part `seeds` runs it"]
fn the_window_widens_for_drives_with_a_long_latency() {
    let hardware = Hardware { core_mb_s: 3_000, drive_us: 1_000, ..DRIVE_BOUND };
    assert_kept(hardware, 700, [(STREAM, 40), (WRITER, 28)]);
}

/// A writer loses its rate beside the drive, and has four fifths of it in every second from the thirtieth on.
fn assert_rate_returns(hosts: usize, depth: usize, ailment: Ailment) {
    let percents =
        rates_beside(1, hosts, ailment, Job { depth, ..WRITER }).unwrap_or_else(|why| panic!("{why:?}"));
    let seconds = percents.iter().rposition(|percent| *percent < 80).map_or(0, |last| last + 1);
    println!("modelled: {hosts} hosts, depth {depth}, {ailment:?}: back after {seconds} s: {percents:?}");
    assert!((1..=30).contains(&seconds));
}

#[test]
fn a_writer_has_its_rate_back_beside_a_drive_that_stutters() {
    assert_rate_returns(3, 1, Ailment::Stutters { pause_ms: 1_000, period_s: 2 });
}

#[test]
#[ignore = "further figures: the nightly part `seeds` runs them"]
fn a_writer_has_its_rate_back_beside_any_bad_drive() {
    assert_rate_returns(3, 1, Ailment::Slow(30));
    assert_rate_returns(4, 1, Ailment::Slow(1_000));
    assert_rate_returns(4, 16, Ailment::Slow(100));
    assert_rate_returns(4, 1, Ailment::Stutters { pause_ms: 250, period_s: 1 });
    assert_rate_returns(4, 16, Ailment::Stutters { pause_ms: 3_000, period_s: 10 });
}
