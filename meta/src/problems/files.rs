//! File systems that their clients cannot use, or soon cannot write.
//!
//! A file system without a leader is no problem while some service may be about to take it: that is every takeover.

use super::{ImageProblem, Kind};
use crate::admin::{first_of, last_word};
use crate::view::View;
use placement::Image;
use placement::files::{FsOptions, PREFIX, Service};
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

/// Why a file system that is not stopped has no leader and gets none, and what to do about it.
pub fn why_unled(view: &View, image: ImageId) -> Option<(String, &'static str)> {
    let able = || view.files.services.values().filter(|service| service.may_lead);
    if view.files.leaders.contains_key(&image) {
        None
    } else if view.files.services.is_empty() {
        Some(("no service runs".to_owned(), "start `drystone serve` on one host or more"))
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

fn unreachable(
    view: &View,
    image: &Image,
    options: &FsOptions,
    word: &str,
) -> Option<(Kind, String, String)> {
    if options.stopped {
        let advice = format!("`drystone fs start {word}` serves it again");
        return Some((Kind::FsStopped, "is exported and stopped: its clients wait".to_owned(), advice));
    }
    if let Some((why, advice)) = why_unled(view, image.id) {
        return Some((Kind::FsUnserved, format!("is exported and has no leader: {why}"), advice.to_owned()));
    }
    let address = view.files.address.filter(|_| view.files.address_holder.is_none())?;
    let with_nfs = view.files.services.values().filter(|service| service.nfs.is_some());
    let why = failures(with_nfs, |service| service.address_failure.as_ref())?;
    let why = if why.is_empty() { "no service speaks NFS".to_owned() } else { why };
    let advice = "a service has to run as root in that network; `drystone fs address` changes it".to_owned();
    Some((Kind::FsAddressUnheld, format!("is exported at {address}, which no service holds ({why})"), advice))
}

fn near_quota(view: &View, image: &Image, options: &FsOptions, word: &str) -> Option<(Kind, String, String)> {
    let leader = view.files.leaders.get(&image.id)?;
    let limits = [
        (leader.used_bytes, options.quota_bytes, "its quota"),
        (leader.files, options.quota_files, "the files that it may have"),
    ];
    let what = limits.into_iter().find_map(|(used, limit, what)| {
        let percent = (u128::from(used) * 100).checked_div(limit?.into())?;
        (percent >= QUOTA_PERCENT).then(|| format!("has reached {percent} % of {what}"))
    })?;
    Some((
        Kind::FsNearQuota,
        what,
        format!("remove files, or raise the limit that `drystone fs info {word}` shows"),
    ))
}

pub(super) fn all(view: &View) -> Vec<ImageProblem> {
    let mut all = Vec::new();
    for (image, options) in view.file_systems() {
        let name = image.name.strip_prefix(PREFIX).unwrap_or(&image.name);
        let (word, is_exported) = (last_word(name), !options.exports.is_empty());
        let unreachable = is_exported.then(|| unreachable(view, image, &options, &word)).flatten();
        for (kind, what, advice) in unreachable.into_iter().chain(near_quota(view, image, &options, &word)) {
            let sentence = format!("file system {name} {what}");
            all.push(ImageProblem { sentence, ..ImageProblem::new(view, kind, image.id, "", advice) });
        }
    }
    all
}
