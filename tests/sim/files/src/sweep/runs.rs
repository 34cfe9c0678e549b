//! Runs of adjacent blocks, as a drive loses them with a flash page. A run may cost the rows on its pages, and nothing else.

use super::driver::LATER;
use super::layout::Impact;
use super::medium::Medium;
use super::{Fixture, Sweep};
use crate::Checked;
use crate::image::{BLOCK, DATABASE_AT, SPARES_AT};
use placement::files::DATA_AT;
use std::collections::BTreeSet;
use volume::{Leader, VolumeIdentity};
use wire::HoldNumber;

/// The names of their cases begin with this.
pub const CLASS: &str = "run-";
const RUN_KIB: [u64; 2] = [16, 64];

pub struct LostRun {
    pub class: String,
    pub first: u64,
    pub blocks: BTreeSet<u64>,
}

/// The runs that begin at each written block before the data.
pub fn all(written: &BTreeSet<u64>) -> Vec<LostRun> {
    let mut runs = Vec::new();
    for &first in written.range(..DATA_AT / BLOCK) {
        let area = match first * BLOCK {
            ..SPARES_AT => "log",
            SPARES_AT..DATABASE_AT => "copies",
            DATABASE_AT.. => "database",
        };

        for kib in RUN_KIB {
            let blocks = written.range(first..first + (kib << 10) / BLOCK).copied().collect();
            runs.push(LostRun { class: format!("{CLASS}{area}/{kib}k"), first, blocks });
        }
    }
    runs
}

pub fn under_hold(hold: u64) -> VolumeIdentity {
    VolumeIdentity { hold: HoldNumber(hold), ..VolumeIdentity::default() }
}

impl<F: Fixture> Sweep<F> {
    /// Lets the next holder take over, which has to heal the log. Returns what the run may cost.
    pub(super) fn take_over_after_run(&self, damaged: &Medium, blocks: &BTreeSet<u64>) -> Checked<Impact> {
        Leader::<F::Volume>::open_with(damaged.device(), under_hold(self.last_hold + 1), F::config(), LATER)
            .map_err(|error| format!("the next leader does not start: {error}"))?;

        let pages = blocks.range(DATABASE_AT / BLOCK..).copied().collect();
        let mut impact = self.layout.impact(&pages);
        impact.may_stop_all = false;
        impact.may_stop_changes = false;
        Ok(impact)
    }
}
