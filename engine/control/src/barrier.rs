//! "Every primary has seen revision R": what makes a snapshot one cut over placement groups, images and clients.
//!
//! Each node says in `/seen/N` up to which revision all its data cores know the layers. A revision that every live node has seen is
//! *settled*; a node that is not live has no lease, and hears of it before it serves again. A core holds an image's changes back
//! from the moment it hears of a snapshot until that is settled. So no write after the snapshot is acknowledged while another can
//! still enter it. The command that asked takes no part, and may die.
//!
//! *Limit:* a node that fails at that moment makes the pause as long as the rest of its lease.

use crate::feed::Feed;
use crate::view::LayerChange;
use crate::view::View;
use engine::ToData;
use engine::msg::{self, Record};
use placement::gaps::EmptyGaps;
use placement::key;
use placement::layers::{Seen, seen_key};
use reactor::Mono;
use std::sync::Arc;
use wire::control::{Compare, MetaRequest, Write};
use wire::{CoreId, NodeId, Revision, SessionId};

/// Pause before the same value is written again, in milliseconds.
const REPEAT_MS: u64 = 100;

#[derive(Default)]
pub(crate) struct Barrier {
    /// What each data core said last.
    cores: Vec<Seen>,
    /// What they were told last.
    told: Revision,
    settled: Revision,
    /// What the node has to say.
    pub(crate) own: Seen,
    /// The revision written last, and until when it is not repeated.
    written: (Revision, Mono),
    pub(crate) in_flight: bool,
}

impl Barrier {
    pub(crate) fn new(cores: u16) -> Self {
        Self { cores: vec![Seen::default(); cores.into()], ..Self::default() }
    }

    /// The view has all of a revision: the data cores are told what it has brought.
    pub(crate) fn pass_on(&mut self, view: &mut View, feed: &mut Feed, revision: Revision) {
        let changes = std::mem::take(&mut view.layers.changes);
        // A node that has caught up in one step waits for a revision that changed no layer.
        let awaited =
            view.layers.seen.values().map(|seen| seen.revision).max().unwrap_or_default().min(revision);
        if !changes.is_empty() || awaited > self.told {
            self.told = if changes.is_empty() { awaited } else { revision };
            let changes: Arc<[_]> =
                changes.into_iter().map(|(image, change)| (image, message(change))).collect();
            feed.broadcast(|| ToData::Layers { revision: self.told, changes: Arc::clone(&changes) });
            self.sum_up();
        }
        feed.all_images(view.all_images_below());
        if self.settled < self.told && view.settled() > self.settled {
            self.settled = view.settled();
            feed.broadcast(|| ToData::Settled(self.settled));
        }
    }

    pub(crate) fn heard(&mut self, core: CoreId, seen: Seen) {
        if let Some(known) = self.cores.get_mut(usize::from(core.0)) {
            *known = seen;
        }
        self.sum_up();
    }

    fn sum_up(&mut self) {
        self.own.revision = self.cores.iter().map(|core| core.revision).min().unwrap_or(self.told);
        self.own.unusable = self.cores.iter().flat_map(|core| &core.unusable).copied().collect();
        self.own.empty_gaps = EmptyGaps::join(self.cores.iter().flat_map(|core| &core.empty_gaps));
        self.own.compacting.clear();
        for (image, reached) in self.cores.iter().flat_map(|core| &core.compacting) {
            let slowest = self.own.compacting.entry(*image).or_insert(*reached);
            *slowest = *reached.min(slowest);
        }
    }

    /// What the node has to say for the `fence`. Unless it is urgent, it may wait for the next repetition.
    pub(crate) fn knows_records(&mut self, session: SessionId, revision: Revision, is_urgent: bool) {
        self.own.records = (revision > Revision(0)).then_some((session, revision));
        if is_urgent {
            self.written.1 = Mono(0);
        }
    }

    /// The write that is due.
    pub(crate) fn plan(
        &mut self,
        view: &View,
        node: NodeId,
        session: SessionId,
        now: Mono,
    ) -> Option<MetaRequest> {
        let is_empty = self.own.revision == Revision(0) && self.own.records.is_none();
        let is_known = is_empty || view.layers.seen.get(&node) == Some(&self.own);
        if is_known || self.in_flight || self.written.0 == self.own.revision && now < self.written.1 {
            return None;
        }
        let value = serde_json::to_string(&self.own).ok()?;
        (self.written, self.in_flight) = ((self.own.revision, now.plus_ms(REPEAT_MS)), true);
        let compares = vec![Compare::Bound { key: key::live(node), lease: session.0 }];
        Some(MetaRequest::Txn {
            compares,
            writes: vec![Write::Put { key: seen_key(node), value, lease: Some(session.0) }],
        })
    }
}

fn message(change: LayerChange) -> msg::LayerChange {
    fn record<T>(value: Option<Option<T>>) -> Record<T> {
        value.map_or(Record::Gone, |parsed| parsed.map_or(Record::Damaged, Record::Is))
    }
    match change {
        LayerChange::Head(head) => msg::LayerChange::Head(record(head)),
        LayerChange::Snapshot(layer, lineage) => msg::LayerChange::Snapshot(layer, record(lineage)),
    }
}
