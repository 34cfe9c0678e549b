//! The routes of rates and of used space. The service samples with its own key, so these check the caller's rights themselves.

use crate::route::{NoFields, Reading, Route};
use crate::service::Service;
use crate::viewer::Who;
use admin::rates::capacity::CapacityHistory;
use admin::rates::history::RateHistory;
use admin::rates::{ImageRates, MissingNode, NodeRates, Order, Rates, Sample};
use admin::{Error, Failure, Kind};
use meta::txn::AdminError;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU16;
use std::sync::Arc;
use support_os::deadline::wall_ms;
use wire::access::{KeyRole, Right, Rights};

/// Images in an answer, unless the caller says otherwise.
const IMAGES: usize = 20;
const WHAT: &str = "show the rates";

/// When a sample was taken, and what it lacks.
#[derive(Serialize, JsonSchema)]
struct Taken {
    /// By the service's wall clock, in milliseconds since 1970.
    time_ms: u64,
    /// How long ago, whatever that clock says.
    age_ms: u64,
    /// The time that it covers.
    seconds: f64,
    /// The nodes that are left out of all figures.
    missing: Vec<MissingNode>,
}

/// What clients do with the cluster.
#[derive(Serialize, JsonSchema)]
struct ClusterRates {
    #[serde(flatten)]
    taken: Taken,
    #[serde(flatten)]
    rates: Rates,
    /// By node.
    nodes: Vec<NodeRates>,
}

/// The busiest images.
#[derive(Serialize, JsonSchema)]
struct BusyImages {
    #[serde(flatten)]
    taken: Taken,
    /// The busiest first.
    items: Vec<ImageRates>,
    /// How many there are without `limit`.
    total: usize,
    /// Always null: this listing has one page.
    next: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Since {
    /// The `next` of an earlier answer.
    since: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct WhichImages {
    /// At most this many; 20 by default.
    limit: Option<NonZeroU16>,
    /// What makes an image busy.
    #[serde(default)]
    sort: Order,
    /// Only the image of this name.
    image: Option<String>,
}

fn check_sees_cluster(rights: &Rights) -> Result<(), Error> {
    match rights.role {
        KeyRole::Admin | KeyRole::Monitor => Ok(()),
        _ => {
            Err(AdminError::Denied("see figures of the whole cluster: that takes a monitor's key".into())
                .into())
        }
    }
}

fn latest(service: &Service) -> Result<(Arc<Sample>, Taken), Error> {
    let (sample, age) = service.sampler.latest().map_err(|error| match error.kind() {
        // It is not the caller's key that was refused.
        Kind::Denied => Error::refused(WHAT, format!("the cluster refuses the service's own key: {error}")),
        _ => error,
    })?;
    if sample.own_images_only {
        return Err(too_little());
    }
    let (age_ms, missing) = (age.as_millis() as u64, sample.missing.clone());
    let taken = Taken { time_ms: wall_ms().saturating_sub(age_ms), age_ms, seconds: sample.seconds, missing };
    Ok((sample, taken))
}

fn too_little() -> Error {
    Error::refused(
        WHAT,
        "this service has a user's key, which sees too little; ask another one, or run `drystone top`",
    )
}

fn rates(service: &Service, who: &Who, _: NoFields) -> Result<ClusterRates, Error> {
    check_sees_cluster(&who.rights)?;
    let (sample, taken) = latest(service)?;
    Ok(ClusterRates { taken, rates: sample.rates, nodes: sample.nodes.clone() })
}

fn history(service: &Service, who: &Who, Since { since }: Since) -> Result<RateHistory, Error> {
    check_sees_cluster(&who.rights)?;
    match service.sampler.latest() {
        Ok((sample, _)) if sample.own_images_only => Err(too_little()),
        _ => Ok(service.sampler.history(since.as_deref())),
    }
}

fn images(service: &Service, who: &Who, which: WhichImages) -> Result<BusyImages, Error> {
    let (sample, taken) = latest(service)?;
    let is_shown = |one: &&ImageRates| {
        who.rights.to_image(&one.pool, &one.image) >= Right::See
            && which.image.as_ref().is_none_or(|name| *name == one.image)
    };
    let mut items = Vec::from_iter(sample.images.iter().filter(is_shown));
    items.sort_by(|a, b| b.rates.by(which.sort).total_cmp(&a.rates.by(which.sort)));
    let (total, limit) = (items.len(), which.limit.map_or(IMAGES, |limit| limit.get().into()));
    Ok(BusyImages { taken, items: items.into_iter().take(limit).cloned().collect(), total, next: None })
}

fn capacity(reading: &mut Reading<'_>, _: NoFields) -> Result<CapacityHistory, Error> {
    check_sees_cluster(&reading.cluster.rights()?)?;
    CapacityHistory::read(reading.cluster)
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
