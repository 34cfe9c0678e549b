//! Pools, nodes, disks, placement groups, settings and the metadata.

use crate::route::{Ended, NoFields, Route, perform};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::listings::parse_pg;
use admin::operations::layout::{DrainDomain, SetDisks, SetNodes, UndrainDomain};
use admin::operations::{
    Name, Outcome, disk, node, pool, raw, repair, require, scrub, settings, split, voters,
};
use admin::units::typed::Typed;
use meta::txn::AdminError;
use meta::txn::change::PoolChange;
use meta::txn::layout::{DiskChange, parse_weight};
use meta::txn::spread::{self, SpreadChange};
use placement::layout::Level;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::{NodeId, PgId};

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Domain {
    Disk,
    Host,
    Rack,
    Room,
    Site,
}

/// Makes a pool.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CreatePool {
    name: String,
    /// Copies of each object: 3 by default.
    copies: Option<u8>,
    /// An erasure code in place of copies, as `N+K`.
    ec: Option<String>,
    /// Live copies or shards below which a placement group stops serving.
    min_copies: Option<u8>,
    /// Placement groups: by default enough for ten times the disks.
    pgs: Option<u32>,
    /// What two copies or shards may not share: a host by default.
    failure_domain: Option<Domain>,
    /// The most copies or shards of an object in one failure domain.
    per_domain: Option<u8>,
    /// The classes of its disks, or `any`.
    class: Option<Vec<String>>,
    /// The class that its primaries prefer, or `any`.
    primary_class: Option<String>,
    /// Hours between two light scrubs; 0 for none.
    light_scrub: Option<u64>,
    /// Hours between two deep scrubs; 0 for none.
    deep_scrub: Option<u64>,
}

/// Changes a pool that is in use. What is not given stays as it is.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ChangePool {
    pool: String,
    /// Another name.
    name: Option<String>,
    /// Copies of each object.
    copies: Option<u8>,
    /// Live copies or shards below which a placement group stops serving.
    min_copies: Option<u8>,
    /// What two copies or shards may not share.
    failure_domain: Option<Domain>,
    /// The most copies or shards of an object in one failure domain.
    per_domain: Option<u8>,
    /// The classes of its disks, or `any`.
    class: Option<Vec<String>>,
    /// The class that its primaries prefer, or `any`.
    primary_class: Option<String>,
    /// Hours between two light scrubs; 0 for none.
    light_scrub: Option<u64>,
    /// Hours between two deep scrubs; 0 for none.
    deep_scrub: Option<u64>,
}

/// Gives a pool more placement groups. Its present number calls a split off.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SplitPool {
    pool: String,
    /// A whole multiple of the present number.
    pgs: u32,
    /// End at once, and leave the split to the cluster.
    #[serde(default)]
    no_wait: bool,
}

/// Says in which rack, room and site hosts stand. An empty label removes that of its level.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LabelNodes {
    /// Numbers of nodes, or names of hosts.
    nodes: Vec<Typed>,
    rack: Option<String>,
    room: Option<String>,
    site: Option<String>,
}

/// Gives disks a class or a weight.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ChangeDisks {
    /// Identities, paths, or `HOST:PATH`.
    disks: Vec<String>,
    /// Their node, when a path alone says too little.
    node: Option<NodeId>,
    /// `nvme`, `ssd`, `hdd`, or a word of your own.
    class: Option<String>,
    /// A factor on their size, from 0.001 to 100.
    weight: Option<f64>,
}

/// Moves everything off disks while they keep working.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DrainDisks {
    /// Identities, paths, or `HOST:PATH`.
    disks: Vec<String>,
    /// Their node, when a path alone says too little.
    node: Option<NodeId>,
    /// End when they hold nothing, or fail after this many seconds.
    wait: Option<u64>,
}

/// Ends the drain of disks.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct UndrainDisks {
    /// Identities, paths, or `HOST:PATH`.
    disks: Vec<String>,
    /// Their node, when a path alone says too little.
    node: Option<NodeId>,
}

/// A disk that has left the cluster.
#[derive(Serialize, JsonSchema)]
struct RetiredDisk {
    done: String,
    #[serde(flatten)]
    retired: disk::Retired,
}

/// Compares all copies of placement groups, and repairs what is bad.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Scrub {
    /// Each as `POOL.INDEX`.
    #[serde(default)]
    pgs: Vec<String>,
    /// Or all of this pool.
    pool: Option<String>,
    /// Read every block of every copy.
    #[serde(default)]
    deep: bool,
}

/// Compares all copies deeply until nothing bad is left.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Repair {
    /// Each as `POOL.INDEX`.
    #[serde(default)]
    pgs: Vec<String>,
    /// Or all of this pool.
    pool: Option<String>,
}

/// Gives up what a placement group of an erasure-coded pool cannot decode.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct AcceptPg {
    /// As `POOL.INDEX`.
    pg: String,
    /// Without this it is refused.
    #[serde(default)]
    accept_data_loss: bool,
}

/// Sets a flag or a threshold of the whole cluster.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Set {
    /// `norecover`, `norebalance`, `noscrub`, `noout`, `accept_stale`, `out_after`, `nearfull`, `backfillfull` or `full`.
    name: String,
    /// None for a flag, `85%` for a threshold, `10m` for a time.
    value: Option<Typed>,
}

/// Clears a flag, or puts a threshold back to its default.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Unset {
    name: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Voters {
    /// Two at a time.
    nodes: Vec<NodeId>,
    /// Fail after this many seconds; the change goes on all the same.
    wait: Option<u64>,
}

/// Has another node vote in place of a voter.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ReplaceVoter {
    old: NodeId,
    new: NodeId,
    /// Fail after this many seconds; the change goes on all the same.
    wait: Option<u64>,
}

fn spread(
    domain: Option<Domain>,
    per_domain: Option<u8>,
    classes: Option<Vec<String>>,
    primary: Option<String>,
) -> SpreadChange {
    let mut spread = SpreadChange::default();
    (spread.per_domain, spread.classes, spread.primary_class) = (per_domain, classes, primary);
    spread.domain = domain.map(|domain| match domain {
        Domain::Disk => spread::Domain::Disk,
        Domain::Host => spread::Domain::Host,
        Domain::Rack => spread::Domain::Above(Level::Rack),
        Domain::Room => spread::Domain::Above(Level::Room),
        Domain::Site => spread::Domain::Above(Level::Site),
    });
    spread
}

fn seconds(hours: Option<u64>) -> Result<Option<u64>, Error> {
    require(
        hours.is_none_or(|hours| hours <= pool::SCRUB_HOURS_MAX),
        "scrub so seldom",
        "give ten years at most, or 0 for never",
    )?;
    Ok(hours.map(|hours| hours * 3600))
}

fn create_pool(it: CreatePool) -> Result<pool::Create, Error> {
    require(it.copies.is_none() || it.ec.is_none(), "create the pool", "give copies or ec, not both")?;
    let asked = PoolChange {
        name: None,
        copies: it.copies,
        min_copies: it.min_copies,
        spread: spread(it.failure_domain.or(Some(Domain::Host)), it.per_domain, it.class, it.primary_class),
        light_scrub_secs: seconds(it.light_scrub)?,
        deep_scrub_secs: seconds(it.deep_scrub)?,
    };
    pool::Create::new(&it.name, asked, it.ec.as_deref(), it.pgs)
}

fn change_pool(it: ChangePool) -> Result<pool::Change, Error> {
    let change = PoolChange {
        name: it.name,
        copies: it.copies,
        min_copies: it.min_copies,
        spread: spread(it.failure_domain, it.per_domain, it.class, it.primary_class),
        light_scrub_secs: seconds(it.light_scrub)?,
        deep_scrub_secs: seconds(it.deep_scrub)?,
    };
    require(change != PoolChange::default(), "change the pool", "say what is to be different")?;
    Ok(pool::Change { pool: it.pool, change, code: None })
}

fn pg(text: &str) -> Result<PgId, Error> {
    parse_pg(text).map_err(|why| Error::refused("use that placement group", why))
}

fn which(pgs: &[String], pool: Option<String>) -> Result<scrub::Which, Error> {
    require(pgs.is_empty() == pool.is_some(), "compare copies", "give pgs or a pool")?;
    let named = pgs.iter().map(|text| pg(text)).collect::<Result<_, _>>()?;
    Ok(pool.map_or(scrub::Which::Named(named), scrub::Which::AllOf))
}

fn change_voters(add: Vec<NodeId>, remove: Vec<NodeId>, wait: Option<u64>) -> Result<voters::Change, Error> {
    Ok(voters::Change { add, remove, wait_s: wait.unwrap_or(voters::WAIT_SECS) })
}

fn retire(request: disk::Retire, cluster: &mut Cluster, context: &dyn Context) -> Result<Ended, Error> {
    if context.is_dry_run() {
        return perform(request.into(), cluster, context);
    }
    let said =
        |it: Outcome<_>| Outcome::new(RetiredDisk { done: it.text.clone(), retired: it.reply }, it.text);
    Ended::of(request.run(cluster, context)?.map(said), context)
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::change("pool/create", "pool create <name>", create_pool),
        Route::change("pool/set", "pool set <pool>", change_pool),
        Route::change("pool/split", "pool set <pool>", |SplitPool { pool, pgs, no_wait }| {
            let mut split = split::Split::new(&pool, pgs);
            split.wait = !no_wait;
            Ok(split)
        }),
        Route::plain::<pool::Remove>("pool/rm", "pool rm <name>")
            .saying("Removes a pool that has no images."),
        Route::plain::<node::Drain>("node/drain", "node drain <node>"),
        Route::plain::<node::Undrain>("node/undrain", "node undrain <node>"),
        Route::plain::<DrainDomain>("node/drain-domain", "node drain label=level"),
        Route::plain::<UndrainDomain>("node/undrain-domain", "node undrain label=level")
            .saying("Ends the maintenance of a rack, a room or a site."),
        Route::change("node/set", "node set <nodes>", |LabelNodes { nodes, rack, room, site }| {
            let labels = Level::ALL
                .into_iter()
                .zip([rack, room, site])
                .filter_map(|(level, label)| Some((level, label?)));
            Ok(SetNodes { nodes: nodes.into_iter().map(|node| node.0).collect(), labels: labels.collect() })
        }),
        Route::plain::<node::Remove>("node/rm", "node rm <node>"),
        Route::change("disk/set", "disk set <disks>", |ChangeDisks { disks, node, class, weight }| {
            let weight = weight
                .map(|factor| parse_weight(&factor.to_string()))
                .transpose()
                .map_err(AdminError::from)?;
            Ok(SetDisks { disks, node, change: DiskChange::Set { class, weight }, wait: None })
        }),
        Route::change("disk/drain", "disk drain <disks>", |DrainDisks { disks, node, wait }| {
            Ok(SetDisks { disks, node, change: DiskChange::Drain, wait })
        }),
        Route::change("disk/undrain", "disk undrain <disks>", |UndrainDisks { disks, node }| {
            Ok(SetDisks { disks, node, change: DiskChange::Undrain, wait: None })
        }),
        Route::plain::<disk::Add>("disk/add", "disk add <path> disk="),
        Route::composed::<_, RetiredDisk>("disk/retire", (Name::RetireDisk, "disk retire <disk>"), retire),
        Route::plain::<repair::AcceptDisk>("disk/accept", "disk accept <disk>"),
        Route::change("pg/scrub", "pg scrub <pgs>", |Scrub { pgs, pool, deep }| {
            Ok(scrub::Scrub { which: which(&pgs, pool)?, deep })
        }),
        Route::change("pg/repair", "pg repair <pgs>", |Repair { pgs, pool }| {
            which(&pgs, pool).map(scrub::Repair)
        }),
        Route::change("pg/accept", "pg accept <pg>", |it: AcceptPg| {
            Ok(repair::AcceptPg { pg: pg(&it.pg)?, accept_data_loss: it.accept_data_loss })
        }),
        Route::change("settings/set", "set <name> <value>", |Set { name, value }| {
            let set = settings::Set::typed(&name, value.as_ref().map(|value| value.0.as_str()))?;
            set.map_err(|why| Error::refused(format!("set {name}"), why))
        }),
        Route::change("settings/unset", "unset <name>", |Unset { name }| {
            Ok(settings::Set { value: settings::default_of(&name)?, name })
        }),
        Route::plain::<raw::Put>("meta/put", "meta put <key> <value>")
            .saying("Sets a key of the metadata, without any check."),
        Route::plain::<raw::Delete>("meta/del", "meta del <key>")
            .saying("Removes keys of the metadata, without any check."),
        Route::plain::<repair::ConfirmRestore>("meta/confirm", "meta confirm"),
        Route::change("meta/voters-add", "meta voters add <nodes>", |Voters { nodes, wait }| {
            change_voters(nodes, Vec::new(), wait)
        })
        .saying("Has more nodes vote."),
        Route::change("meta/voters-rm", "meta voters rm <nodes>", |Voters { nodes, wait }| {
            change_voters(Vec::new(), nodes, wait)
        })
        .saying("Has fewer nodes vote."),
        Route::change(
            "meta/voters-replace",
            "meta voters replace <old> <new>",
            |ReplaceVoter { old, new, wait }| change_voters(vec![new], vec![old], wait),
        ),
        Route::change("meta/voters-cancel", "meta voters cancel", |NoFields {}| Ok(voters::Cancel))
            .saying("Gives up a change whose new voters do not vote yet."),
    ]
}
