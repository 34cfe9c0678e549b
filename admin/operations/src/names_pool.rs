//! What a person is told about the pool of a volume's names.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::display_name;
use admin_cluster::plan::Plan;
use meta::txn::codes::Protection;
use meta::txn::quoted;
use placement::layout::{HARD_DISK_CLASS, LAYOUT};
use placement::{Pool, Topology, key};
use wire::access::Right;

/// What makes a pool slow for names, the worse first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    has_hard_disks: bool,
    is_coded: bool,
}

impl Drawbacks {
    fn of(topology: &Topology, pool: &Pool) -> Self {
        let own = topology.for_pool(&topology.spread(pool.id));
        let has_hard_disks = own.spots().iter().any(|spot| own.class(spot) == Some(HARD_DISK_CLASS));
        Self { has_hard_disks, is_coded: pool.code.is_some() }
    }
}

/// The plan of a new volume. It notes a names pool that would help, or that the chosen one is a risk.
pub(crate) fn creation_plan(
    cluster: &mut Cluster,
    context: &dyn Context,
    image_name: &str,
    pool: &str,
    names_pool: Option<&str>,
) -> Result<Plan, Error> {
    let what = format!("create {} in pool {pool}", display_name(image_name));
    let mut plan = Plan::with(what, ["it takes space only for what is written to it"]);
    plan.extend(names_pool.map(|names| format!("its names are kept in pool {names}")));

    let view = cluster.keys(&[key::POOLS, key::NODES, LAYOUT].map(str::to_owned))?.view()?;
    let named = |name: &str| view.pools().values().find(|pool| pool.name == name);
    // The edit refuses pools that do not exist.
    let Some(data) = named(pool) else { return Ok(plan) };

    if let Some(names) = names_pool {
        if let Some(names) = named(names)
            && let Some(risk) = check(data, names)?
        {
            context.note(&format!("note: {risk}"));
        }
        return Ok(plan);
    }

    let rights = cluster.rights()?;
    let allowed =
        view.pools().values().filter(|pool| rights.to_image(&pool.name, image_name) == Right::Write);
    if let Some(suggestion) = suggestion(&view.topology(), data, allowed) {
        context.note(&suggestion);
    }
    Ok(plan)
}

/// Refuses names without redundancy for data that has some. Returns any lesser risk.
pub fn check(data: &Pool, names: &Pool) -> Result<Option<String>, Error> {
    match risk(data, names) {
        Some(risk) if Protection::of(names).failures_survived == 0 => {
            Err(Error::refused(format!("keep names in pool {}", names.name), risk))
        }
        lesser => Ok(lesser),
    }
}

/// Says so if names would be lost sooner than their data.
fn risk(data: &Pool, names: &Pool) -> Option<String> {
    if Protection::of(names).failures_survived >= Protection::of(data).failures_survived {
        return None;
    }
    Some(format!(
        "pool {} keeps {}, and pool {} only {}: data is of no use without its names",
        data.name,
        data.kept(),
        names.name,
        names.kept()
    ))
}

/// Names the best replicated pool, if it is faster than that of the data, and as safe.
fn suggestion<'a>(topology: &Topology, data: &Pool, pools: impl Iterator<Item = &'a Pool>) -> Option<String> {
    let candidates = pools.filter(|pool| !pool.removing && pool.code.is_none() && risk(data, pool).is_none());
    let best = candidates.min_by_key(|pool| Drawbacks::of(topology, pool))?;
    let drawbacks = Drawbacks::of(topology, data);
    if Drawbacks::of(topology, best) >= drawbacks {
        return None;
    }

    let why = if drawbacks.is_coded { "is erasure-coded" } else { "has hard disks" };
    Some(format!(
        "note: pool {} {why}, so names are faster with --names-pool={}. For one that exists, see `drystone image move --help`",
        data.name,
        quoted(&best.name)
    ))
}
