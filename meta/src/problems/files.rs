//! File systems and stores that their clients cannot use, or soon cannot write.
//!
//! A volume without a leader is no problem while some service may be about to take it: that is every takeover.

use super::{ImageProblem, Kind};
use crate::txn::files::split;
use crate::txn::{first_of, last_word};
use crate::view::View;
use placement::Image;
use placement::files::{FsOptions, Kind as Holds, Service};
use wire::ImageId;

/// From this share of a quota on, it is a problem.
const QUOTA_PERCENT: u128 = 90;
/// Services whose failures are named.
const NAMED_MAX: usize = 3;

/// What each of these services has met, if all have failed.
fn failures<'a>(
    services: impl Iterator<Item = &'a Service>,
    failure: impl Fn(&'a Service) -> Option<&'a String>,
) -> Option<String> {
    let each = services.map(|service| Some(format!("{}: {}", service.host, failure(service)?)));
    each.collect::<Option<Vec<_>>>().map(|all| first_of(&all, NAMED_MAX))
}

/// Why a volume that is not stopped has no leader and gets none, and what to do about it.
pub fn why_unled(view: &View, image: ImageId) -> Option<(String, &'static str)> {
    let is_store = view.names_of(image).is_some_and(|(_, _, name)| Holds::of(name) == Some(Holds::Store));
    let knowing = || {
        view.files.services.iter().filter(|(session, _)| !is_store || view.files.s3.contains_key(*session))
    };
    let able = || knowing().map(|(_, service)| service).filter(|service| service.may_lead);
    if view.files.leaders.contains_key(&image) {
        None
    } else if view.files.services.is_empty() {
        Some(("no service runs".to_owned(), "start `drystone serve` on one host or more"))
    } else if knowing().next().is_none() {
        Some((
            "the services are too old for stores".to_owned(),
            "upgrade their hosts, and restart `drystone serve`",
        ))
    } else if able().next().is_none() {
        let advice = "run `drystone serve` on a node's host, where it has the cluster's secret";
        Some(("no service may lead".to_owned(), advice))
    } else {
        let why = failures(able(), |service| service.failures.get(&image))?;
        Some((
            format!("every service has failed ({why})"),
            "the services keep trying, and their logs say more",
        ))
    }
}

/// Why some or all services do not answer at a store's port, and what to do about it. `word` is its name in a command.
pub fn why_unanswered(view: &View, image: ImageId, word: &str) -> Option<(String, String)> {
    let gateways = view.files.gateways();
    if gateways.clone().next().is_none() {
        return Some((
            "no service answers S3".to_owned(),
            "run `drystone serve` without `--s3 none`; if its S3 cannot start, its log says why".to_owned(),
        ));
    }
    let failed =
        gateways.filter_map(|(service, s3)| Some(format!("{}: {}", service.host, s3.failures.get(&image)?)));
    let why = Some(first_of(&Vec::from_iter(failed), NAMED_MAX)).filter(|why| !why.is_empty())?;
    let advice =
        format!("free the port on that host, or choose another one: `drystone s3 set --port PORT {word}`");
    Some((format!("a service cannot listen there ({why})"), advice))
}

type Found = Option<(Kind, String, String)>;

fn unreachable(view: &View, image: &Image, options: &FsOptions, (holds, word): (Holds, &str)) -> Found {
    let is_offered = match options.port {
        Some(port) => format!("has port {port}"),
        None if options.exports.is_empty() => return None,
        None => "is exported".to_owned(),
    };
    if options.stopped {
        let advice = format!("`drystone {} start {word}` serves it again", holds.command());
        let is = if options.port.is_some() { "is" } else { "is exported and" };
        return Some((Kind::FsStopped, format!("{is} stopped: its clients wait"), advice));
    }
    if let Some((why, advice)) = why_unled(view, image.id) {
        let is = if options.port.is_some() { "" } else { "is exported and " };
        return Some((Kind::FsUnserved, format!("{is}has no leader: {why}"), advice.to_owned()));
    }
    if let Some((why, advice)) = options.port.and_then(|_| why_unanswered(view, image.id, word)) {
        return Some((Kind::FsAddressUnheld, format!("{is_offered}, but {why}"), advice));
    }
    let address = view.files.address.filter(|_| view.files.address_holder.is_none())?;
    let offering = match options.port {
        Some(_) => Vec::from_iter(view.files.gateways().map(|(service, _)| service)),
        None => Vec::from_iter(view.files.services.values().filter(|service| service.nfs.is_some())),
    };
    let why = failures(offering.into_iter(), |service| service.address_failure.as_ref())?;
    let why = if why.is_empty() { "no service speaks NFS".to_owned() } else { why };
    let advice = "the address has to be free, and a service has to run as root in its network; `drystone fs address` changes it".to_owned();
    Some((
        Kind::FsAddressUnheld,
        format!("{is_offered} at {address}, which no service holds ({why})"),
        advice,
    ))
}

fn near_quota(view: &View, image: &Image, options: &FsOptions, (holds, word): (Holds, &str)) -> Found {
    let (leader, things) =
        (view.files.leaders.get(&image.id)?, if holds == Holds::Store { "objects" } else { "files" });
    let limits = [
        (leader.used_bytes, options.quota_bytes, "its quota".to_owned()),
        (leader.files, options.quota_files, format!("the {things} that it may have")),
    ];
    let what = limits.into_iter().find_map(|(used, limit, what)| {
        let percent = (u128::from(used) * 100).checked_div(limit?.into())?;
        (percent >= QUOTA_PERCENT).then(|| format!("has reached {percent} % of {what}"))
    })?;
    let advice =
        format!("remove {things}, or raise the limit that `drystone {} info {word}` shows", holds.command());
    Some((Kind::FsNearQuota, what, advice))
}

/// Stores have the same problems under names of their own.
fn of_store(kind: Kind) -> Kind {
    match kind {
        Kind::FsStopped => Kind::S3Stopped,
        Kind::FsAddressUnheld => Kind::S3Unanswered,
        Kind::FsNearQuota => Kind::S3NearQuota,
        _ => Kind::S3Unserved,
    }
}

pub(super) fn all(view: &View) -> Vec<ImageProblem> {
    let mut all = Vec::new();
    for (image, options) in Holds::ALL.iter().flat_map(|holds| view.volumes(*holds)) {
        let Some((holds, name)) = split(&image.name) else { continue };
        let word = last_word(name);
        let found = [unreachable, near_quota].map(|find| find(view, image, &options, (holds, &word)));
        for (kind, what, advice) in found.into_iter().flatten() {
            let kind = if holds == Holds::Store { of_store(kind) } else { kind };
            let sentence = format!("{} {name} {what}", holds.noun());
            all.push(ImageProblem { sentence, ..ImageProblem::new(view, kind, image.id, "", advice) });
        }
    }
    all
}
