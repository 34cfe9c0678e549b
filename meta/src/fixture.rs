//! The map of a small cluster with one pool, and the reports that its nodes would send, for tests to spoil.

use crate::healing::{Admission, Ledger, Occupancy};
use crate::placing::assigner_of;
use crate::problems::{Assessment, Evaluation, Facts};
use crate::txn::forecast::NodeReports;
use crate::txn::votes::Roster;
use crate::usage::UsageReport;
use crate::view::View;
use placement::{
    Disk, Live, Node, NodeStats, PgRecord, PgStat, PgTarget, Pool, Positions, Slice, SliceStat, key,
};
use serde::Serialize;
use serde_json::json;
use std::sync::Arc;
use wire::control::{Change, KeyValue};
use wire::shard::Code;
use wire::{
    DiskUuid, Epoch, NodeId, OBJECT_BLOCKS, OBJECT_BYTES, PgId, PoolId, Revision, SessionId, SliceId,
};

pub(crate) const POOL: PoolId = PoolId(1);
pub(crate) const PGS: usize = 64;
pub(crate) const DISK_BYTES: u64 = 100 << 30;
const SLICES_PER_HOST_MAX: u64 = 10;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Redundancy {
    Copies { copies: u8, min_copies: u8 },
    Coded { data: u8, parity: u8 },
}

pub(crate) const THREE_COPIES: Redundancy = Redundancy::Copies { copies: 3, min_copies: 2 };
pub(crate) const TWO_PLUS_ONE: Redundancy = Redundancy::Coded { data: 2, parity: 1 };

impl Redundancy {
    pub(crate) fn pool(self) -> Pool {
        let pool = json!({"id": POOL, "name": "p", "copies": 1, "min_copies": 1, "pg_count": PGS});
        let pool: Pool = serde_json::from_value(pool).unwrap();

        match self {
            Self::Copies { copies, min_copies } => Pool { copies, min_copies, ..pool },
            Self::Coded { data, parity } => {
                let code = Code::new(data, parity).unwrap();
                Pool { copies: code.width(), min_copies: Pool::usual_minimum(code), code: Some(code), ..pool }
            }
        }
    }
}

/// Node N is the host `hN`. Each of its disks has one slice, and those are numbered from 10 N.
pub(crate) struct Cluster {
    pub view: View,
    pub pool: Pool,
    /// All PGs are of this size.
    pub pg_bytes: u64,
    /// How much of its copy a member has that acts and is not in sync.
    pub copied_percent: u64,
}

pub(crate) fn host_of(slice: SliceId) -> u64 {
    slice.0 / SLICES_PER_HOST_MAX
}

impl Cluster {
    /// It is clean and empty.
    pub(crate) fn new(hosts: u64, disks_per_host: u64, redundancy: Redundancy) -> Self {
        let pool = redundancy.pool();
        let mut cluster = Self { view: View::default(), pool: pool.clone(), pg_bytes: 0, copied_percent: 0 };

        for host in 1..=hosts {
            let node = json!({"id": host, "host": format!("h{host}"), "control": "127.0.0.1:1", "cores": [], "disks": []});
            cluster.put(key::node(NodeId(host)), &node);

            cluster.put(key::live(NodeId(host)), &Live { session: SessionId(host), ..Live::default() });
            for _ in 0..disks_per_host {
                cluster.add_disk(host, DISK_BYTES);
            }
        }

        cluster.put(key::pool(POOL), &pool);
        cluster.heal();
        cluster
    }

    /// The same with so much data that the average disk is this full.
    pub(crate) fn filled(mut self, percent: u64) -> Self {
        self.fill(percent);
        self
    }

    /// Failed disks count towards the average.
    pub(crate) fn fill(&mut self, percent: u64) {
        self.pg_bytes = self.capacity_bytes() * percent / 100 / PGS as u64;
    }

    /// The bytes of images with which all disks would be full to the brim.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let raw_bytes = self.slices().len() as u64 * DISK_BYTES;
        raw_bytes * self.pool.scheme().needed() as u64 / u64::from(self.pool.copies)
    }

    pub(crate) fn put(&mut self, key: impl Into<String>, value: &impl Serialize) {
        let value = serde_json::to_string(value).unwrap();
        let item = KeyValue { key: key.into(), value, mod_revision: Revision(1), lease: None };
        self.view.apply(&Change::Put(item));
    }

    pub(crate) fn add_disk(&mut self, host: u64, size_bytes: u64) {
        let mut node = self.view.nodes()[&NodeId(host)].clone();
        let id = SliceId(host * SLICES_PER_HOST_MAX + node.disks.len() as u64);
        let slices = vec![Slice { id, core: 0, size_bytes }];

        node.disks.push(Disk { uuid: DiskUuid(id.0.into()), path: String::new(), slices });
        self.put(key::node(node.id), &node);
    }

    pub(crate) fn change_live(&mut self, host: u64, change: impl FnOnce(&mut Live)) {
        let mut live = self.view.live()[&NodeId(host)].clone();
        change(&mut live);
        self.put(key::live(NodeId(host)), &live);
    }

    /// The disk dies, and its PGs continue without it.
    pub(crate) fn fail(&mut self, slice: SliceId) {
        self.change_live(host_of(slice), |live| live.failed.push(slice));
        self.leave_out(|member| member == slice);
    }

    /// The host goes down, and its PGs continue without it.
    pub(crate) fn stop(&mut self, host: u64) {
        self.view.apply(&Change::Delete { key: key::live(NodeId(host)) });
        self.leave_out(|member| host_of(member) == host);
    }

    /// The disk is found slow. No record changes.
    pub(crate) fn suspect(&mut self, slice: SliceId) {
        self.change_live(host_of(slice), |live| {
            live.failing.push(slice);
            live.slow.push(slice);
        });
    }

    /// These members remain targets, and lapse.
    pub(crate) fn leave_out(&mut self, leaves: impl Fn(SliceId) -> bool) {
        for (index, mut record) in self.records().into_iter().enumerate() {
            record.lapsed.extend(record.in_sync.extract_if(.., |slice| leaves(*slice)));
            record.acting.retain(|slice| !leaves(*slice));
            self.put_record(index, record);
        }
    }

    /// Places the pool as the director does. The new members act, and are not in sync yet.
    pub(crate) fn begin_healing(&mut self) -> Admission {
        let room = self.view.room();
        let occupancy = Occupancy::of(&self.reports());
        let mut assigner = assigner_of(&self.view, &self.pool, Arc::new(room.clone())).unwrap();
        let mut wanted = assigner.finish();
        let admission = Ledger::new(&self.view, &room, &occupancy).admit(&self.pool, &mut wanted);

        let positions = assigner.positions();
        let records = self.records();
        for (index, list) in wanted.iter().enumerate() {
            let old = records.get(index).cloned().unwrap_or_default();
            let dealt = positions.get(index).cloned().unwrap_or_else(Positions::new);
            let PgTarget { target, positions, .. } =
                PgTarget::new(self.pool.code, &old, list, &dealt).unwrap();

            let mut acting = old.acting.clone();
            acting.extend(
                target.iter().filter(|slice| self.view.serves(**slice) && !old.acting.contains(slice)),
            );
            self.put_record(index, PgRecord { target, acting, positions, ..old });
        }
        admission
    }

    /// Places the pool, and completes all copies that are admitted.
    pub(crate) fn heal(&mut self) -> Admission {
        let admission = self.begin_healing();
        for (index, mut record) in self.records().into_iter().enumerate() {
            record.acting.retain(|slice| record.target.contains(slice));
            record.lapsed.retain(|slice| record.target.contains(slice) && !record.acting.contains(slice));
            record.in_sync.clone_from(&record.acting);
            self.put_record(index, record);
        }
        admission
    }

    fn put_record(&mut self, index: usize, mut record: PgRecord) {
        record.epoch = Epoch(record.epoch.0 + 1);
        record.primary = record.in_sync.first().copied();
        record.primary_session = record.primary.and_then(|primary| self.view.up(primary));
        self.put(key::pg(PgId { pool: POOL, index: index as u32 }), &record);
    }

    /// By the index of the PG.
    pub(crate) fn records(&self) -> Vec<PgRecord> {
        self.view.pgs().values().map(|entry| entry.record.clone()).collect()
    }

    pub(crate) fn slices(&self) -> Vec<SliceId> {
        self.view.nodes().values().flat_map(Node::slices).collect()
    }

    /// The PGs that lack a complete copy.
    pub(crate) fn degraded_pgs(&self) -> usize {
        self.records().iter().filter(|record| record.in_sync.len() < self.pool.copies.into()).count()
    }

    /// The size of one PG's copy or shard.
    pub(crate) fn copy_bytes(&self) -> u64 {
        self.pg_bytes / self.pool.scheme().needed() as u64
    }

    pub(crate) fn used_bytes(&self, slice: SliceId) -> u64 {
        let held_bytes = |record: &PgRecord| {
            let percent = if record.in_sync.contains(&slice) { 100 } else { self.copied_percent };
            let blocks = self.pool.scheme().blocks(record.positions.get(&slice).copied());
            self.pg_bytes * blocks / OBJECT_BLOCKS as u64 * percent / 100
        };

        let records = self.view.pgs().values().map(|entry| &entry.record);
        records.filter(|record| record.acting.contains(&slice)).map(held_bytes).sum()
    }

    pub(crate) fn reports(&self) -> NodeReports {
        let live = self.view.nodes().values().filter(|node| self.view.live().contains_key(&node.id));
        NodeReports(live.map(|node| (node.id, self.report_of(node))).collect())
    }

    fn report_of(&self, node: &Node) -> NodeStats {
        let mut stats = NodeStats::default();
        for slice in node.disks.iter().flat_map(|disk| &disk.slices) {
            let state = if self.view.serves(slice.id) { "open" } else { "failed: it is gone" };
            let stat = SliceStat {
                size_bytes: slice.size_bytes,
                used_bytes: self.used_bytes(slice.id),
                state: state.into(),
                ..SliceStat::default()
            };
            stats.slices.insert(slice.id.to_string(), stat);
        }

        for (pg, entry) in self.view.pgs() {
            if entry.record.primary.map(host_of) == Some(node.id.0) {
                stats.pgs.insert(pg.to_string(), self.stat_of(&entry.record));
            }
        }
        stats
    }

    fn stat_of(&self, record: &PgRecord) -> PgStat {
        let objects = self.pg_bytes / OBJECT_BYTES as u64;
        let filling = (record.acting.len() - record.in_sync.len()) as u64;
        let state = if record.is_whole(self.pool.copies) { "active+clean" } else { "active+degraded" };

        PgStat {
            state: state.into(),
            epoch: record.epoch,
            objects,
            bytes: Some(self.pg_bytes),
            missing: filling * objects * (100 - self.copied_percent) / 100,
        }
    }

    /// The first three nodes vote.
    pub(crate) fn roster(&self) -> Roster {
        Roster { voters: self.view.nodes().keys().copied().take(3).collect(), ..Roster::default() }
    }

    /// What `status` finds.
    pub(crate) fn assess(&self) -> Assessment {
        let facts = Facts {
            view: &self.view,
            roster: &self.roster(),
            reports: &self.reports(),
            usage: &UsageReport::default(),
            date_ms: 0,
        };
        Evaluation::run(&facts, &|_| false)
    }
}
