//! File systems and stores, and what is inside them.

use crate::route::{Ended, Route, perform};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::files::{called, volume_name};
use admin::operations::leader::AtLeader;
use admin::operations::{Done, Name, Outcome, done, files, require, stores};
use admin::plan::Plan;
use admin::units::typed::Typed;
use admin::units::{ByteSize, Seconds};
use admin_volumes::check::{Check, Checked, CheckedStore};
use admin_volumes::grants::{self, Grant};
use admin_volumes::quota::{self, Whose};
use admin_volumes::{access_keys, buckets, locks};
use placement::files::{Export, Kind, Network};
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;

/// Makes an empty file system.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CreateFs {
    name: String,
    /// Its pool, unless there is only one.
    pool: Option<String>,
    /// The most that its files may take, or `none`.
    quota: Option<Typed>,
    /// The most files and directories, or `none`.
    max_files: Option<Typed>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Limits a file system. What is not given stays as it is.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LimitFs {
    name: String,
    /// The most that its files may take, or `none`.
    quota: Option<Typed>,
    /// The most files and directories, or `none`.
    max_files: Option<Typed>,
}

/// Lets hosts mount a file system by NFS. An export to the same network is replaced.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct AddExports {
    name: String,
    /// Addresses or networks, like `10.0.0.0/24`.
    to: Vec<Network>,
    #[serde(default)]
    read_only: bool,
    /// Their root is root here, too.
    #[serde(default)]
    no_root_squash: bool,
    /// A user's groups are taken from the service's host.
    #[serde(default)]
    look_up_groups: bool,
    /// Clients may use a port above 1023.
    #[serde(default)]
    any_port: bool,
}

/// Ends exports of a file system.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemoveExports {
    name: String,
    /// Those for these networks.
    #[serde(default)]
    to: Vec<Network>,
    /// Or all of them.
    #[serde(default)]
    all: bool,
}

/// Sets the address that moves between services.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SetAddress {
    /// `ADDRESS/BITS`, or `none`.
    address: String,
}

/// Limits a user, a group, or what lies below a directory.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SetQuota {
    /// The file system.
    name: String,
    /// A user's number.
    user: Option<u32>,
    /// A group's number.
    group: Option<u32>,
    /// A directory, from the root of the file system.
    tree: Option<String>,
    /// The most that its files may take, or `none`.
    bytes: Option<Typed>,
    /// The most files and directories, or `none`.
    files: Option<Typed>,
}

/// Makes an empty store.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CreateStore {
    name: String,
    /// Its pool, unless there is only one.
    pool: Option<String>,
    /// A number, `auto` or `none`.
    port: Option<Typed>,
    /// Its host names.
    #[serde(default)]
    domains: Vec<String>,
    /// The most that its objects may take, or `none`.
    quota: Option<Typed>,
    /// The most objects, or `none`.
    max_objects: Option<Typed>,
    /// How long the data of a deleted object stays for downloads.
    keep_deleted: Option<Seconds>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Changes what is set for a store. What is not given stays as it is.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ChangeStore {
    name: String,
    /// A number, `auto` or `none`.
    port: Option<Typed>,
    /// All its host names, or only `none`.
    #[serde(default)]
    domains: Vec<String>,
    /// The most that its objects may take, or `none`.
    quota: Option<Typed>,
    /// The most objects, or `none`.
    max_objects: Option<Typed>,
    /// How long the data of a deleted object stays for downloads.
    keep_deleted: Option<Seconds>,
}

/// Gives a user an access key, beside those that it has.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct CreateAccessKey {
    /// The store, unless there is only one.
    store: Option<String>,
    /// The user, who may be new.
    user: String,
    /// The key may create no buckets.
    #[serde(default)]
    no_buckets: bool,
    /// The id of a key that clients have already.
    access_key: Option<String>,
    /// Its secret.
    secret_key: Option<String>,
}

/// Limits a bucket, or gives it to another user.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ChangeBucket {
    /// The store, unless there is only one.
    store: Option<String>,
    name: String,
    /// The most that its objects may take, or `none`.
    quota: Option<Typed>,
    /// The most objects, or `none`.
    max_objects: Option<Typed>,
    /// A user who has an access key.
    owner: Option<String>,
}

/// Lets another user use a part of a bucket, or lets everybody read it.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Allow {
    /// The store, unless there is only one.
    store: Option<String>,
    /// `BUCKET[/PREFIX]`.
    path: String,
    /// A user who has an access key.
    to: Option<String>,
    /// Or everybody, without a key.
    #[serde(default)]
    public: bool,
    #[serde(default)]
    read_only: bool,
}

/// Ends what `s3/allow` has given.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Disallow {
    /// The store, unless there is only one.
    store: Option<String>,
    /// `BUCKET[/PREFIX]`.
    path: String,
    /// The user.
    to: Option<String>,
    /// Or everybody.
    #[serde(default)]
    public: bool,
}

/// Two limits as operations take them, with 0 for `none`.
fn limits(bytes: Option<Typed>, count: Option<Typed>) -> Result<(Option<u64>, Option<u64>), Error> {
    let limit = |given: Option<Typed>, read: fn(&str) -> Result<u64, String>| {
        let most = |text: Typed| {
            let most = (text.0 != "none").then(|| read(&text.0)).transpose();
            files::limit(most.map_err(|why| Error::refused("set that limit", why))?)
        };
        given.map(most).transpose()
    };
    let size = |text: &str| text.parse::<ByteSize>().map(|size| size.0).map_err(|why| why.to_string());
    Ok((
        limit(bytes, size)?,
        limit(count, |text| text.parse().map_err(|_| format!("'{text}' is no number")))?,
    ))
}

fn some_limits(bytes: Option<Typed>, count: Option<Typed>) -> Result<(Option<u64>, Option<u64>), Error> {
    require(bytes.is_some() || count.is_some(), "set no limit", "give one")?;
    limits(bytes, count)
}

fn settings(it: ChangeStore) -> Result<stores::Settings, Error> {
    let port = |text: Typed| stores::parse_port(&text.0).map_err(|why| Error::refused("use that port", why));
    let mut settings = stores::Settings::default();
    (settings.quota_bytes, settings.quota_objects) = limits(it.quota, it.max_objects)?;
    (settings.port, settings.keep_deleted_s) =
        (it.port.map(port).transpose()?, it.keep_deleted.map(|time| time.0));
    settings.domains =
        (!it.domains.is_empty()).then(|| it.domains.into_iter().filter(|name| name != "none").collect());
    Ok(settings)
}

fn grant(store: Option<String>, path: &str, to: Option<String>, public: bool) -> Result<Grant, Error> {
    require(to.is_none() == public && to.as_deref() != Some(""), "tell who is meant", "give to or public")?;
    Ok(Grant::new(store, path, to))
}

fn check(kind: Kind, request: &Check, cluster: &mut Cluster, context: &dyn Context) -> Result<Ended, Error> {
    if context.is_dry_run() {
        let name = request.name.split('@').next().unwrap_or_default();
        let image =
            if request.free { cluster.volume_to_change(kind, name) } else { cluster.volume(kind, name) }?;
        cluster.resolve(&volume_name(kind, &request.name))?;
        require(!request.free || name == request.name, "free space in a snapshot", "leave out free")?;
        let mut plan = Plan::new(
            format!("check {}", called(&image.name)),
            "a snapshot is read, so it may be in use".into(),
        );
        plan.effects.extend(
            request.free.then(|| "if nothing is wrong, space that belongs to nothing is freed".to_owned()),
        );
        return Ok(Ended::Planned(plan));
    }
    let found = request.run_on(kind, cluster, context)?.ok_or(Error::Interrupted)?;
    let text = format!("{}: {} problem(s)", request.name, found.problems.len());
    match kind {
        Kind::Store => Ended::of(Some(Outcome::new(CheckedStore::from(&found), text)), context),
        _ => Ended::of(Some(Outcome::new(found, text)), context),
    }
}

fn break_locks(request: locks::Break, cluster: &mut Cluster, context: &dyn Context) -> Result<Ended, Error> {
    if context.is_dry_run() {
        return perform(request.into(), cluster, context);
    }
    Ended::of(request.perform(cluster, context)?.map(|outcome| done(outcome.text)).transpose()?, context)
}

fn of_file_systems() -> Vec<Route> {
    vec![
        Route::change(
            "fs/create",
            "fs create <name>",
            |CreateFs { name, pool, quota, max_files, labels }| {
                let (quota_bytes, quota_files) = limits(quota, max_files)?;
                Ok(files::Create { name, pool, quota_bytes, quota_files, labels: Vec::from_iter(labels) })
            },
        ),
        Route::change("fs/set", "fs set <name>", |LimitFs { name, quota, max_files }| {
            some_limits(quota, max_files).map(|(quota_bytes, quota_files)| files::Limit {
                name,
                quota_bytes,
                quota_files,
            })
        }),
        Route::plain::<files::Stop>("fs/stop", "fs stop <name>"),
        Route::plain::<files::Start>("fs/start", "fs start <name>"),
        Route::change("fs/export", "fs export <name>", |it: AddExports| {
            require(!it.to.is_empty(), "export to nobody", "give a network in to")?;
            let export = |to: &Network| {
                let mut export = Export::to(*to);
                (export.read_only, export.no_root_squash) = (it.read_only, it.no_root_squash);
                (export.look_up_groups, export.any_port) = (it.look_up_groups, it.any_port);
                export
            };
            Ok(files::AddExports { exports: it.to.iter().map(export).collect(), name: it.name })
        }),
        Route::change("fs/unexport", "fs unexport <name>", |RemoveExports { name, to, all }| {
            require(to.is_empty() == all, "end exports", "give to or all")?;
            Ok(files::RemoveExports { name, to: (!all).then_some(to) })
        }),
        Route::change("fs/address", "fs address <address>", |SetAddress { address }| {
            let address = (address != "none").then(|| address.parse::<Network>()).transpose();
            Ok(files::SetAddress {
                address: address.map_err(|why| Error::refused("set the service address", why.to_string()))?,
            })
        }),
        Route::change("fs/quota-set", "fs quota set <name>", |it: SetQuota| {
            let whose = match (it.user, it.group, it.tree) {
                (Some(user), None, None) => Whose::User(user.to_string()),
                (None, Some(group), None) => Whose::Group(group.to_string()),
                (None, None, Some(tree)) => Whose::Tree(tree.into()),
                _ => return Err(Error::refused("set a quota", "give one of user, group and tree")),
            };
            some_limits(it.bytes, it.files).map(|(bytes, files)| quota::Set {
                name: it.name,
                whose,
                bytes,
                files,
            })
        }),
        Route::composed::<_, Done>(
            "fs/break-locks",
            (Name::BreakLocks, "fs locks <name> client=--break"),
            break_locks,
        ),
        Route::composed::<Check, Checked>(
            "fs/check",
            (Name::FreeSpace, "fs check <name>"),
            |it, cluster, context| check(Kind::FileSystem, &it, cluster, context),
        ),
    ]
}

fn of_stores() -> Vec<Route> {
    vec![
        Route::change("s3/create", "s3 create <name>", |it: CreateStore| {
            let CreateStore { name, pool, port, domains, quota, max_objects, keep_deleted, labels } = it;
            let settings = settings(ChangeStore {
                name: String::new(),
                port,
                domains,
                quota,
                max_objects,
                keep_deleted,
            })?;
            Ok(stores::Create { name, pool, settings, labels: Vec::from_iter(labels) })
        }),
        Route::change("s3/set", "s3 set <name>", |it: ChangeStore| {
            let given = [
                it.port.is_some(),
                !it.domains.is_empty(),
                it.quota.is_some(),
                it.max_objects.is_some(),
                it.keep_deleted.is_some(),
            ];
            require(given.contains(&true), "change the store", "say what is to be different")?;
            Ok(stores::Change { name: it.name.clone(), settings: settings(it)? })
        }),
        Route::plain::<stores::Stop>("s3/stop", "s3 stop <name>"),
        Route::plain::<stores::Start>("s3/start", "s3 start <name>"),
        Route::change(
            "s3/key-create",
            "s3 key create <user> secret_key=--secret-file:FILE",
            |it: CreateAccessKey| {
                require(
                    it.access_key.is_some() == it.secret_key.is_some(),
                    "take over a key",
                    "give access_key and secret_key",
                )?;
                let given = it
                    .access_key
                    .zip(it.secret_key)
                    .map(|(id, secret)| access_keys::Given::new(&id, &secret))
                    .transpose()?;
                Ok(access_keys::Create { store: it.store, user: it.user, no_buckets: it.no_buckets, given })
            },
        ),
        Route::plain::<access_keys::Remove>("s3/key-rm", "s3 key rm <key>"),
        Route::plain::<buckets::Create>("s3/bucket-create", "s3 bucket create <name>"),
        Route::change(
            "s3/bucket-set",
            "s3 bucket set <name>",
            |ChangeBucket { store, name, quota, max_objects, owner }| {
                let (quota_bytes, quota_objects) = if owner.is_some() {
                    limits(quota, max_objects)
                } else {
                    some_limits(quota, max_objects)
                }?;
                Ok(buckets::Change { store, name, quota_bytes, quota_objects, owner })
            },
        ),
        Route::plain::<buckets::Remove>("s3/bucket-rm", "s3 bucket rm <name>"),
        Route::change("s3/allow", "s3 allow <path>", |Allow { store, path, to, public, read_only }| {
            Ok(grants::Allow { grant: grant(store, &path, to, public)?, read_only })
        }),
        Route::change("s3/disallow", "s3 disallow <path>", |Disallow { store, path, to, public }| {
            grant(store, &path, to, public).map(grants::Disallow)
        }),
        Route::composed::<Check, CheckedStore>(
            "s3/check",
            (Name::FreeSpace, "s3 check <name>"),
            |it, cluster, context| check(Kind::Store, &it, cluster, context),
        ),
    ]
}

pub(super) fn routes() -> Vec<Route> {
    [of_file_systems(), of_stores()].into_iter().flatten().collect()
}
