//! Records how far the node's slices have come, so that `claims` recognises one that has gone back.
//!
//! All are recorded about once a minute and at a clean stop. A shorter rollback shows when a PG's copies are compared. Where a slice
//! is a PG's only current copy, the metadata is its only witness, so its disk is recorded once a second while it changes. No client's
//! write waits for that.
//!
//! # Invariants
//!
//! - Only what is durable is recorded, so a power cut alone never makes a slice look old.
//! - Prompt records cost a node at most one transaction a second, however many PGs and writes it has.

use super::{Answer, NodeState, Part, Turn};
use crate::decide::NodeFacts;
use crate::decide::claims::record;
use crate::periods::{MARK_MS, MARK_POLL_MS, PROMPT_MARK_MS};
use crate::records::{put, while_live};
use crate::view::{PgEntry, View};
use placement::{Disk, DiskRecord, SliceMark, key};
use reactor::{Mono, Retry};
use wire::control::{Compare, MetaRequest};
use wire::{Revision, SliceId};

/// Disks and slices in one transaction, together. Each takes some 120 bytes.
const ENTRIES_PER_TXN: usize = 512;

/// The record of a disk that this process has claimed, and what it should say.
struct DiskUpdate<'a> {
    disk: &'a Disk,
    known: &'a DiskRecord,
    revision: Revision,
    new: DiskRecord,
}

impl DiskUpdate<'_> {
    /// The marks on record that are outdated.
    fn outdated(&self) -> impl Iterator<Item = &SliceMark> {
        self.known.slices.iter().filter(|mark| !self.new.slices.contains(mark))
    }

    /// Whether a slice has no other witness, or has had no mark since its salvage.
    fn is_urgent(&self, view: &View) -> bool {
        self.outdated().any(|mark| mark.generation == 0 || is_only_copy(view, mark.slice))
    }

    fn changes_more_than_logs(&self) -> bool {
        let generation = |mark: &SliceMark| mark.generation;
        self.new.gone_back != self.known.gone_back
            || self.new.may_be_old != self.known.may_be_old
            || self.new.slices.iter().map(generation).ne(self.known.slices.iter().map(generation))
    }
}

fn disk_updates(facts: NodeFacts<'_>) -> Vec<DiskUpdate<'_>> {
    let NodeFacts { config, view, slices, process, .. } = facts;
    let mut updates = Vec::new();
    for disk in &config.disks {
        let Some((known, revision)) = view.disk(disk.uuid) else { continue };
        if known.process == process && known.retired.is_none() {
            let new = record(config.node, process, disk, slices.generations(), Some(known));
            updates.push(DiskUpdate { disk, known, revision, new });
        }
    }
    updates
}

fn is_only_copy(view: &View, slice: SliceId) -> bool {
    view.pgs_of_slice(slice).filter_map(|pg| view.pgs().get(&pg)).any(|entry| entry.record.in_sync == [slice])
}

/// Whether a PG that remembers a copy on this disk has not recovered from its loss yet.
fn is_recovering(view: &View, disk: &Disk) -> bool {
    let on_disk = |slice: &SliceId| disk.slices.iter().any(|own| own.id == *slice);
    view.pgs().values().any(|PgEntry { record, .. }| {
        // A shard stays in sync where too few others are. The next disk that comes back must not take it for a good one.
        let is_short = record.whole_at.is_some() || record.in_sync.len() < record.target.len();
        let is_short_of_shards = is_short && !record.positions.is_empty();
        let is_in_doubt = !record.merging.is_empty() || is_short_of_shards;

        let has_left = record.lapsed.iter().chain(&record.merging).any(on_disk);
        has_left || is_in_doubt && record.in_sync.iter().any(on_disk)
    })
}

/// Clears `gone_back` of the disks whose PGs have recovered.
fn end_recoveries(view: &View, updates: &mut [DiskUpdate]) {
    for update in updates {
        update.new.gone_back = update.new.gone_back && is_recovering(view, update.disk);
    }
}

/// Records the progress of the node's slices while it runs.
#[derive(Default)]
pub(crate) struct GenerationMarks {
    retry: Retry,
    /// From when on all disks may be recorded again.
    round_due: Mono,
    /// Since when a mark has been outdated. Further commits alone lead to a round only `MARK_MS` after that.
    outdated_since: Option<Mono>,
}

impl GenerationMarks {
    /// Returns whether all disks are to be recorded now.
    fn begin_round(&mut self, view: &View, updates: &mut [DiskUpdate], now: Mono) -> bool {
        let is_outdated = updates.iter().any(|update| update.new.slices != update.known.slices);
        self.outdated_since = is_outdated.then(|| self.outdated_since.unwrap_or(now));
        if now < self.round_due {
            return false;
        }

        end_recoveries(view, updates);
        let is_overdue = self.outdated_since.is_some_and(|since| now >= since.plus_ms(MARK_MS));
        let is_due = is_overdue || updates.iter().any(DiskUpdate::changes_more_than_logs);
        if is_due {
            self.round_due = now.plus_ms(MARK_MS);
        }
        is_due
    }

    /// The write of all that differs from the records in the view, if anything does.
    pub(crate) fn write_all(&mut self, facts: NodeFacts<'_>) -> Option<MetaRequest> {
        let mut updates = disk_updates(facts);
        end_recoveries(facts.view, &mut updates);
        self.begin_write(facts, updates)
    }

    /// The oldest records go first, so that each disk has its turn where not all fit.
    fn begin_write(&mut self, facts: NodeFacts<'_>, mut updates: Vec<DiskUpdate>) -> Option<MetaRequest> {
        updates.retain(|update| update.new != *update.known);
        updates.sort_by_key(|update| update.revision);
        if updates.is_empty() {
            return None;
        }

        let mut compares = vec![while_live(facts.config.node, facts.session)];
        let mut writes = Vec::new();
        let mut entries = 0;
        for DiskUpdate { disk, revision, new, .. } in updates {
            entries += 1 + new.slices.len();
            if entries > ENTRIES_PER_TXN {
                break;
            }
            compares.push(Compare::ModRevision { key: key::disk(disk.uuid), revision });
            writes.push(put(key::disk(disk.uuid), &new));
        }

        self.retry.started();
        Some(MetaRequest::Txn { compares, writes })
    }
}

impl Part for GenerationMarks {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let now = turn.now;
        if !self.retry.is_due(now) {
            return;
        }
        self.retry.schedule(now.plus_ms(MARK_POLL_MS));

        let mut updates = disk_updates(node.facts());
        if !self.begin_round(&node.view, &mut updates, now) {
            updates.retain(|update| update.is_urgent(&node.view));
            // Only a round ends a person's consent.
            for update in &mut updates {
                update.new.may_be_old = update.known.may_be_old;
            }
        }

        if let Some(request) = self.begin_write(node.facts(), updates) {
            self.retry.schedule(now.plus_ms(PROMPT_MARK_MS));
            turn.submit(request);
        }
    }

    /// The next write also covers what a failed one has left out.
    fn on_reply(&mut self, _: &mut NodeState, _: &Answer) {
        self.retry.ended();
    }
}
