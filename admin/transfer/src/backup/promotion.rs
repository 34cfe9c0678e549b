//! Finishes the promotion that is on record. The command does, and a service if the command dies. Several may at once.

use super::accounts::{self, Activations};
use super::commit::{
    HandOver, commit_each, commit_to_images, commit_with_names, hand_over_snapshots, settle_images,
};
use super::points::{Choice, Chosen};
use super::site::{Entry, Site, Snapshots};
use super::takeover;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_operations::present_access::{self, PlannedAccess};
use meta::backup::txn::accounts::{self as rules, AccountState};
use meta::backup::txn::{jobs, roles, standby, user_snapshots};
use meta::backup::{JOBS, PROMOTION, Promotion};
use meta::s3_endpoint::EndpointSettings;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{AdminError, Keys, store_addresses};
use placement::files::Kind;
use placement::{Image, key};
use std::collections::BTreeSet;

/// What has to be said of a finished promotion.
#[derive(Default)]
pub struct PromotionReport {
    /// The standbys that could not be promoted, each with the reason.
    pub failures: Vec<String>,
    pub warnings: Vec<String>,
}

/// The names of this cluster's jobs.
pub(crate) fn job_names(cluster: &mut Cluster) -> Result<BTreeSet<String>, Error> {
    Ok(cluster
        .range(JOBS)?
        .iter()
        .filter_map(|item| item.key.strip_prefix(JOBS))
        .map(str::to_owned)
        .collect())
}

/// Whether no job that exists has pulled a standby.
pub(crate) fn is_unowned(entry: &Entry, jobs: &BTreeSet<String>) -> bool {
    entry.replica.job.as_ref().is_none_or(|job| !jobs.contains(job))
}

/// The copies in the trash whose sources were removed after the time that a promotion goes back to, as an intruder would remove them.
/// Returns those that can have their names back, and the others.
pub(crate) fn retired_since<'a>(site: &'a Site, promotion: &Promotion) -> (Vec<&'a Entry>, Vec<&'a Entry>) {
    let Some((job, at_ms)) = promotion.job.as_ref().zip(promotion.at_ms) else {
        return (Vec::new(), Vec::new());
    };
    let retired =
        site.images.values().filter(|entry| entry.belongs_to(job) && entry.was_retired_after(at_ms));

    // Of several with one name, the oldest has had it then.
    let mut names = BTreeSet::from_iter(site.live().map(Entry::name));
    retired.partition(|entry| site.find_live(entry.identity()).is_none() && names.insert(entry.name()))
}

/// The copies that a promotion is about, whatever its patterns are.
pub(crate) fn candidates<'a>(
    site: &'a Site,
    promotion: &Promotion,
    jobs: &BTreeSet<String>,
) -> Vec<&'a Entry> {
    let is_candidate = |entry: &&Entry| {
        promotion.job.as_ref().is_some_and(|job| entry.belongs_to(job))
            || (promotion.includes_unowned && is_unowned(entry, jobs))
    };
    let (revivable, _) = retired_since(site, promotion);
    site.standbys().filter(is_candidate).chain(revivable).collect()
}

/// The dormant accounts that go with these images: with all of a job's, all do.
pub(crate) fn accounts_for(
    keys: &Keys,
    site: &Site,
    promotion: &Promotion,
    choice: &Choice<'_>,
) -> Vec<String> {
    let Some(job) = &promotion.job else { return Vec::new() };

    // A key that names the original's pool is needed although it does not reach the copy yet.
    let entries = choice.all().map(|chosen| chosen.entry);
    let pools = entries.flat_map(|entry| [(site.pool_of(entry), entry), (site.source_pool_of(entry), entry)]);
    let images = Vec::from_iter(pools);

    let mut names = Vec::new();
    for (name, account) in accounts::dormant(keys, job) {
        let states = [&account.state, &AccountState::read(keys, &name)];
        if account.is_pending && (promotion.images.is_empty() || accounts::concerns(&name, states, &images)) {
            names.push(name);
        }
    }
    names
}

/// Finishes the promotion that is on record, if there is one.
pub fn finish(cluster: &mut Cluster) -> Result<PromotionReport, Error> {
    let mut report = PromotionReport::default();
    let Some(promotion) = cluster.value::<Promotion>(PROMOTION)? else { return Ok(report) };

    let site = Site::read(cluster)?;
    site.require_confirmed()?;
    let mut standbys = candidates(&site, &promotion, &job_names(cluster)?);
    standbys.retain(|entry| entry.matches(&promotion.images));
    let choice = Choice::read(cluster, &standbys, promotion.at_ms)?;

    revive(cluster, &promotion, &choice, &mut report)?;
    let prepared = prepare(cluster, &promotion, &choice, &mut report)?;
    if let Some(job) = &promotion.job {
        // A suspension has to be in force before its tenant's images open.
        let reads = rules::reads(job);
        let names = accounts_for(&cluster.keys(&reads)?, &site, &promotion, &choice);
        let activations =
            Activations::commit(cluster, &names, &reads, |keys, name| rules::activate(keys, job, name))?;
        report.warnings.extend(activations.warnings());

        if prepared.iter().any(|chosen| Kind::of(chosen.entry.name()) == Some(Kind::Store)) {
            let wanted = jobs::status_of(&cluster.keys(&jobs::reads(job))?, job).s3_endpoint;
            report.warnings.extend(adopt_s3_endpoint(cluster, &wanted)?);
        }
    }
    return_snapshots(cluster, &prepared, &mut report)?;

    // The steps of one transaction do not see each other, so two stores in it could both take one port.
    let entries = Vec::from_iter(prepared.iter().map(|chosen| chosen.entry));
    let displaced = takeover::displaced_addresses(cluster, &entries)?;
    let (contested, others): (Vec<&Chosen<'_>>, Vec<&Chosen<'_>>) =
        prepared.iter().partition(|chosen| displaced.contains_key(&chosen.entry.id()));
    open(cluster, &promotion, &others, &mut report)?;
    for store in contested {
        open(cluster, &promotion, &[store], &mut report)?;
    }

    cluster.apply("the promotion", &roles::reads(), |keys| roles::end_promotion(keys, promotion.id))?;
    Ok(report)
}

/// Makes standbys of the chosen copies that are in the trash.
fn revive(
    cluster: &mut Cluster,
    promotion: &Promotion,
    choice: &Choice<'_>,
    report: &mut PromotionReport,
) -> Result<(), Error> {
    let retired = choice.all().map(|chosen| chosen.entry).filter(|entry| entry.is_retired());
    let retired = Vec::from_iter(retired.map(|entry| (entry, entry.name().to_owned())));
    let results = commit_with_names(cluster, &retired, |keys, image, name| {
        roles::revive(keys, image, promotion.id, name)
    })?;

    for ((_, name), result) in retired.iter().zip(results) {
        if let Err(error) = result {
            report.failures.push(format!("{name}: {error}"));
        }
    }
    Ok(())
}

/// Rolls all standbys back. Returns the members of the groups in which that has succeeded for all.
fn prepare<'a>(
    cluster: &mut Cluster,
    promotion: &Promotion,
    choice: &'a Choice<'a>,
    report: &mut PromotionReport,
) -> Result<Vec<&'a Chosen<'a>>, Error> {
    let all = Vec::from_iter(choice.all());
    let plan = |keys: &Keys, chosen: &&Chosen<'_>| {
        roles::prepare(keys, chosen.entry.id(), promotion.id, chosen.point.lineage.layer)
    };
    let mut results = commit_to_images(cluster, &all, |chosen| chosen.entry.id(), plan)?.into_iter();
    settle_images(cluster, &Vec::from_iter(all.iter().map(|chosen| chosen.entry.id())))?;

    let mut prepared = Vec::new();
    for group in &choice.groups {
        let errors: Vec<AdminError> = results.by_ref().take(group.len()).filter_map(Result::err).collect();
        match errors.first() {
            None => prepared.extend(group),
            Some(error) => {
                report.failures.extend(group.iter().map(|chosen| format!("{}: {error}", chosen.entry.name())))
            }
        }
    }
    Ok(prepared)
}

/// Gives users the snapshots that the source still had at its last run, and those that it had at the chosen point.
fn return_snapshots(
    cluster: &mut Cluster,
    prepared: &[&Chosen<'_>],
    report: &mut PromotionReport,
) -> Result<(), Error> {
    for some in prepared.chunks(GROUP_MAX) {
        let snapshots =
            Snapshots::read(cluster, &Vec::from_iter(some.iter().map(|chosen| chosen.entry.id())))?;

        let mut steps = Vec::new();
        for Chosen { entry, point } in some {
            for copy in snapshots.of(entry.id()) {
                if let Some(record) = copy.of_user.as_deref()
                    && (record.removed_ms.is_none() || user_snapshots::is_in_point(copy, point))
                {
                    steps.push(HandOver {
                        image: entry.id(),
                        layer: copy.lineage.layer,
                        record: record.clone(),
                    });
                }
            }
        }
        report.warnings.extend(hand_over_snapshots(cluster, &steps)?);
    }
    Ok(())
}

fn open(
    cluster: &mut Cluster,
    promotion: &Promotion,
    prepared: &[&Chosen<'_>],
    report: &mut PromotionReport,
) -> Result<(), Error> {
    let reads = |some: &[&Chosen<'_>]| {
        let has_store = some.iter().any(|chosen| Kind::of(chosen.entry.name()) == Some(Kind::Store));
        let addresses = if has_store { store_addresses::reads() } else { Vec::new() };
        [addresses, standby::reads(&Vec::from_iter(some.iter().map(|chosen| chosen.entry.id())))].concat()
    };
    let results = commit_each(cluster, prepared, reads, |keys, chosen| {
        roles::promote(keys, chosen.entry.id(), promotion.id)
    })?;

    for (chosen, result) in prepared.iter().zip(results) {
        let name = chosen.entry.name();
        match result {
            Ok(left_out) if left_out.is_empty() => {}
            Ok(left_out) => report.warnings.push(format!(
                "{name} lacks what other stores have here: {}",
                left_out.describe().join(", ")
            )),
            Err(error) => {
                report.failures.push(format!("{name}: {error}"));
                continue;
            }
        }

        // A store that has gone back to an earlier point waits for the access keys of the last one.
        if Kind::of(name) == Some(Kind::Store)
            && !chosen.entry.replica.stopped
            && let Some(store) = cluster.value::<Image>(&key::image(chosen.entry.id()))?
            && let Err(error) = present_access::start(cluster, &store, PlannedAccess::Present)
        {
            report.failures.push(format!("{name}: {error}"));
        }
    }
    Ok(())
}

/// Gives a cluster without a shared S3 endpoint that of the source. Returns a warning if its own differs or is in the way.
pub(crate) fn adopt_s3_endpoint(
    cluster: &mut Cluster,
    wanted: &EndpointSettings,
) -> Result<Option<String>, Error> {
    cluster
        .change("the S3 endpoint", &store_addresses::reads(), |keys| takeover::adopt_endpoint(keys, wanted))
}
