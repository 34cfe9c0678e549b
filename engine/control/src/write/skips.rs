//! The node's part in `placement::skips`: it has the counters skip after a leap, and records what was indeed forgotten.
//!
//! # Invariant
//!
//! The leader submits the skip before any record of a PG, so a primary knows of it before it serves.

use super::{Answer, NodeState, Part, Turn};
use crate::decide::leaps::due_skip;
use crate::observe::mirror::Mirror;
use crate::periods::{POLL_MS, SKIP_QUIET_MS};
use crate::records::put;
use crate::restored::copies::MetaCopy;
use crate::restored::{Backup, forgotten_changes};
use crate::view::View;
use engine::msg::ForgottenObjects;
use meta::forgotten::{absent_nodes, end_skips, warnings};
use meta::txn::Keys;
use meta::txn::late::{reads_resolve_pg, resolve_pg};
use placement::key;
use placement::late::{LateCopies, late_key};
use placement::layers::{LAYERS, Layers, key_of};
use placement::skips::{Forgotten, SKIPS};
use reactor::{Mono, Retry};
use std::collections::BTreeMap;
use wire::control::{KeyValue, MetaRequest, Write};
use wire::{ImageId, Layer};

/// The bytes of records of layers after which a transaction takes no further one.
const HEADS_BYTES_MAX: usize = 8 << 10;

/// What this node has yet to put on record.
#[derive(Default)]
pub(crate) struct SkipRecorder {
    findings: BTreeMap<ImageId, Forgotten>,
    /// See `ForgottenObjects::heads`.
    heads: BTreeMap<ImageId, Layer>,
    quiet_since: Option<Mono>,
    retry: Retry,
}

impl SkipRecorder {
    pub(crate) fn on_report(&mut self, report: ForgottenObjects) {
        self.findings.extend(report.images.into_iter().map(|image| (image, Forgotten::Creation)));
        self.heads.extend(report.heads);
    }

    /// Records new findings, and raises the heads that are too low. A restore does both by its own rules.
    fn plan_findings(&mut self, node: &NodeState) -> Option<MetaRequest> {
        if node.view.holdings().are_hints() {
            return None;
        }
        self.compare_diverged_state(node);

        let mut skips = node.view.skips().clone();
        for (image, forgotten) in &self.findings {
            skips.add_finding(*image, *forgotten);
        }

        let mut compares = vec![node.mirror.unchanged(SKIPS)];
        let mut writes = Vec::new();
        let mut bytes = 0;
        for mut record in
            self.heads.iter().filter_map(|(image, head)| layers_ending_at(&node.view, *image, *head))
        {
            skips.skip_layers(&mut record);
            skips.add_finding(record.image, Forgotten::Change);

            let key = key_of(LAYERS, record.image);
            let value = meta::restored::record_json(&record);
            bytes += value.len();
            compares.extend([node.mirror.unchanged(&key), node.mirror.unchanged(&key::image(record.image))]);
            writes.push(Write::Put { key, value, lease: None });
            if bytes > HEADS_BYTES_MAX {
                break;
            }
        }

        if writes.is_empty() && skips == *node.view.skips() {
            self.findings.clear();
            self.heads.clear();
            return None;
        }
        writes.push(put(SKIPS.to_owned(), &skips));
        Some(MetaRequest::Txn { compares, writes })
    }

    /// Only the state that a late voter has saved shows forgotten removals. This goes over all keys, once for each such state.
    fn compare_diverged_state(&mut self, node: &NodeState) {
        for diverged in node.config.status.take_diverged_states() {
            let items = node.mirror.range("/").map(|item| KeyValue::clone(item)).collect();
            if let Some(present) = Backup::of(&MetaCopy { revision: node.mirror.revision(), items }, 0) {
                self.findings.extend(forgotten_changes(&present, &diverged));
            }
        }
    }

    /// Most leaps lose nothing, and their skips end by themselves.
    fn plan_end(&mut self, node: &NodeState, now: Mono) -> Option<MetaRequest> {
        let view = &node.view;
        let is_quiet = !view.skips().open.is_empty()
            && !view.holdings().are_hints()
            && view.live().values().all(|live| live.diverged_metadata.is_none())
            && absent_nodes(view).is_empty()
            && warnings(view).is_empty();
        self.quiet_since = is_quiet.then(|| self.quiet_since.unwrap_or(now));

        if now < self.quiet_since?.plus_ms(SKIP_QUIET_MS) {
            return None;
        }
        Some(MetaRequest::Txn {
            compares: vec![node.mirror.unchanged(SKIPS)],
            writes: vec![end_skips(view)?],
        })
    }
}

impl Part for SkipRecorder {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let is_current = node.is_leading || node.registrar.is_registered();
        if !is_current || !self.retry.is_due(turn.now) {
            return;
        }
        self.retry.schedule(turn.now.plus_ms(POLL_MS));

        let mut request = due_skip(&node.mirror, &node.view).or_else(|| self.plan_findings(node));
        if request.is_none() && node.is_leading {
            request = due_review(&node.mirror, &node.view).or_else(|| self.plan_end(node, turn.now));
        }

        if let Some(request) = request {
            self.retry.started();
            turn.submit(request);
        }
    }

    /// The view shows whether the transaction has succeeded.
    fn on_reply(&mut self, _: &mut NodeState, _: &Answer) {
        self.retry.ended();
    }

    fn on_leadership(&mut self, _: &NodeState, _: Mono) {
        self.quiet_since = None;
        self.retry.schedule(Mono(0));
    }
}

/// An image's record, if it still has this head. A record that was damaged or deleted is not made up.
fn layers_ending_at(view: &View, id: ImageId, head: Layer) -> Option<Layers> {
    let image = view.image_records().get(&id).filter(|_| view.skips().may_affect(id))?;
    let record = match view.layers().images.get(&id) {
        Some(record) => record.clone()?,
        None if view.layers().snapshots_of(id).next().is_some() => return None,
        None => Layers { image: id, pool: image.pool, names_pool: image.names_pool, ..Layers::default() },
    };
    (record.head.layer == head).then_some(record)
}

/// Has a primary judge its late copies again if it kept their objects before the head reached those layers.
fn due_review(mirror: &Mirror, view: &View) -> Option<MetaRequest> {
    let findings = &view.skips().findings;
    if findings.is_empty() || view.holdings().are_hints() {
        return None;
    }

    let (pg, _) = view.troubles().late().iter().find(|(pg, copies)| {
        let judged_at = mirror.revision_of(&late_key(**pg));
        let mut kept = copies.values().flat_map(|copy| &copy.kept.objects);
        kept.any(|object| {
            findings.contains_key(&object.image)
                && mirror.revision_of(&key_of(LAYERS, object.image)) > judged_at
        })
    })?;
    resolve_pg(&Keys::of(mirror, &reads_resolve_pg(*pg)), *pg, &LateCopies::new(), None, &[]).ok()
}
