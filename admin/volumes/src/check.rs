//! A volume's database is checked against itself and against what is stored, in a snapshot and while it is in use.

use crate::leader::{CALL_LIMIT, Leader, audit, client_config, gateway_error, require_leader};
use crate::store::Store;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::data::stream::source::{hold_number, take_temporary};
use admin::files::{display_name, strip_volume_prefix, volume_image_name};
use admin::operations::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, fields,
    require,
};
use admin::plan::Plan;
use admin::units::ByteSize;
use clap::Args;
use meta::note::{Note, NoteAction};
use meta::txn::snapshots::LayerError;
use meta::txn::{AdminError, counted, last_word};
use placement::files::Kind;
use placement::layers::Snapshot;
use placement::{Image, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::{HoldNumber, ImageId};

pub(super) const OPERATIONS: &[Definition] =
    &[Definition::of::<CheckFileSystem>("fs/check"), Definition::of::<CheckStore>("s3/check")];

/// Ranges that one call frees.
const FREED_AT_ONCE_MAX: usize = 1000;
/// What errors call freeing.
const FREE_VERB: &str = "free space in";

/// Checks a file system as it is now, or a snapshot of it.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckFileSystem {
    /// The file system, or one of its snapshots.
    #[arg(value_name = "NAME[@SNAPSHOT]")]
    pub name: String,
    /// Also free the space that no file has, as crashes can leave it.
    #[arg(long)]
    #[serde(default)]
    pub free: bool,
}

impl CheckFileSystem {
    pub fn resolve(&self) -> VolumeCheck {
        VolumeCheck { kind: Kind::FileSystem, name: self.name.clone(), free: self.free }
    }
}

impl Operation for CheckFileSystem {
    const ROLE: RequiredRole = RequiredRole::Anyone;
    type Subject = VolumeCheck;
    type Reply = Checked;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        self.resolve().plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, check: VolumeCheck) -> ApplyResult<Self> {
        check.apply(cluster, context)
    }
}

/// Checks a store as it is now, or a snapshot of it.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckStore {
    /// The store, or one of its snapshots [the command's default: the only store].
    #[arg(value_name = "NAME[@SNAPSHOT]")]
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "String")]
    pub name: Option<String>,
    /// Also free the space that no object has, as crashes can leave it.
    #[arg(long)]
    #[serde(default)]
    pub free: bool,
}

impl CheckStore {
    pub fn resolve(&self, cluster: &mut Cluster) -> Result<VolumeCheck, Error> {
        Ok(VolumeCheck {
            kind: Kind::Store,
            name: cluster.store_name(self.name.as_deref())?,
            free: self.free,
        })
    }
}

impl Operation for CheckStore {
    const ROLE: RequiredRole = RequiredRole::Anyone;
    type Subject = VolumeCheck;
    type Reply = CheckedStore;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        self.resolve(cluster)?.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, check: VolumeCheck) -> ApplyResult<Self> {
        let outcome = check.apply(cluster, context)?;
        Ok(Outcome::new(CheckedStore::from(&outcome.reply), outcome.text))
    }
}

/// The check of a volume of either kind.
pub struct VolumeCheck {
    kind: Kind,
    /// `name` or `name@snapshot`.
    pub name: String,
    /// Leaked space is freed, too. That needs a leader, and is not done after any problem.
    free: bool,
}

/// What a check has found.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Checked {
    /// Files that are no directories, or a store's objects.
    pub files: u64,
    /// Directories, or buckets.
    pub directories: u64,
    /// Bytes of their data.
    pub used_bytes: u64,
    /// What is wrong, a sentence each.
    pub problems: Vec<String>,
    /// Only stores have warnings, which `CheckedStore` shows.
    #[serde(skip)]
    pub warnings: Vec<String>,
    /// Bytes that are stored and belong to nothing. That is no damage.
    pub leaked_bytes: u64,
    /// Whether they are free now.
    pub freed: bool,
}

/// What the check of a store has found.
#[derive(Debug, Serialize, JsonSchema)]
pub struct CheckedStore {
    objects: u64,
    buckets: u64,
    used_bytes: u64,
    /// What is wrong, a sentence each.
    problems: Vec<String>,
    /// Policies that do not protect what they seem to, a sentence each. That is no damage.
    warnings: Vec<String>,
    /// Bytes that are stored and belong to nothing. That is no damage.
    leaked_bytes: u64,
    /// Whether they are free now.
    freed: bool,
}

impl From<&Checked> for CheckedStore {
    fn from(findings: &Checked) -> Self {
        let Checked { files: objects, directories: buckets, used_bytes, leaked_bytes, freed, .. } = *findings;
        Self {
            objects,
            buckets,
            used_bytes,
            problems: findings.problems.clone(),
            warnings: findings.warnings.clone(),
            leaked_bytes,
            freed,
        }
    }
}

impl Checked {
    /// Problems of the volume `name` are an error.
    pub fn verdict(&self, kind: Kind, name: &str) -> Result<(), Error> {
        let count = self.problems.len();
        if count == 0 {
            return Ok(());
        }

        let why = format!(
            "it has {}; check its snapshots, and clone the last good one",
            counted(count, "problem", "problems")
        );
        Err(Error::Volume { what: format!("vouch for {} {name}", kind.noun()), why })
    }
}

/// What a check reads.
enum Source {
    Named(Snapshot),
    Temporary(Snapshot),
    /// The volume itself. The result counts only if no leader has taken it since it had this hold number.
    Idle {
        hold: HoldNumber,
    },
}

impl VolumeCheck {
    fn source(&self, cluster: &mut Cluster, context: &dyn Context, image: &Image) -> Result<Source, Error> {
        if self.names_snapshot() {
            return Ok(Source::Named(cluster.snapshot(&volume_image_name(self.kind, &self.name))?.1));
        }

        // Restored metadata allows no snapshot until it is confirmed, and the check is what that decision rests on.
        let refusal = match take_temporary(cluster, image.id, "check") {
            Err(refusal @ Error::Plan(AdminError::Layers(LayerError::Restored))) if !self.free => refusal,
            result => return result.map(Source::Temporary),
        };

        let hold = hold_number(cluster, image.id)?;
        if cluster.range(&key::holder_alive(image.id))?.is_empty() {
            return Ok(Source::Idle { hold });
        }

        let command = self.kind.command();
        let word = last_word(strip_volume_prefix(&image.name));
        context.note(&format!(
            "to check it before the metadata is confirmed, stop it first: `drystone {command} stop {word}`"
        ));
        Err(refusal)
    }

    fn volume(&self) -> &str {
        self.name.split_once('@').map_or(&self.name, |(volume, _)| volume)
    }

    fn names_snapshot(&self) -> bool {
        self.name.contains('@')
    }

    fn plan<R>(self, cluster: &mut Cluster) -> Result<Planned<Self, R>, Error> {
        let image = if self.free {
            cluster.volume_to_change(self.kind, self.volume())?
        } else {
            cluster.volume(self.kind, self.volume())?
        };
        cluster.resolve(&volume_image_name(self.kind, &self.name))?;

        let mut plan = Plan::with(
            format!("check {}", display_name(&image.name)),
            ["a snapshot is read, so it may be in use"],
        );
        if self.free {
            require(!self.names_snapshot(), "free space in a snapshot", "leave out free")?;
            plan.extend(["if nothing is wrong, space that belongs to nothing is freed"]);
        }
        Ok(Planned::Proceed(self, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Outcome<Checked>, Error> {
        let checked = self.run(cluster, context)?.ok_or(Error::Interrupted)?;
        let text = format!("{}: {}", self.name, counted(checked.problems.len(), "problem", "problems"));
        Ok(Outcome::new(checked, text))
    }

    /// Reads the volume, also in a dry run, which then shows how much would be freed. Returns `None` if the context does not agree
    /// to freeing.
    pub fn run(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Option<Checked>, Error> {
        let kind = self.kind;
        let image = cluster.volume(kind, self.volume())?;
        let stop = context.stop()?;

        let what = format!("check {}", display_name(&image.name));
        if self.free {
            require(!self.names_snapshot(), &what, "nothing can be freed in a snapshot: leave out --free")?;

            // A missing leader is reported before the check, which may take long.
            require_leader(cluster, &image, FREE_VERB)?;
        }

        let source = self.source(cluster, context, &image)?;
        let name = strip_volume_prefix(&image.name);
        let spec = match &source {
            Source::Named(snapshot) | Source::Temporary(snapshot) => format!("{name}@{}", snapshot.name),
            Source::Idle { .. } => name.to_owned(),
        };
        let config = client_config(cluster, kind)?;
        let signal = stop.clone();
        let is_cancelled = move || signal.is_requested();

        let mut warnings = Vec::new();
        let mut check_policy = |bucket: &str, text: &str| {
            if let Some(flaw) = s3_http::policy_error(bucket, text) {
                warnings.push(format!("the policy of bucket {bucket} has a part without effect: {flaw}"));
            }
        };

        let findings = match kind {
            Kind::Store => s3_gateway::check(&config, &spec, &mut check_policy, is_cancelled),
            _ => files_gateway::check(&config, &spec, is_cancelled),
        };
        if let Source::Idle { hold } = &source
            && *hold != hold_number(cluster, image.id)?
        {
            return Err(Error::Changed { what: display_name(&image.name) });
        }
        if let Source::Temporary(snapshot) = &source
            && let Err(error) = cluster.remove_snapshot(snapshot)
        {
            tracing::info!("snapshot {spec} is left to the cluster: {error}");
        }

        let findings = findings.map_err(|error| gateway_error(&what, error))?;
        let leaked_bytes = findings.leaked.iter().map(|(_, len)| len).sum();
        let files_gateway::Findings { files, directories, used_bytes, problems, generation, leaked, .. } =
            findings;

        let freed = self.free && problems.is_empty() && leaked_bytes > 0;
        if freed {
            let free = Free { kind, name: image.name, id: image.id, generation, ranges: leaked };
            if free.run(cluster, context)?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(Checked { files, directories, used_bytes, problems, warnings, leaked_bytes, freed }))
    }
}

/// Discards what a check has found without an owner.
#[derive(Debug)]
struct Free {
    kind: Kind,
    name: String,
    /// The name may have passed to another volume during the check.
    id: ImageId,
    generation: u64,
    /// Offsets and lengths.
    ranges: Vec<(u64, u64)>,
}

impl Free {
    fn bytes(&self) -> u64 {
        self.ranges.iter().map(|(_, len)| len).sum()
    }
}

enum VolumeLeader {
    FileSystem(Box<Leader>),
    Store(Box<Store>),
}

impl Operation for Free {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = VolumeLeader;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let image = cluster.volume_to_change(self.kind, &self.name)?;
        if image.id != self.id {
            return Err(Error::Changed { what: display_name(&image.name) });
        }

        let leader = if self.kind == Kind::Store {
            VolumeLeader::Store(Box::new(Store::to_read(cluster, Some(&image.name), FREE_VERB)?))
        } else {
            VolumeLeader::FileSystem(Box::new(Leader::of(cluster, &image, FREE_VERB)?))
        };

        let effect = format!("{} that belong to nothing are discarded", ByteSize(self.bytes()));
        Ok(Planned::Confirm(leader, Plan::new(format!("{FREE_VERB} {}", display_name(&image.name)), effect)))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, leader: VolumeLeader) -> ApplyResult<Self> {
        let stop = context.stop()?;
        let generation = self.generation;

        for chunk in self.ranges.chunks(FREED_AT_ONCE_MAX) {
            stop.check()?;
            let ranges = chunk.to_vec();
            match &leader {
                VolumeLeader::Store(store) => {
                    store.call::<()>(s3_protocol::Op::Free { generation, ranges })?
                }
                VolumeLeader::FileSystem(leader) => {
                    leader.call(leader.root, files_protocol::Op::Free { generation, ranges }, CALL_LIMIT)?;
                }
            }
        }

        audit(cluster, context, self.id, Note::new(NoteAction::FreedSpace).with("freed_bytes", self.bytes()));
        done(format!("{} freed", ByteSize(self.bytes())))
    }
}
