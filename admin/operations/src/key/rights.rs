//! The flags for a key's rights, what a plan says about a change of them, and `key replace-rights`.

use crate::key::growth::gains;
use crate::key::overlap::Overlaps;
use admin_cluster::Error;
use admin_cluster::access::{ConnectedClients, check_administrator, summarize_clients};
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{
    ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done, require,
};
use admin_cluster::plan::{Effect, Plan, warning};
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use meta::selection::keys_overlapping;
use meta::txn::access::{self, find_key, reads_key};
use meta::txn::{Keys, listed, some_of, tenants};
use schemars::JsonSchema;
use serde::Deserialize;
use wire::access::{KeyRole, Rights};

/// The most gains that a warning names.
const GAINS_MAX: usize = 8;

/// Reads what the transactions on a key need, and refuses a caller who may not see it.
pub fn read_key(cluster: &mut Cluster, name: &str) -> Result<Keys, Error> {
    check_administrator(cluster)?;
    cluster.keys(&reads_key(name))
}

pub(super) fn role_parser() -> impl TypedValueParser<Value = KeyRole> {
    let roles = [
        PossibleValue::new("user").help("Its images"),
        PossibleValue::new("client").help("Uses its images, but cannot create, remove or configure any"),
        PossibleValue::new("admin").help("Everything"),
        PossibleValue::new("monitor").help("Sees the cluster's state but no contents, and changes nothing"),
        PossibleValue::new("backup").help("Lets another cluster's backup job read all images"),
    ];
    PossibleValuesParser::new(roles).try_map(|name| serde_json::from_value::<KeyRole>(name.into()))
}

/// What a key allows.
#[derive(Debug, Args, Deserialize, JsonSchema)]
pub struct RightsArgs {
    /// What it is for. A new key is a user's by default, and another keeps its role.
    #[arg(long, value_parser = role_parser())]
    pub role: Option<KeyRole>,
    /// A pool that its images are in; once for each [default: all].
    #[arg(short, long = "pool", value_name = "POOL")]
    #[serde(default)]
    pub pools: Vec<String>,
    /// The names of its images, with * and ?; once for each pattern [default: all].
    #[arg(long = "image", value_name = "PATTERN")]
    #[serde(default)]
    pub images: Vec<String>,
    /// Give it every image of every pool, also those of tenants.
    #[arg(long, conflicts_with = "images")]
    #[serde(default)]
    pub all_images: bool,
    /// It only reads them.
    #[arg(long)]
    #[serde(default)]
    pub read_only: bool,
    /// Further images that it may read, such as the parents of its clones.
    #[arg(long, value_name = "[POOL/]PATTERN")]
    #[serde(default)]
    pub also_read: Vec<String>,
}

impl RightsArgs {
    pub(super) fn to_rights(&self, default_role: KeyRole) -> Rights {
        Rights {
            role: self.role.unwrap_or(default_role),
            pools: self.pools.clone(),
            images: self.images.clone(),
            read_only: self.read_only,
            also_read: self.also_read.clone(),
            suspended: false,
        }
    }

    /// Refuses rights to everything that nobody has asked for by name.
    pub(super) fn check_scope(&self, name: &str, rights: &Rights) -> Result<(), Error> {
        let why = "say which with --pool, --image or --tenant, or give --all-images";
        require(self.all_images || !is_unconfined(rights), &format!("give key {name} all images"), why)
    }

    fn is_empty(&self) -> bool {
        self.role.is_none() && !self.all_images && self.to_rights(KeyRole::default()) == Rights::default()
    }
}

fn is_unconfined(rights: &Rights) -> bool {
    rights.role.is_tenant() && rights.pools.is_empty() && rights.images.is_empty()
}

/// Names the keys with which a key comes to share images. `before` is `None` for a new key.
pub(super) fn overlap_effects(
    cluster: &mut Cluster,
    name: &str,
    before: Option<&Rights>,
    after: &Rights,
) -> Result<Vec<Effect>, Error> {
    if !after.role.is_tenant() {
        return Ok(Vec::new());
    }

    let keys = cluster.keys(&keys_overlapping(after))?;
    let Overlaps { with_patterns, with_all_names } =
        Overlaps::new(access::records(&keys), name, before, after);

    let mut effects = Vec::new();
    if !with_patterns.is_empty() {
        let others = listed(&with_patterns, "key", "keys");
        effects.push(warning(format!(
            "the names of key {name} overlap with those of {others}: an image with such a name belongs to both. Keys that \
             are made with --tenant never overlap with each other"
        )));
    }
    if !with_all_names.is_empty() {
        effects.push(format!("keys for whole pools own its images too: {}", some_of(&with_all_names)).into());
    }
    Ok(effects)
}

/// What follows when a key's rights change.
pub(super) fn effects(
    cluster: &mut Cluster,
    name: &str,
    before: &Rights,
    after: &Rights,
) -> Result<Vec<Effect>, Error> {
    let mut effects = vec![format!("until now: {before}").into(), format!("from now on: {after}").into()];

    let mut gained = gains(before, after);
    if gained.len() > GAINS_MAX {
        gained.truncate(GAINS_MAX);
        gained.push("and more".to_owned());
    }
    if !gained.is_empty() {
        effects.push(warning(format!("key {name} gains rights. It can then {}", gained.join("; "))));
        effects.extend(overlap_effects(cluster, name, Some(before), after)?);
    }

    let users =
        ConnectedClients::query(cluster)?.other_processes(|client| client.key.as_deref() == Some(name));
    if !users.is_empty() {
        let users = summarize_clients(&users);
        effects.push(if after.suspended {
            warning(format!("these are cut off, and get errors: {users}"))
        } else {
            format!("connected with it: {users}. An image that is open with a right that the key loses fails until it is opened again").into()
        });
    }
    Ok(effects)
}

/// Gives a key other rights in place of all that it has.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[command(mut_group("RightsArgs", |group| group.required(true)))]
pub struct Set {
    /// Its name.
    pub name: String,
    #[command(flatten)]
    #[serde(flatten)]
    pub rights: RightsArgs,
}

impl Operation for Set {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Rights;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        // A request that has lost its fields would give a user everything.
        require(!self.rights.is_empty(), "replace a key's rights", "give some, or a role")?;

        let keys = read_key(cluster, &self.name)?;
        let name = &self.name;
        let record = find_key(&keys, name)?;
        let keeps_patterns = tenants::is_tenant(&keys, &record) && self.rights.images.is_empty();
        let before = record.rights;

        let mut rights = Rights { suspended: before.suspended, ..self.rights.to_rights(before.role) };
        if keeps_patterns && rights.role.is_tenant() {
            rights.images.clone_from(&before.images);
        }
        access::set_rights(&keys, name, &rights)?;
        if !is_unconfined(&before) {
            self.rights.check_scope(name, &rights)?;
        }
        if rights == before {
            return done(format!("key {name} has these rights already")).map(Planned::unchanged);
        }

        let mut plan = Plan::with(
            format!("replace the rights of key {name}"),
            effects(cluster, name, &before, &rights)?,
        );
        if !plan.warnings.is_empty() {
            plan.extend([format!("to change only what you name, use `drystone key edit {name}`")]);
        }
        context.note_warnings(&plan);
        Ok(Planned::Confirm(rights, plan))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, rights: Rights) -> ApplyResult<Self> {
        let record = cluster.change("the key", &reads_key(&self.name), |keys| {
            // The key may have been suspended while the plan waited for its confirmation.
            let suspended = find_key(keys, &self.name)?.rights.suspended;
            access::set_rights(keys, &self.name, &Rights { suspended, ..rights.clone() })
        })?;
        done(format!("key {}: {}", self.name, record.rights))
    }
}
