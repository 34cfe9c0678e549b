//! The core follows layers, and reports when they are empty. `crate::layers` has the rules.

use super::DataCore;
use crate::layers::Garbage;
use crate::msg::{LayerChange, Record, ToControl};
use crate::planted::Bug;
use crate::primary::{PgEvent, Primary};
use placement::gaps::{EmptyGaps, GAPS_KEPT, IMAGES_MAX};
use placement::layers::{Layers, Seen};
use reactor::Env;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use wire::{ImageId, Layer, PoolId, Revision};

impl DataCore {
    /// Applies a `ToData::Layers`.
    pub(crate) fn update_layers(
        &mut self,
        env: &mut dyn Env,
        revision: Revision,
        changes: &[(ImageId, LayerChange)],
    ) {
        let settings = &mut self.shared.cluster_settings;
        for (_, change) in changes {
            if let LayerChange::Head(Record::Is((record, _))) = change {
                settings.images.has_names_pools |= record.names_pool.is_some();
            }
        }

        for (image, garbage) in settings.layers.apply(revision, changes, env.now()) {
            self.review_layers(env, image, garbage);
        }
        self.report_layers(env);
    }

    /// Applies a `ToData::Settled`: removed views go, and operations that have waited for the revision resume.
    pub(crate) fn settle_layers(&mut self, env: &mut dyn Env, settled: Revision) {
        let mut garbage = Garbage::Possible;
        if self.shared.bug(Bug::RemovalFreesNothing) {
            garbage = Garbage::Unchanged;
        }

        for image in self.shared.cluster_settings.layers.settle(settled) {
            self.review_layers(env, image, garbage);
        }
        self.step_all(env, Primary::has_paused_ops, || PgEvent::Resume);
    }

    /// Draws the conclusions from a change of an image or of its layers.
    pub(crate) fn review_layers(&mut self, env: &mut dyn Env, image: ImageId, garbage: Garbage) {
        let settings = &mut self.shared.cluster_settings;
        let Some(layered) = settings.layers.images.get_mut(&image) else { return };

        let is_removed = settings.images.was_removed(image);
        let has_lost_head = is_removed && layered.remove_head();
        if let Some(record) = layered.record.as_ref().filter(|_| !is_removed) {
            layered.tree.insert(record.head.clone());
            layered.frozen_top = layered.tree.frozen_top(&record.head);
        }

        if is_removed && layered.record.is_none() && layered.tree.is_empty() {
            settings.layers.remove(image);
            return self.schedule_orphan_sweep(env);
        }

        settings.layers.reindex(image);
        if garbage == Garbage::Possible || has_lost_head {
            self.shared.compactor.want(image, env.now());
        }
    }

    /// See `placement::gaps`. The images with the most gaps come first.
    fn empty_gaps(&self, env: &dyn Env) -> Vec<EmptyGaps> {
        let settings = &self.shared.cluster_settings;
        if !settings.images.are_confirmed() || !self.shared.lease_holds(env) {
            return Vec::new();
        }

        let exists = |record: &&Layers| !settings.images.was_removed(record.image);
        let mut records: Vec<&Layers> = settings.layers.records_with_many_gaps().filter(exists).collect();
        records.sort_by_key(|record| (Reverse(record.head.gaps.len()), record.image));
        let with_unused = records.into_iter().filter_map(|record| {
            let tree = &settings.layers.of(record.image)?.tree;
            let unused: Vec<_> = tree.unused_gaps(&record.head).take(GAPS_KEPT).collect();
            (!unused.is_empty()).then_some((record, unused))
        });

        let mut reports = Vec::new();
        for (record, unused) in with_unused.take(IMAGES_MAX) {
            reports.extend(
                record.pools().iter().filter_map(|pool| self.find_empty(record, pool, unused.clone())),
            );
        }
        reports
    }

    /// Those of an image's unused gaps that have no object in the whole PGs of a pool that this core leads.
    fn find_empty(&self, record: &Layers, pool: PoolId, mut gaps: Vec<(Layer, Layer)>) -> Option<EmptyGaps> {
        let mut found = None;
        let mut slices = BTreeSet::new();
        for (_, pg) in self.pgs.iter().filter(|(_, pg)| pg.id.pool == pool) {
            if let Some((primary, update)) = pg.primary.as_deref().zip(pg.update.as_ref())
                && primary.speaks_for_gaps(&self.shared, update, record)
            {
                found.get_or_insert(EmptyGaps::new(record.image, update.pool.pg_count)).add_pg(pg.id.index);
                slices.insert(primary.at);
            }
        }

        for at in slices {
            let store = self.shared.store_ref(at).filter(|store| store.state().is_ok())?;
            gaps.retain(|(below, above)| !store.has_objects_between(record.image, *below, *above));
        }

        let pool = record.pools().names.map(|_| pool);
        Some(EmptyGaps { pool, ends: gaps.into_iter().map(|(_, above)| above).collect(), ..found? })
    }

    /// Reports how far this core is with layers: after each change, and once per tick.
    pub(crate) fn report_layers(&mut self, env: &mut dyn Env) {
        self.update_stores(env);
        self.report_forgotten();

        let revision = self.shared.cluster_settings.layers.seen;
        if revision == Revision(0) {
            return;
        }

        // Every slice is marked, since an older program would write to base layers that are frozen.
        for store in self.shared.slices.iter_mut().filter_map(|slice| slice.open_store().ok()) {
            store.enable_layers(env);
        }

        self.shared.send_control(ToControl::Seen(Seen {
            revision,
            compacting: self.shared.compaction_progress(),
            unusable: self.shared.cluster_settings.layers.unusable(),
            empty_gaps: self.empty_gaps(env),
            ..Seen::default()
        }));
    }
}
