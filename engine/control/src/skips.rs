//! The node's part in `placement::skips`: it has the counters skip after a leap, and records what was indeed forgotten.
//!
//! # Invariants
//!
//! - No client's transaction issues a number between a leap and its skip, whatever the client's release.
//! - The leader submits the skip before any record of a PG, so a primary knows of it before it serves.

use crate::copies::MetaCopy;
use crate::core::ControlCore;
use crate::drive::Requester;
use crate::records::put;
use crate::restored::{Backup, forgotten_changes};
use crate::view::parse;
use collections::SortedMap;
use engine::msg::ForgottenObjects;
use meta::forgotten::{absent_nodes, end_skips, warnings};
use meta::txn::Keys;
use meta::txn::late::{reads_resolve_pg, resolve_pg};
use placement::late::{LateCopies, late_key};
use placement::layers::{LAYERS, Layers, key_of};
use placement::skips::{Forgotten, SKIPS};
use placement::{NextId, key};
use reactor::{Env, Mono, Retry};
use wire::control::{Compare, KeyValue, MetaRequest, Write};
use wire::{ImageId, Layer, Revision};

const POLL_MS: u64 = 200;
/// Skips without findings end when all nodes and disks have been up for this long. The orphan sweep takes far less.
const QUIET_MS: u64 = 3_600_000;
/// The bytes of records of layers after which a transaction takes no further one.
const HEADS_BYTES_MAX: usize = 8 << 10;

/// What this node has yet to put on record.
#[derive(Default)]
pub(crate) struct SkipRecorder {
    findings: SortedMap<ImageId, Forgotten>,
    /// See `ForgottenObjects::heads`.
    heads: SortedMap<ImageId, Layer>,
    quiet_since: Option<Mono>,
    retry: Retry,
}

impl SkipRecorder {
    pub(crate) fn on_report(&mut self, report: ForgottenObjects) {
        self.findings.extend(report.images.into_iter().map(|image| (image, Forgotten::Creation)));
        self.heads.extend(report.heads);
    }

    pub(crate) fn on_leadership_change(&mut self) {
        self.quiet_since = None;
        self.retry.schedule(Mono(0));
    }

    /// The view shows whether the transaction has succeeded.
    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }
}

impl ControlCore {
    pub(crate) fn plan_skips(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let is_current = self.director.is_leading() || self.registrar.is_registered();
        if !is_current || !self.skips.retry.is_due(now) || !self.mirror.is_ready() {
            return;
        }
        self.skips.retry.schedule(now.plus_ms(POLL_MS));

        let mut request = self.due_skip().or_else(|| self.plan_findings());
        if request.is_none() && self.director.is_leading() {
            request = self.due_review().or_else(|| self.plan_end(now));
        }

        if let Some(request) = request {
            self.skips.retry.started();
            self.submit(env, Requester::Skips, request);
        }
    }

    /// Makes a client's transaction conflict if it would issue a number before a skip. The client then plans it again.
    pub(crate) fn guard_numbers(&self, request: &mut MetaRequest) {
        if let MetaRequest::Txn { compares, writes } = request
            && writes.iter().any(|write| self.issues_number(write))
            && (self.is_leap_incoming() || self.due_skip().is_some())
        {
            compares.push(Compare::ModRevision { key: SKIPS.to_owned(), revision: Revision(u64::MAX) });
        }
    }

    fn issues_number(&self, write: &Write) -> bool {
        let Write::Put { key, value, .. } = write else { return false };
        let has_new_head =
            |new: Layers| self.view.layers().of(new.image).is_none_or(|old| old.head != new.head);
        key == key::NEXT_ID
            || (key.starts_with(LAYERS) && serde_json::from_str(value).is_ok_and(has_new_head))
    }

    /// One skip covers all leaps that have none yet. Before the cluster was founded there was nothing to forget.
    fn due_skip(&self) -> Option<MetaRequest> {
        let last = self.leaps().last()?;
        let founded = self.mirror.get(key::CLUSTER)?.mod_revision;
        if last.revision() == self.view.skips().leap || last.revision() < founded {
            return None;
        }

        let mut skips = self.view.skips().clone();
        let first = self.leaps().find(|leap| leap.revision() > skips.leap.max(founded)).unwrap_or(last);
        let next = self.mirror.get(key::NEXT_ID).map_or_else(|| Some(NextId::default()), parse)?;
        let next = skips.add(last.revision(), last.term(), first.base_revision(), &next);

        Some(MetaRequest::Txn {
            compares: vec![self.mirror.unchanged(SKIPS), self.mirror.unchanged(key::NEXT_ID)],
            writes: vec![put(SKIPS.to_owned(), &skips), put(key::NEXT_ID.to_owned(), &next)],
        })
    }

    /// Records new findings, and raises the heads that are too low. A restore does both by its own rules.
    fn plan_findings(&mut self) -> Option<MetaRequest> {
        if self.view.holdings().are_hints() {
            return None;
        }
        self.compare_diverged_state();

        let mut skips = self.view.skips().clone();
        for (image, forgotten) in &self.skips.findings {
            skips.add_finding(*image, *forgotten);
        }

        let mut compares = vec![self.mirror.unchanged(SKIPS)];
        let mut writes = Vec::new();
        let mut bytes = 0;
        for mut record in
            self.skips.heads.iter().filter_map(|(image, head)| self.layers_ending_at(*image, *head))
        {
            skips.skip_layers(&mut record);
            skips.add_finding(record.image, Forgotten::Change);

            let key = key_of(LAYERS, record.image);
            let value = meta::restored::record_json(&record);
            bytes += value.len();
            compares.extend([self.mirror.unchanged(&key), self.mirror.unchanged(&key::image(record.image))]);
            writes.push(Write::Put { key, value, lease: None });
            if bytes > HEADS_BYTES_MAX {
                break;
            }
        }

        if writes.is_empty() && skips == *self.view.skips() {
            self.skips.findings.clear();
            self.skips.heads.clear();
            return None;
        }
        writes.push(put(SKIPS.to_owned(), &skips));
        Some(MetaRequest::Txn { compares, writes })
    }

    /// Only the state that a late voter has saved shows forgotten removals. This goes over all keys, once for each such state.
    fn compare_diverged_state(&mut self) {
        for diverged in self.config.status.take_diverged_states() {
            let items = self.mirror.range("/").map(|item| KeyValue::clone(item)).collect();
            if let Some(present) = Backup::of(&MetaCopy { revision: self.mirror.revision(), items }, 0) {
                self.skips.findings.extend(forgotten_changes(&present, &diverged));
            }
        }
    }

    /// An image's record, if it still has this head. A record that was damaged or deleted is not made up.
    fn layers_ending_at(&self, id: ImageId, head: Layer) -> Option<Layers> {
        let image = self.view.image_records().get(&id).filter(|_| self.view.skips().may_affect(id))?;
        let record = match self.view.layers().images.get(&id) {
            Some(record) => record.clone()?,
            None if self.view.layers().snapshots_of(id).next().is_some() => return None,
            None => Layers { image: id, pool: image.pool, names_pool: image.names_pool, ..Layers::default() },
        };
        (record.head.layer == head).then_some(record)
    }

    /// Has a primary judge its late copies again if it kept their objects before the head reached those layers.
    fn due_review(&self) -> Option<MetaRequest> {
        let findings = &self.view.skips().findings;
        if findings.is_empty() || self.view.holdings().are_hints() {
            return None;
        }

        let (pg, _) = self.view.troubles().late().iter().find(|(pg, copies)| {
            let judged_at = self.mirror.revision_of(&late_key(**pg));
            let mut kept = copies.values().flat_map(|copy| &copy.kept.objects);
            kept.any(|object| {
                findings.contains_key(&object.image)
                    && self.mirror.revision_of(&key_of(LAYERS, object.image)) > judged_at
            })
        })?;
        resolve_pg(&Keys::of(&self.mirror, &reads_resolve_pg(*pg)), *pg, &LateCopies::new(), None, &[]).ok()
    }

    /// Most leaps lose nothing, and their skips end by themselves.
    fn plan_end(&mut self, now: Mono) -> Option<MetaRequest> {
        let view = &self.view;
        let is_quiet = !view.skips().open.is_empty()
            && !view.holdings().are_hints()
            && view.live().values().all(|live| live.diverged_metadata.is_none())
            && absent_nodes(view).is_empty()
            && warnings(view).is_empty();
        self.skips.quiet_since = is_quiet.then(|| self.skips.quiet_since.unwrap_or(now));

        if now < self.skips.quiet_since?.plus_ms(QUIET_MS) {
            return None;
        }
        Some(MetaRequest::Txn {
            compares: vec![self.mirror.unchanged(SKIPS)],
            writes: vec![end_skips(view)?],
        })
    }
}
