//! The thresholds that a seed gives its control cores.

use engine_control::Thresholds;
use sim_env::clock::{MS, SEC};
use sim_env::rng::Stream;
use wire::BLOCK_BYTES;

/// Half of the seeds read a base in several steps and append to it, half let the catalogue lag behind the journal, and half
/// have their statistics in several keys, turns and pages.
pub(crate) fn draw(seed: u64) -> Thresholds {
    let mut rng = Stream::new(seed, "copy bounds");
    let mut thresholds = Thresholds::DEFAULT;
    if rng.coin() {
        thresholds.step_bytes = rng.weighted((1, 1 << 10), &[(1, 4 << 10)]);
        thresholds.part_bytes_min = rng.weighted((1, 0), &[(1, 2 << 10)]);
        thresholds.changed_keys_max = rng.weighted((2, thresholds.changed_keys_max), &[(1, 24)]);
    }
    if rng.coin() {
        thresholds.prompt_catalogue_bytes_max = 0;
        thresholds.catalogue_lag_ms = rng.weighted((2, thresholds.catalogue_lag_ms), &[(1, 8 * SEC / MS)]);
    }
    if rng.coin() {
        thresholds.pgs_per_report = rng.between(4, 12) as usize;
        thresholds.records_per_turn = 1;
        thresholds.problems_per_page = 1;
    }
    thresholds
}

/// Where the metadata is rebuilt, bases also come by time, and the journal or the catalogue is too small. One of them always has
/// room, so that everything can come back.
pub(crate) fn draw_for_rebuilds(seed: u64) -> Thresholds {
    let mut rng = Stream::new(seed, "copy bounds for rebuilds");
    let mut thresholds = draw(seed);
    thresholds.base_period_ms = rng.weighted((2, thresholds.base_period_ms), &[(1, 10 * SEC / MS)]);
    match rng.below(4) {
        0 => thresholds.journal_bytes_max = rng.between(2, 16) as usize * BLOCK_BYTES,
        1 => thresholds.catalogue_bytes_max = rng.between(900, 1_500) as usize,
        _ => {}
    }
    thresholds
}
