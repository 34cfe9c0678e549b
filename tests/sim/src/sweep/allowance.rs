//! What a case may cost. That follows from the outage and from what the fault has touched, not from anything that the cluster says.

use super::blocks::{Block, Role};
use super::fault::Fault;
use super::script::{LATE_WRITES, OBJECT, ROWS, Script};
use super::{Absence, Layout};
use sim_env::disk::Damage;
use std::collections::BTreeSet;

/// All blocks here are the image's. The default allows nothing.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Allowance {
    is_coded: bool,
    /// The blocks that the other hosts cannot restore.
    unprotected: BTreeSet<u64>,
    /// This many of them may fail, each with its row of a code.
    rows: usize,
    /// Those whose records are gone. Their coded objects may fail, and a person may give up their replicas.
    unrecorded: BTreeSet<u64>,
    /// The slice may stay closed until a person decides.
    pub(super) may_close: bool,
    /// It is an older copy, whose node the person also has to restart.
    pub(super) needs_restart: bool,
}

impl Allowance {
    /// `touched` are the blocks in use that the fault has just damaged.
    pub(super) fn of(script: &Script, fault: Fault, touched: &[Block]) -> Self {
        let scene = script.scene;
        let absent = u8::from(scene.absence != Absence::None);
        if scene.layout.redundancy() > absent {
            return Self::default();
        }

        let is_coded = scene.layout == Layout::Coded;
        let unprotected = match scene.layout.redundancy() {
            0 => script.written_blocks(),
            _ => BTreeSet::from(LATE_WRITES),
        };
        let rows = touched.iter().filter(|block| block.role == Role::Data).count();

        // A slice that stays open has its records in memory.
        let is_reopened = scene.boot_order.is_some() || fault.role() == Role::Drive;
        let lost = if is_reopened { lost_records(script, fault, touched) } else { None };
        let may_close = lost.is_some() && !is_coded;
        let unrecorded = &lost.unwrap_or_default() & &unprotected;
        Self {
            is_coded,
            unprotected,
            rows,
            unrecorded,
            may_close,
            needs_restart: fault.role() == Role::Drive,
        }
    }

    pub(super) fn is_nothing(&self) -> bool {
        self.rows == 0 && self.unrecorded.is_empty() && !self.may_close
    }

    /// Whether this block's object may lack a shard, and so fail as a whole.
    pub(super) fn covers_object_of(&self, block: u64) -> bool {
        self.is_coded && self.unrecorded.iter().any(|lost| lost / OBJECT == block / OBJECT)
    }

    /// Whether just these blocks may be without a good copy.
    pub(super) fn excuses(&self, failed: &BTreeSet<u64>) -> bool {
        let row_of =
            |block: &u64| if self.is_coded { block / OBJECT * OBJECT + block % ROWS } else { *block };
        let rows: BTreeSet<u64> =
            failed.iter().filter(|block| !self.covers_object_of(**block)).map(row_of).collect();
        rows.len() <= self.rows && rows.is_subset(&self.unprotected.iter().map(row_of).collect())
    }

    /// Whether accepting the slice's loss may change these blocks.
    pub(super) fn may_give_up(&self, blocks: &BTreeSet<u64>) -> bool {
        blocks.is_subset(&self.unrecorded)
    }
}

/// The blocks whose records may be gone, or `None` if the slice must be able to tell that it has all.
fn lost_records(script: &Script, fault: Fault, touched: &[Block]) -> Option<BTreeSet<u64>> {
    match fault {
        Fault::Decay { block, .. } if block.role == Role::BareIndex => Some(script.written_blocks()),
        // No run may take a structure together with what restores it. But nobody knows whether an unreadable end of the log held a commit.
        Fault::Decay { damage, .. } => {
            let hides_end =
                damage == Damage::Unreadable && touched.iter().any(|block| block.role == Role::LogEnd);
            hides_end.then(BTreeSet::new)
        }
        Fault::LostWrite { .. } => None,
        // This damages two places, at any distance.
        Fault::MisdirectedWrite { .. } => {
            let index = touched.iter().filter(|block| matches!(block.role, Role::Index | Role::Parity));
            if index.count() > 1 {
                return Some(script.written_blocks());
            }

            let commits =
                Vec::from_iter(touched.iter().filter(|block| matches!(block.role, Role::Log | Role::LogEnd)));
            (commits.len() > 1)
                .then(|| commits.iter().flat_map(|commit| script.recorded_in(**commit)).collect())
        }
        Fault::Rollback { role, .. } => (role == Role::Drive).then(|| script.forgotten_by(fault)),
    }
}
