//! Stores are made, given ports and limits, and stopped. All else is done to their images, or by their leaders.

use crate::files::{OVER_QUOTA, exceeds, plan_start, plan_stop, stop};
use crate::names_pool::creation_plan;
use crate::present_access::{self, PlannedAccess};
use crate::s3_endpoint::{self, ANSWER_LIMIT};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::{
    StoreDetails, check_store_port, display_name, volume_image_name, with_volume_stopped,
};
use admin_cluster::operation::fields::{self, OrNone, QuotaChange};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, require,
    validate_in_dry_run,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteSize, Count, Seconds, typed};
use clap::Args;
use meta::s3_endpoint::TenantPorts;
use meta::txn::edit::Edit;
use meta::txn::files::{FilesRefusal, FsChange, Port};
use meta::txn::{some_of, store_addresses};
use placement::Image;
use placement::files::{FsOptions, Kind, PolicyDialect};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, de};
use std::collections::BTreeMap;
use std::num::NonZeroU16;
use support_os::deadline::wall_ms;
use wire::ImageId;
use wire::access::KeyRole;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Create>("s3/create"),
    Definition::of::<Change>("s3/set"),
    Definition::of::<Stop>("s3/stop"),
    Definition::of::<Start>("s3/start"),
];

/// How many further ports `auto` tries when another program has the first.
const PORT_ATTEMPTS_MAX: usize = 32;

/// The store once the services have taken it up, or have failed to. `done` is followed by its endpoint.
fn wait_until_served(
    cluster: &mut Cluster,
    image: ImageId,
    done: &str,
) -> Result<Outcome<StoreDetails>, Error> {
    let store = cluster.wait_until(ANSWER_LIMIT, |cluster, is_late| {
        let store = StoreDetails::read(cluster, image)?;
        Ok(if is_late || !store.is_starting { Some(store) } else { None })
    })?;

    let mut text = format!("store {} {done}", store.name);
    if let Some(endpoint) = &store.endpoint {
        text += &format!("\nendpoint: {endpoint}");
    }
    Ok(Outcome { text, notes: Vec::from_iter(store.obstacle()), reply: store })
}

fn set_port(cluster: &mut Cluster, image: ImageId, port: Option<u16>) -> Result<(), Error> {
    let port = port.and_then(NonZeroU16::new).map_or(Port::None, Port::Number);
    let change = FsChange::Store { port: Some(port), domains: None, keep_deleted_s: None };
    cluster.change_file_system(image, change).map(drop)
}

/// As `wait_until_served`. An automatic port is given up for the next while another program has it on some host.
fn wait_for_port(
    cluster: &mut Cluster,
    image: &Image,
    wanted: Option<Port>,
    done: &str,
) -> Result<Outcome<StoreDetails>, Error> {
    let mut outcome = wait_until_served(cluster, image.id, done)?;
    let (Some(Port::FirstFree), Some(first)) = (wanted, outcome.reply.port) else { return Ok(outcome) };
    if outcome.reply.port_in_use_on.is_empty() {
        return Ok(outcome);
    }

    // A tenant's key does not see these, and is denied them.
    let keys = cluster.keys(&store_addresses::reads())?;
    let held_back = store_addresses::held_back_ports(&keys, &image.name, wall_ms())?;
    let later_ports = (first..=u16::MAX).skip(1).filter(|port| !held_back.contains(port));

    for port in later_ports.take(PORT_ATTEMPTS_MAX) {
        match check_store_port(cluster, port).and_then(|()| set_port(cluster, image.id, Some(port))) {
            Ok(()) => outcome = wait_until_served(cluster, image.id, done)?,
            // The cluster itself or another store has this port, or the key may not have it.
            Err(Error::Refused { .. } | Error::Plan(_)) => {}
            Err(error) => return Err(error),
        }
        if outcome.reply.port_in_use_on.is_empty() {
            break;
        }
    }
    Ok(outcome)
}

/// Only the services can tell whether a port is free on their hosts, and only by trying it. So the caller undoes its change.
fn port_in_use(store: &StoreDetails) -> Option<Error> {
    let port = store.port.filter(|_| !store.port_in_use_on.is_empty())?;
    Some(Error::Plan(FilesRefusal::PortInUse(port, some_of(&store.port_in_use_on)).into()))
}

/// The port of a new store that asks for none.
fn default_port(cluster: &mut Cluster) -> Result<Port, Error> {
    let settings = s3_endpoint::read(cluster)?;
    let is_denied = settings.tenant_ports == TenantPorts::None && cluster.rights()?.role != KeyRole::Admin;
    Ok(if settings.names_all_stores() || is_denied { Port::None } else { Port::FirstFree })
}

/// Reads a number, `auto` or `none`.
fn parse_port(text: &str) -> Result<Port, &'static str> {
    match text {
        "auto" => Ok(Port::FirstFree),
        "none" => Ok(Port::None),
        number => number.parse().map(Port::Number).map_err(|_| "give a number from 1 to 65535, auto or none"),
    }
}

fn parse_dialect(text: &str) -> Result<PolicyDialect, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "give aws or minio")
}

/// Reads a port from JSON.
fn port<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Port>, D::Error> {
    let text = fields::optional_text(deserializer)?;
    text.as_deref().map(parse_port).transpose().map_err(de::Error::custom)
}

/// What a store is made with, and what can be changed later.
#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct StoreSettings {
    /// Its own port on every service: a number, `none`, or `auto` for the first free one [a new store: auto, or none if all share a port].
    #[arg(long, value_name = "N|auto|none", value_parser = parse_port)]
    #[serde(default, deserialize_with = "port")]
    #[schemars(with = "Option<typed::TextOrNumber>")]
    pub port: Option<Port>,
    /// Its host names, so that BUCKET.NAME means that bucket, or `none`. They replace all earlier ones; the flag may be repeated.
    #[arg(long = "domain", value_name = "NAME|none", value_delimiter = ',')]
    #[serde(default)]
    pub domains: Vec<String>,
    /// The most that its objects may take, like 500GiB, or `none`; old versions and uploads count, snapshots do not.
    #[arg(long, value_name = "SIZE|none")]
    pub quota: Option<OrNone<ByteSize>>,
    /// The most objects, with their old versions, or `none`.
    #[arg(long, value_name = "N|none")]
    pub max_objects: Option<OrNone<Count>>,
    /// How long the data of a deleted object stays for downloads in flight, up to a day [a new store: 15m].
    #[arg(long, value_name = "TIME")]
    pub keep_deleted: Option<Seconds>,
    /// Whose rules its policies are judged by. With `minio`, nothing is allowed that AWS or MinIO denies [a new store: aws].
    #[arg(long, value_name = "aws|minio", value_parser = parse_dialect)]
    pub policy_dialect: Option<PolicyDialect>,
}

impl StoreSettings {
    fn check_port(&self, cluster: &mut Cluster) -> Result<(), Error> {
        match self.port {
            Some(Port::Number(port)) => check_store_port(cluster, port.get()),
            _ => Ok(()),
        }
    }

    fn is_empty(&self) -> bool {
        self.port.is_none()
            && self.domains.is_empty()
            && self.quota.is_none()
            && self.max_objects.is_none()
            && self.keep_deleted.is_none()
            && self.policy_dialect.is_none()
    }

    fn quota_change(&self) -> Result<QuotaChange, Error> {
        QuotaChange::new(self.quota, self.max_objects)
    }

    fn apply_dialect(&self, cluster: &mut Cluster, store: ImageId) -> Result<(), Error> {
        if let Some(dialect) = self.policy_dialect {
            cluster.change_file_system(store, FsChange::PolicyDialect(dialect))?;
        }
        Ok(())
    }

    /// The change of all but the quota and the dialect.
    fn change(&self, port: Option<Port>) -> FsChange {
        let names = self.domains.iter().filter(|name| *name != "none").cloned();
        let domains = if self.domains.is_empty() { None } else { Some(names.collect()) };
        FsChange::Store { port, domains, keep_deleted_s: self.keep_deleted.map(|time| time.0) }
    }
}

/// Makes an empty store.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(skip)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// The pool it lives in [default: the only one].
    #[arg(short, long)]
    pub pool: Option<String>,
    /// Keep its names in this pool, best a replicated one on flash [default: with the data].
    #[arg(long, value_name = "POOL")]
    pub names_pool: Option<String>,
    #[command(flatten)]
    #[serde(flatten)]
    pub settings: StoreSettings,
    /// Labels to give it; the flag may be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = fields::parse_label)]
    #[serde(default, deserialize_with = "typed::pairs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "BTreeMap<String, String>")]
    pub labels: Vec<(String, String)>,
}

pub struct NewStore {
    edit: Edit,
    pool: String,
    port: Port,
}

impl Create {
    /// Plans the store, also for operations that continue to fill it.
    pub fn prepare(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<(NewStore, Plan), Error> {
        let quota = self.settings.quota_change()?;
        self.settings.check_port(cluster)?;

        let name = volume_image_name(Kind::Store, &self.name);
        let pool = cluster.pool_or_only(self.pool.as_deref(), &format!("make {}", display_name(&name)))?;
        let mut plan = creation_plan(cluster, context, &name, &pool, self.names_pool.as_deref())?;
        plan.extend(quota.effect(&FsOptions::default(), "objects"));

        let port = self.settings.port.map_or_else(|| default_port(cluster), Ok)?;
        let changes = Box::new([
            FsChange::Quota { bytes: quota.bytes, files: quota.count },
            self.settings.change(Some(port)),
        ]);
        let edit = Edit::CreateStore {
            pool: pool.clone(),
            names_pool: self.names_pool.clone(),
            name,
            labels: self.labels.clone(),
            changes,
        };
        validate_in_dry_run(cluster, context, &edit)?;
        Ok((NewStore { edit, pool, port }, plan))
    }
}

impl Operation for Create {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = NewStore;
    type Reply = StoreDetails;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let (store, plan) = self.prepare(cluster, context)?;
        Ok(Planned::Proceed(store, plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        NewStore { edit, pool, port }: NewStore,
    ) -> ApplyResult<Self> {
        let image: Image = cluster.edit(edit)?;
        self.settings.apply_dialect(cluster, image.id)?;

        let mut outcome = wait_for_port(cluster, &image, Some(port), &format!("created in pool {pool}"))?;
        if let Some(refusal) = port_in_use(&outcome.reply) {
            with_volume_stopped(cluster, &image, "remove the new store", |cluster| {
                cluster.remove_image(&image)
            })?;
            return Err(refusal);
        }

        if outcome.notes.is_empty() {
            let store = meta::txn::quoted(&outcome.reply.name);
            outcome.notes.push(format!("`drystone s3 key create USER --store={store}` makes an access key"));
        }
        Ok(outcome)
    }
}

/// Changes what is set for a store, also while it is in use. What is not given stays as it is.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(required = true, multiple = true, args = ["port", "domains", "quota", "max_objects", "keep_deleted", "policy_dialect"])]
pub struct Change {
    /// The store.
    pub name: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub settings: StoreSettings,
}

impl Operation for Change {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = (Image, QuotaChange);
    type Reply = StoreDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        require(!self.settings.is_empty(), "change the store", "say what is to be different")?;
        let quota = self.settings.quota_change()?;
        let image = cluster.volume_to_change(Kind::Store, &self.name)?;
        self.settings.check_port(cluster)?;

        let change = self.settings.change(self.settings.port);
        let after: FsOptions = cluster.dry_run(Edit::FileSystem { image: image.id, change })?;
        let port = match after.port {
            Some(port) => format!("port {port}"),
            None => "no port of its own".to_owned(),
        };

        let effect = format!("from now on it has {port}, and these domains: {}", some_of(&after.domains));
        let mut plan = Plan::new(format!("change store {}", self.name), effect);
        plan.extend(quota.effect(&after, "objects"));
        Ok(Planned::Proceed((image, quota), plan))
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        (image, quota): Self::Subject,
    ) -> ApplyResult<Self> {
        let before = cluster.options(image.id)?.fs;
        let after = cluster.change_file_system(image.id, self.settings.change(self.settings.port))?;
        if self.settings.port.is_some()
            && let Some(refusal) =
                port_in_use(&wait_for_port(cluster, &image, self.settings.port, "changed")?.reply)
            && after.port != before.port
        {
            undo_change(cluster, image.id, before)?;
            return Err(refusal);
        }

        self.settings.apply_dialect(cluster, image.id)?;
        if !quota.is_empty() {
            let change = FsChange::Quota { bytes: quota.bytes, files: quota.count };
            cluster.change_file_system(image.id, change)?;
        }

        let mut outcome = wait_until_served(cluster, image.id, "changed")?;
        let store = &outcome.reply;
        if exceeds(store.used_bytes, store.quota_bytes) || exceeds(store.objects, store.quota_objects) {
            outcome.notes.push(OVER_QUOTA.to_owned());
        }
        Ok(outcome)
    }
}

/// Gives a store its earlier port and settings back, and waits until the services have followed.
fn undo_change(cluster: &mut Cluster, image: ImageId, before: FsOptions) -> Result<(), Error> {
    // A key may be unable to give back what an administrator has given. The store must lose the port in use all the same.
    if let Err(error) = set_port(cluster, image, before.port) {
        set_port(cluster, image, None)?;
        let why = format!("the new port is in use, so the store has no port of its own ({error})");
        return Err(Error::refused("give the store its earlier port back", why));
    }

    let keep_deleted_s = Some(before.keep_deleted_s.unwrap_or(0));
    cluster.change_file_system(
        image,
        FsChange::Store { port: None, domains: Some(before.domains), keep_deleted_s },
    )?;
    wait_until_served(cluster, image, "changed").map(drop)
}

/// Has all services close a store.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Stop {
    /// The store.
    pub name: String,
}

impl Operation for Stop {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = Image;
    type Reply = StoreDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.volume_to_change(Kind::Store, &self.name)?;
        Ok(plan_stop(image, "until it is started again, requests wait for up to 30 s, and then get 503"))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: Image) -> ApplyResult<Self> {
        let notes = stop(cluster, &image)?;
        Ok(Outcome {
            reply: StoreDetails::read(cluster, image.id)?,
            text: format!("{} stopped", display_name(&image.name)),
            notes,
        })
    }
}

/// Lets services open a store again.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Start {
    /// The store.
    pub name: String,
}

impl Operation for Start {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = (Image, PlannedAccess);
    type Reply = StoreDetails;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.volume_to_change(Kind::Store, &self.name)?;
        plan_start(cluster, image)
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        _: &dyn Context,
        (image, access): Self::Subject,
    ) -> ApplyResult<Self> {
        present_access::start(cluster, &image, access)?;
        wait_until_served(cluster, image.id, "started")
    }
}
