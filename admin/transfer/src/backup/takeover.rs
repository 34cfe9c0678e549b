//! Foresees what would not work if this site took over. A drill reports it, and so does the plan of a promotion.

use super::accounts::{self, Activations};
use super::site::{Entry, Site};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use meta::backup::txn::accounts::{self as rules, AccountState, Activation, DormantAccount};
use meta::backup::txn::{jobs, standby};
use meta::problems::missing_master_keys;
use meta::s3_endpoint::{Addresses, EndpointSettings};
use meta::txn::{AdminError, Keys, settings, some_of, store_addresses};
use placement::files::{Kind, SERVICES, is_volume};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use wire::ImageId;
use wire::control::MetaRequest;

/// Returns a sentence for each thing that the clients of these copies would miss.
pub(crate) fn obstacles(
    cluster: &mut Cluster,
    site: &Site,
    job: Option<&str>,
    copies: &[&Entry],
) -> Result<Vec<String>, Error> {
    let mut obstacles = Vec::new();
    let displaced = displaced_addresses(cluster, copies)?;
    for entry in copies {
        if let Some(addresses) = displaced.get(&entry.id()) {
            obstacles.push(format!(
                "{} would lack what other stores have here: {}. `drystone s3 set` gives either store another address",
                entry.name(),
                addresses.describe().join(", ")
            ));
        }
    }

    let services = cluster.keys(&[SERVICES.to_owned()])?.view()?;
    let volumes = Vec::from_iter(copies.iter().map(|entry| entry.name()).filter(|name| is_volume(name)));
    if !volumes.is_empty() && services.files.services.is_empty() {
        obstacles
            .push(format!("no `drystone serve` runs here, so nothing would serve {}", some_of(&volumes)));
    }

    let Some(job) = job else { return Ok(obstacles) };
    if copies.iter().any(|entry| is_store(entry)) {
        let status = jobs::status_of(&cluster.keys(&jobs::reads(job))?, job);
        if let Some(problem) = missing_master_keys(&services, job, &status) {
            obstacles.push(format!("{}: {}", problem.sentence, problem.remedy));
        }
        obstacles.extend(adopt_endpoint(&cluster.keys(&store_addresses::reads())?, &status.s3_endpoint)?.0);
    }

    let keys = cluster.keys(&rules::reads(job))?;
    obstacles.extend(obstacles_to_keys(&keys, site, job, copies)?);
    Ok(obstacles)
}

fn is_store(entry: &Entry) -> bool {
    Kind::of(entry.name()) == Some(Kind::Store)
}

/// The addresses that each of these stores would lack, for those that would lack any.
///
/// Two of them may want the same one, as when each site has had a store on the default port. The one with the higher term gets it,
/// because that one is returning to the site whose clients know it.
pub(crate) fn displaced_addresses(
    cluster: &mut Cluster,
    copies: &[&Entry],
) -> Result<BTreeMap<ImageId, Addresses>, Error> {
    let mut stores = Vec::from_iter(copies.iter().filter(|entry| is_store(entry)));
    stores.sort_by_key(|entry| (Reverse(entry.replica.term), entry.id()));

    let mut displaced = BTreeMap::new();
    if stores.is_empty() {
        return Ok(displaced);
    }

    let images = Vec::from_iter(stores.iter().map(|entry| entry.id()));
    let mut keys = cluster.keys(&[store_addresses::reads(), standby::reads(&images)].concat())?;
    for image in images {
        // A store in the trash takes no settings. Its promotion reports what it lacks.
        let Ok((addresses, application)) = settings::apply(&keys, image) else { continue };
        keys = keys.after(&application);
        if !addresses.is_empty() {
            displaced.insert(image, addresses);
        }
    }
    Ok(displaced)
}

/// Plans giving a cluster without a shared S3 endpoint that of the source. Returns a warning if its own differs or is in the way.
/// Reads `store_addresses::reads`.
pub(crate) fn adopt_endpoint(
    keys: &Keys,
    wanted: &EndpointSettings,
) -> Result<(Option<String>, MetaRequest), AdminError> {
    let nothing = MetaRequest::Txn { compares: Vec::new(), writes: Vec::new() };
    let present = store_addresses::settings(keys)?;
    if present == *wanted || *wanted == EndpointSettings::default() {
        return Ok((None, nothing));
    }
    if present != EndpointSettings::default() {
        let warning = "the shared S3 endpoint differs from the source's, and stays as it is";
        return Ok((Some(warning.to_owned()), nothing));
    }

    Ok(match store_addresses::set_endpoint(keys, wanted) {
        Ok(request) => (None, request),
        Err(refusal) => (Some(format!("the source's shared S3 endpoint is left out: {refusal}")), nothing),
    })
}

/// Names the source's keys that would not take effect, and those that would not reach what they reach there.
fn obstacles_to_keys(keys: &Keys, site: &Site, job: &str, copies: &[&Entry]) -> Result<Vec<String>, Error> {
    let mut moves = Vec::new();
    let mut images = Vec::new();
    for entry in copies {
        let pool = site.pool_of(entry);
        let source_pool = site.source_pool_of(entry);
        moves.push(PoolChange { image: entry.name(), from: source_pool, to: pool });
        images.push((source_pool, *entry));
    }

    let mut activations = Activations::default();
    let mut effective = BTreeMap::new();
    for (name, account) in accounts::dormant(keys, job) {
        let (activation, _) = rules::activate(keys, job, &name)?;
        if accounts::concerns(&name, [&account.state; 2], &images) {
            activations.add(&name, activation);
        }
        // A key that the source has not changed since an earlier takeover may have been adapted to this site.
        if activation == Activation::Applied || AccountState::read(keys, &name) == account.state {
            effective.insert(name, account);
        }
    }
    Ok([activations.warnings(), describe_changed_reach(&effective, &moves)].concat())
}

/// An image that is in another pool than its original.
pub(crate) struct PoolChange<'a> {
    pub image: &'a str,
    pub from: &'a str,
    pub to: &'a str,
}

/// Names the keys whose rights depend on a pool's name, and the images that they lose or gain in other pools.
pub(crate) fn describe_changed_reach(
    accounts: &BTreeMap<String, DormantAccount>,
    changes: &[PoolChange<'_>],
) -> Vec<String> {
    let changes = Vec::from_iter(changes.iter().filter(|change| change.from != change.to));

    let mut warnings = Vec::new();
    for key in accounts.values().filter_map(|account| account.state.key.as_ref()) {
        let mut lost = Vec::new();
        let mut gained = Vec::new();
        for PoolChange { image, from, to } in &changes {
            let before = key.rights.to_image(from, image);
            let after = key.rights.to_image(to, image);
            if after != before {
                let list = if after < before { &mut lost } else { &mut gained };
                list.push(format!("{image} (in pool {to} instead of {from})"));
            }
        }

        let remedy = "`drystone pool rename` or `drystone key edit` mends that";
        if !lost.is_empty() {
            warnings.push(format!("key {} would lose its rights to {}: {remedy}", key.name, some_of(&lost)));
        }
        if !gained.is_empty() {
            warnings.push(format!("key {} would gain rights to {}: {remedy}", key.name, some_of(&gained)));
        }
    }
    warnings
}
