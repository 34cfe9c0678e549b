//! What flattening or copying an image costs, said before it begins.

use crate::cmd::Global;
use crate::consent::Consent;
use crate::output;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Stop;
use admin::data::footprint::{Masks, Scan, bytes_of};
use admin::plan::Plan;
use admin::survey::Survey;
use admin::units::ByteSize;
use client::{IoError, OpenMode};
use control::space::available_below;
use placement::{Image, Pool};
use serde::Serialize;
use std::time::Duration;

/// How long the nodes may take over one question. A plan does without the number rather than wait for a PG that is down.
const COUNT_LIMIT: Duration = Duration::from_secs(3);

/// A plan with its numbers. They are bytes of images: copies are not counted.
#[derive(Serialize)]
pub(super) struct Cost {
    #[serde(flatten)]
    plan: Plan,
    /// `None` if they could not be counted.
    copy_bytes: Option<u64>,
    /// What the pool takes below `backfillfull`; `None` if none of its slices is up.
    fits_bytes: Option<u64>,
}

impl Cost {
    /// Of copying into `pool` the blocks of `source` that `count` finds.
    pub(super) fn of(
        cluster: &mut Cluster,
        what: String,
        source: &Image,
        pool: &Pool,
        count: impl FnOnce(&mut Scan<'_>) -> Result<Option<Masks>, Error>,
    ) -> Result<Self, Error> {
        let (via, stop) = (cluster.open_exactly(source, OpenMode::Maintenance)?, Stop::never());
        let counted =
            count(&mut Scan { cluster, via, patience: Some(COUNT_LIMIT), stop: &stop, rest_factor: 0 });
        let copy_bytes = match counted {
            Err(Error::Survey(IoError::TimedOut | IoError::NotFound | IoError::Invalid)) => None,
            masks => masks?.map(|masks| masks.into_values().map(bytes_of).sum::<u64>()),
        };
        let Survey { view, reports, .. } = &Survey::with_problems(cluster)?;
        let slices = reports.0.values().flat_map(|stats| &stats.slices);
        let slices = slices.filter_map(|(slice, stat)| Some((slice.parse().ok()?, stat)));
        let fits_bytes = available_below(view.settings().backfillfull_percent, view, pool, slices);

        let copied = copy_bytes.map_or_else(
            || {
                format!(
                    "up to {} are copied: the nodes could not count them now",
                    ByteSize(source.size_bytes)
                )
            },
            |bytes| format!("about {} are copied", ByteSize(bytes)),
        );
        let mut cost = Self { plan: Plan::new(what, copied), copy_bytes, fits_bytes };
        let (name, too_much) = (&pool.name, cost.lacks().is_some());
        let effects = &mut cost.plan.effects;
        effects.extend(
            fits_bytes.map(|bytes| format!("pool {name} takes {} below backfillfull", ByteSize(bytes))),
        );
        let others = view.troubles().flattening().iter().filter(|image| **image != source.id);
        if let others @ 1.. =
            others.filter_map(|image| view.layers().of(*image)).filter(|of| of.pool == pool.id).count()
        {
            effects.push(format!("{others} other clone(s) are being flattened into the same room"));
        }
        if too_much {
            effects.push(
                "WARNING: it does not fit: copying stops at backfillfull until there is room".to_owned(),
            );
        }
        Ok(cost)
    }

    /// Why it does not fit, if so.
    pub(super) fn lacks(&self) -> Option<String> {
        let (copy, fits) = (ByteSize(self.copy_bytes?), ByteSize(self.fits_bytes?));
        (copy > fits).then(|| {
            format!("the pool is full before it ends: it needs {copy}, and {fits} fit below backfillfull")
        })
    }

    /// Shows it; whether to go on.
    pub(super) fn accepted(&self, global: &Global, consent: Consent) -> Result<bool, Error> {
        if consent.dry_run && global.json {
            return output::json(self).map(|()| false);
        }
        consent.given(global, &self.plan)
    }
}
