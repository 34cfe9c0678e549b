//! "Every primary has seen revision R": what makes a snapshot one cut over placement groups, images and clients.
//!
//! Each node says in `/seen/N` up to which revision all its data cores know the layers. A revision that every live node has seen is
//! *settled*; a node that is not live has no lease, and hears of it before it serves again. A core holds an image's changes back
//! from the moment it hears of a snapshot until that is settled. So no write after the snapshot is acknowledged while another can
//! still enter it. The command that asked takes no part, and may die.
//!
//! *Limit:* a node that fails at that moment makes the pause as long as the rest of its lease. One that lives and does not
//! answer loses its lease (`staleness`, `laggards`).
//!
//! # Invariants
//!
//! - The node publishes the lowest revision that any of its data cores has confirmed.
//! - At most one write of `/seen/N` is in flight.

use super::feed::Feed;
use super::{Answer, NodeState, Part, Turn};
use crate::observe::readers;
use crate::periods::{REWRITE_MS, SLOW_POLL_MS};
use crate::records::publish;
use crate::view::LayerChange;
use crate::view::View;
use engine::ToData;
use engine::msg::{self, Record};
use placement::gaps::EmptyGaps;
use placement::layers::{Seen, seen_key};
use reactor::invariant::OrBug;
use reactor::{Mono, Retry};
use std::sync::Arc;
use wire::{CoreId, Revision};

#[derive(Default)]
pub(crate) struct Barrier {
    /// The last report of each data core.
    cores: Vec<Seen>,
    /// The last revision whose layers were sent to the cores.
    sent: Revision,
    /// The last revision that was sent to them as settled.
    settled: Revision,
    /// The value for `/seen/N`.
    own: Seen,
    /// The revision that was written last. It is not written again before `retry` is due.
    written: Revision,
    retry: Retry,
    readers_due: Mono,
}

impl Barrier {
    pub(crate) fn new(cores: u16) -> Self {
        Self { cores: vec![Seen::default(); cores.into()], ..Self::default() }
    }

    /// Sends the data cores what a revision has changed in the layers. The view must have all of that revision.
    pub(crate) fn forward(&mut self, view: &mut View, feed: &mut Feed, revision: Revision) {
        let changes = std::mem::take(&mut view.layers.changes);
        // A node that has caught up in one step waits for a revision that changed no layer.
        let newest_seen = view.layers.seen.values().map(|seen| seen.revision).max();
        let awaited = newest_seen.unwrap_or_default().min(revision);

        if !changes.is_empty() || awaited > self.sent {
            self.sent = if changes.is_empty() { awaited } else { revision };
            let changes: Arc<[_]> =
                changes.into_iter().map(|(image, change)| (image, message(change))).collect();
            feed.broadcast(|| ToData::Layers { revision: self.sent, changes: Arc::clone(&changes) });
            self.merge_reports();
        }
        feed.flush_images(view.all_images_below(), view.skips());

        if self.settled < self.sent && view.settled() > self.settled {
            self.settled = view.settled();
            feed.broadcast(|| ToData::Settled(self.settled));
        }
    }

    pub(crate) fn on_report(&mut self, core: CoreId, seen: Seen) {
        if let Some(known) = self.cores.get_mut(usize::from(core.0)).or_bug() {
            *known = seen;
        }
        self.merge_reports();
    }

    /// Whether a data core has yet to confirm layers.
    pub(crate) fn awaits_cores(&self) -> bool {
        self.own.revision < self.sent
    }

    fn merge_reports(&mut self) {
        self.own.revision = self.cores.iter().map(|core| core.revision).min().unwrap_or(self.sent);
        self.own.unusable = self.cores.iter().flat_map(|core| &core.unusable).copied().collect();
        self.own.empty_gaps = EmptyGaps::join(self.cores.iter().flat_map(|core| &core.empty_gaps));
        self.own.compacting.clear();
        for (image, reached) in self.cores.iter().flat_map(|core| &core.compacting) {
            let slowest = self.own.compacting.entry(*image).or_insert(*reached);
            *slowest = *reached.min(slowest);
        }
    }
}

impl Part for Barrier {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let now = turn.now;
        if now >= self.readers_due {
            self.readers_due = now.plus_ms(SLOW_POLL_MS);
            self.own.read = readers::to_list(&node.view.layers, node.server.open_snapshots());
        }
        if !node.registrar.is_registered() {
            return;
        }

        let id = node.config.node;
        let session = node.registrar.session();
        let is_awaited = node.feed.fence.update_known(now);
        let known = node.feed.fence.known();
        self.own.records = (known > Revision(0)).then_some((session, known));
        if is_awaited {
            self.retry.schedule(Mono(0));
        }

        let is_empty = self.own.revision == Revision(0) && self.own.records.is_none();
        let is_published = node.view.layers.seen.get(&id) == Some(&self.own);
        let is_too_soon = self.written == self.own.revision && !self.retry.is_due(now);
        if is_empty || is_published || is_too_soon || self.retry.is_in_flight() {
            return;
        }

        self.written = self.own.revision;
        self.retry.schedule(now.plus_ms(REWRITE_MS));
        self.retry.started();
        turn.submit(publish(seen_key(id), Some(&self.own), id, session));
    }

    /// The view shows whether the write has succeeded.
    fn on_reply(&mut self, _: &mut NodeState, _: &Answer) {
        self.retry.ended();
    }
}

fn message(change: LayerChange) -> msg::LayerChange {
    fn record<T>(value: Option<Option<T>>) -> Record<T> {
        match value {
            None => Record::Gone,
            Some(None) => Record::Damaged,
            Some(Some(parsed)) => Record::Is(parsed),
        }
    }

    match change {
        LayerChange::Head(head) => msg::LayerChange::Head(record(head)),
        LayerChange::Snapshot(layer, lineage) => msg::LayerChange::Snapshot(layer, record(lineage)),
        LayerChange::Exemption(layer, is_exempt) => msg::LayerChange::Exemption(layer, is_exempt),
    }
}
