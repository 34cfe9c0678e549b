//! The routes of rates and of used space. The service samples with its own key, so these check the caller's rights themselves.

use crate::route::{NoFields, ReadContext, Route};
use crate::service::Service;
use crate::viewer::CallerIdentity;
use admin_cluster::{Error, Failure, Kind};
use admin_reports::rates::capacity::CapacityHistory;
use admin_reports::rates::history::RateHistory;
use admin_reports::rates::{ImageRates, MissingNode, NodeRates, RateMetric, RateSample, Rates};
use meta::txn::AdminError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU16;
use std::sync::Arc;
use support_os::deadline::wall_ms;
use wire::access::{KeyRole, Right, Rights};

const DEFAULT_IMAGE_LIMIT: usize = 20;
/// What has failed, in the messages of errors.
const ACTION: &str = "show the rates";

/// When a sample was taken, and what it lacks.
#[derive(Serialize, JsonSchema)]
struct SampleInfo {
    /// When the sample was taken, by the service's wall clock, in milliseconds since 1970.
    time_ms: u64,
    /// The sample's age in milliseconds. It does not depend on the wall clock.
    age_ms: u64,
    /// The length of the interval that the sample covers.
    seconds: f64,
    /// The nodes that are left out of all figures.
    missing: Vec<MissingNode>,
}

/// The load that clients put on the cluster.
#[derive(Serialize, JsonSchema)]
struct ClusterRates {
    #[serde(flatten)]
    info: SampleInfo,
    #[serde(flatten)]
    rates: Rates,
    /// The rates of each node.
    nodes: Vec<NodeRates>,
}

/// The busiest images.
#[derive(Serialize, JsonSchema)]
struct BusyImages {
    #[serde(flatten)]
    info: SampleInfo,
    /// The images, with the busiest first.
    items: Vec<ImageRates>,
    /// How many images there would be without `limit`.
    total: usize,
    /// Always null: this listing has one page.
    next: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct HistoryQuery {
    /// The value of `next` from an earlier response, to get only what is newer.
    since: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct BusyImagesQuery {
    /// The maximum number of images: 20 by default.
    limit: Option<NonZeroU16>,
    /// The figure by which the images are ranked.
    #[serde(default)]
    sort: RateMetric,
    /// Only the image of this name.
    image: Option<String>,
}

fn check_sees_cluster(rights: &Rights) -> Result<(), Error> {
    if !matches!(rights.role, KeyRole::Admin | KeyRole::Monitor) {
        let action = "see figures of the whole cluster: that takes a monitor's key";
        return Err(AdminError::Denied(action.into()).into());
    }
    Ok(())
}

fn latest_sample(service: &Service) -> Result<(Arc<RateSample>, SampleInfo), Error> {
    let (sample, age) = service.sampler.latest().map_err(|error| match error.kind() {
        // It is not the caller's key that was refused.
        Kind::Denied => Error::refused(ACTION, format!("the cluster refuses the service's own key: {error}")),
        _ => error,
    })?;
    if sample.own_images_only {
        return Err(insufficient_service_key());
    }

    let age_ms = age.as_millis() as u64;
    let info = SampleInfo {
        time_ms: wall_ms().saturating_sub(age_ms),
        age_ms,
        seconds: sample.seconds,
        missing: sample.missing.clone(),
    };
    Ok((sample, info))
}

fn insufficient_service_key() -> Error {
    Error::refused(
        ACTION,
        "this service has a user's key, which sees too little; ask another one, or run `drystone top`",
    )
}

fn rates(service: &Service, caller: &CallerIdentity, _: NoFields) -> Result<ClusterRates, Error> {
    check_sees_cluster(&caller.rights)?;

    let (sample, info) = latest_sample(service)?;
    Ok(ClusterRates { info, rates: sample.rates, nodes: sample.nodes.clone() })
}

fn history(service: &Service, caller: &CallerIdentity, query: HistoryQuery) -> Result<RateHistory, Error> {
    check_sees_cluster(&caller.rights)?;

    // The history is still of use while no new sample can be taken.
    if let Ok((sample, _)) = service.sampler.latest()
        && sample.own_images_only
    {
        return Err(insufficient_service_key());
    }
    Ok(service.sampler.history(query.since.as_deref()))
}

fn images(service: &Service, caller: &CallerIdentity, query: BusyImagesQuery) -> Result<BusyImages, Error> {
    let (sample, info) = latest_sample(service)?;

    let mut images = Vec::new();
    for image in &sample.images {
        let is_visible = caller.rights.to_image(&image.pool, &image.image) >= Right::See;
        let is_wanted = query.image.as_ref().is_none_or(|name| *name == image.image);
        if is_visible && is_wanted {
            images.push(image);
        }
    }
    images.sort_by(|left, right| right.rates.total(query.sort).total_cmp(&left.rates.total(query.sort)));

    let total = images.len();
    let limit = query.limit.map_or(DEFAULT_IMAGE_LIMIT, |limit| limit.get().into());
    let items = images.into_iter().take(limit).cloned().collect();
    Ok(BusyImages { info, items, total, next: None })
}

fn capacity(context: &mut ReadContext<'_>, _: NoFields) -> Result<CapacityHistory, Error> {
    check_sees_cluster(&context.cluster.rights()?)?;
    CapacityHistory::read(context.cluster)
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::instant("rates", "Operations, bandwidth and latency of the cluster and of each node.", rates),
        Route::instant("rates/history", "The cluster's rates of the last hour.", history),
        Route::instant("rates/images", "The busiest of the images that the key sees.", images),
        Route::read(
            "capacity/history",
            "The used space of the cluster and of each pool, and its trend.",
            capacity,
        )
        .costly(),
    ]
}
