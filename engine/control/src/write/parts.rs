//! All parts, the order in which they plan, and what each waits for.

use super::barrier::Barrier;
use super::clients::ClientRecords;
use super::damaged::DamagedSlices;
use super::leader::{Direction, Upkeep};
use super::marks::GenerationMarks;
use super::new_disks::NewDisks;
use super::opening::OpeningDisks;
use super::pg_requests::PgRequests;
use super::quotas::Quotas;
use super::reports::{LinkReporter, StatsReporter};
use super::restoring::Restoring;
use super::scrubs::Scrubs;
use super::secrets::Secrets;
use super::skips::SkipRecorder;
use super::splits::SplitReporter;
use super::sums::Sums;
use super::{NodeState, Part};
use crate::config::ControlConfig;

/// Names a field of `Parts`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PartId {
    Skips,
    NewDisks,
    Secrets,
    Quotas,
    Direction,
    Upkeep,
    PgRequests,
    Barrier,
    Clients,
    Links,
    Splits,
    Stats,
    Opening,
    Damaged,
    Restoring,
    Scrubs,
    Marks,
    Sums,
}

/// What a part needs before it plans.
#[derive(Clone, Copy)]
pub(crate) enum Prerequisite {
    Nothing,
    /// The node has a whole revision of the metadata.
    Map,
    /// The node is registered.
    Session,
    /// The node is registered, and not stopping.
    Service,
}

impl Prerequisite {
    pub(crate) fn is_met(self, node: &NodeState) -> bool {
        match self {
            Self::Nothing => true,
            Self::Map => node.mirror.is_ready(),
            Self::Session => node.registrar.is_registered(),
            Self::Service => node.is_in_service(),
        }
    }
}

/// The parts plan in this order, which is that of their requests.
pub(crate) const SCHEDULE: &[(PartId, Prerequisite)] = &[
    // A primary has to know of a skip before it serves, so this comes ahead of all records of PGs.
    (PartId::Skips, Prerequisite::Map),
    (PartId::NewDisks, Prerequisite::Map),
    (PartId::Secrets, Prerequisite::Map),
    (PartId::Quotas, Prerequisite::Map),
    (PartId::Direction, Prerequisite::Nothing),
    (PartId::Upkeep, Prerequisite::Map),
    (PartId::PgRequests, Prerequisite::Session),
    (PartId::Barrier, Prerequisite::Map),
    (PartId::Clients, Prerequisite::Session),
    (PartId::Links, Prerequisite::Session),
    (PartId::Splits, Prerequisite::Session),
    (PartId::Stats, Prerequisite::Session),
    (PartId::Opening, Prerequisite::Service),
    (PartId::Damaged, Prerequisite::Service),
    (PartId::Restoring, Prerequisite::Service),
    (PartId::Scrubs, Prerequisite::Service),
    (PartId::Marks, Prerequisite::Session),
    (PartId::Sums, Prerequisite::Nothing),
];

pub(crate) struct Parts {
    pub skips: SkipRecorder,
    pub new_disks: NewDisks,
    pub secrets: Secrets,
    pub quotas: Quotas,
    pub direction: Direction,
    pub upkeep: Upkeep,
    pub pg_requests: PgRequests,
    pub barrier: Barrier,
    clients: ClientRecords,
    links: LinkReporter,
    pub splits: SplitReporter,
    stats: StatsReporter,
    pub opening: OpeningDisks,
    pub damaged: DamagedSlices,
    pub restoring: Restoring,
    pub scrubs: Scrubs,
    pub marks: GenerationMarks,
    pub sums: Sums,
}

impl Parts {
    pub(crate) fn new(config: &ControlConfig) -> Self {
        Self {
            skips: SkipRecorder::default(),
            new_disks: NewDisks::default(),
            secrets: Secrets::default(),
            quotas: Quotas::default(),
            direction: Direction::new(config),
            upkeep: Upkeep::new(config),
            pg_requests: PgRequests::default(),
            barrier: Barrier::new(config.data_cores),
            clients: ClientRecords::default(),
            links: LinkReporter::default(),
            splits: SplitReporter::default(),
            stats: StatsReporter,
            opening: OpeningDisks::default(),
            damaged: DamagedSlices::default(),
            restoring: Restoring::default(),
            scrubs: Scrubs::default(),
            marks: GenerationMarks::default(),
            sums: Sums::new(config.thresholds),
        }
    }

    pub(crate) fn get(&mut self, id: PartId) -> &mut dyn Part {
        match id {
            PartId::Skips => &mut self.skips,
            PartId::NewDisks => &mut self.new_disks,
            PartId::Secrets => &mut self.secrets,
            PartId::Quotas => &mut self.quotas,
            PartId::Direction => &mut self.direction,
            PartId::Upkeep => &mut self.upkeep,
            PartId::PgRequests => &mut self.pg_requests,
            PartId::Barrier => &mut self.barrier,
            PartId::Clients => &mut self.clients,
            PartId::Links => &mut self.links,
            PartId::Splits => &mut self.splits,
            PartId::Stats => &mut self.stats,
            PartId::Opening => &mut self.opening,
            PartId::Damaged => &mut self.damaged,
            PartId::Restoring => &mut self.restoring,
            PartId::Scrubs => &mut self.scrubs,
            PartId::Marks => &mut self.marks,
            PartId::Sums => &mut self.sums,
        }
    }
}
