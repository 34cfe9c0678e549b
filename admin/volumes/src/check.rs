//! A volume's database is checked against itself and against what is stored, in a snapshot and while it is in use.

use crate::leader::{CALL_LIMIT, Leader, audit, client_config, gateway_error, require_leader};
use crate::store::Store;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::data::changes::ImageView;
use admin_cluster::data::lost::LossFinder;
use admin_cluster::data::source::hold_number;
use admin_cluster::files::{display_name, strip_volume_prefix, volume_image_name};
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, fields,
    require,
};
use admin_cluster::own_snapshots::take_temporary;
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use admin_cluster::{Error, Failure as _};
use clap::Args;
use client::OpenMode;
use files_gateway::Findings;
use meta::note::{Note, NoteAction};
use meta::problems::{bad_data_digest, may_heal};
use meta::txn::edit::Edit;
use meta::txn::files::{BACKUP_ADVICE, is_backup};
use meta::txn::losses::{LACKS_NAMES, has_only_own_losses, record_verdict};
use meta::txn::snapshots::LayerError;
use meta::txn::{AdminError, counted, last_word, reads_map};
use meta::view::View;
use placement::files::Kind;
use placement::layers::Snapshot;
use placement::losses::{VOLUME_LOSSES, VolumeVerdict};
use placement::{Image, key};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use support_os::Stop;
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
        VolumeCheck { kind: Kind::FileSystem, name: self.name.clone(), free: self.free, is_unattended: false }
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
            is_unattended: false,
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
    /// Nobody reads the result, which only brings the warning of `status` up to date.
    is_unattended: bool,
}

/// Checks a volume for the sake of its warning in `status`. After an error that has to be repeated, even if the volume does not change.
pub fn recheck(cluster: &mut Cluster, kind: Kind, name: &str, stop: Stop) -> Result<(), Error> {
    struct Background(Stop);

    impl Context for Background {
        fn stop(&self) -> Result<Stop, Error> {
            Ok(self.0.clone())
        }
    }

    // Under the check's snapshot, commits would use up the reserve, and deletions would free nothing.
    let image = cluster.volume(kind, name)?;
    let what = format!("check {}", display_name(&image.name));
    require(!cluster.is_any_full(image.pools())?, &what, "its pool is full")?;

    let check = VolumeCheck { is_unattended: true, ..VolumeCheck::of(kind, name) };
    let checked = check.run(cluster, &Background(stop))?.ok_or(Error::Interrupted)?;
    require(!checked.may_heal, &what, "a disk that is down may change the result")
}

/// A file or an object that has lost data.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Damaged {
    /// The path from the root, or `BUCKET/KEY`.
    pub name: String,
    /// The object's version, if it has one.
    pub version: Option<String>,
    /// The multipart upload, if that is not complete.
    pub upload: Option<String>,
    /// The bytes that cannot be read.
    pub lost_bytes: u64,
}

impl From<files_gateway::Damaged> for Damaged {
    fn from(
        files_gateway::Damaged { name, version, upload, lost_bytes, .. }: files_gateway::Damaged,
    ) -> Self {
        Self { name, version, upload, lost_bytes }
    }
}

impl std::fmt::Display for Damaged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)?;
        if let Some(version) = &self.version {
            write!(f, " (version {version})")?;
        }
        if let Some(upload) = &self.upload {
            write!(f, " (upload {upload})")?;
        }
        write!(f, ": {} lost", ByteSize(self.lost_bytes))
    }
}

/// What a check has found.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Checked {
    /// Files that are not directories, or a store's objects.
    pub files: u64,
    /// Directories, or buckets.
    pub directories: u64,
    /// Bytes of their data.
    pub used_bytes: u64,
    /// What is wrong, a sentence each.
    pub problems: Vec<String>,
    /// The files that have lost data, at most 100,000.
    pub damaged: Vec<Damaged>,
    /// How many have lost data.
    pub damaged_count: u64,
    /// Whether a part of the database cannot be read. The counts and the list of damage are incomplete then.
    pub damaged_names: bool,
    /// Whether a disk that is down may bring back what cannot be read. Delete or repair nothing until it is back or retired.
    pub may_heal: bool,
    /// Other files with data in a placement group that continued from an older copy, at most 100,000. They may lack changes.
    pub possibly_stale: Vec<String>,
    /// Only stores have warnings, which `CheckedStore` shows.
    #[serde(skip)]
    pub warnings: Vec<String>,
    /// The volume is a target of `image send`, which changes the advice.
    #[serde(skip)]
    pub is_backup: bool,
    /// Bytes that are stored and belong to nothing. That is not damage.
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
    /// The objects that have lost data, at most 100,000.
    damaged: Vec<Damaged>,
    /// How many have lost data.
    damaged_count: u64,
    /// Whether a part of the database cannot be read. The counts and the list of damage are incomplete then.
    damaged_names: bool,
    /// Whether a disk that is down may bring back what cannot be read. Delete or repair nothing until it is back or retired.
    may_heal: bool,
    /// Policies that do not protect what they seem to, and damaged versions that were replaced but are locked, a sentence each.
    warnings: Vec<String>,
    /// Bytes that are stored and belong to nothing. That is not damage.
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
            damaged: findings.damaged.clone(),
            damaged_count: findings.damaged_count,
            damaged_names: findings.damaged_names,
            may_heal: findings.may_heal,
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

        let advice = if self.may_heal {
            "a disk that is down may have good copies: bring back what `drystone status` names, and check again".to_owned()
        } else if self.is_backup && (self.damaged_names || self.damaged_count > 0) && !name.contains('@') {
            BACKUP_ADVICE.to_owned()
        } else if self.damaged_names && !name.contains('@') {
            format!("`drystone {} repair {}` rebuilds its names", kind.command(), last_word(name))
        } else if self.damaged_count > 0 && count == 1 && !name.contains('@') {
            "replace or delete what has lost data".to_owned()
        } else {
            "check its snapshots, and clone the last good one".to_owned()
        };
        let why = format!("it has {}; {advice}", counted(count, "problem", "problems"));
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
    pub(crate) fn of(kind: Kind, name: &str) -> Self {
        Self { kind, name: name.to_owned(), free: false, is_unattended: false }
    }

    fn source(&self, cluster: &mut Cluster, context: &dyn Context, image: &Image) -> Result<Source, Error> {
        if self.names_snapshot() {
            return Ok(Source::Named(cluster.snapshot(&volume_image_name(self.kind, &self.name))?.1));
        }

        // Restored metadata allows no snapshot until it is confirmed, and the check is what that decision rests on.
        // A key at its share of the metadata gets none either.
        let allows_none = |error: &Error| {
            matches!(error, Error::Plan(AdminError::Layers(LayerError::Restored)))
                || error.kind() == admin_cluster::Kind::Full
        };
        let refusal = match take_temporary(cluster, image.id, "check") {
            Err(refusal) if allows_none(&refusal) && !self.free => refusal,
            result => return result.map(Source::Temporary),
        };

        let hold = hold_number(cluster, image.id)?;
        if cluster.range(&key::holder_alive(image.id))?.is_empty() {
            return Ok(Source::Idle { hold });
        }

        let command = self.kind.command();
        let word = last_word(strip_volume_prefix(&image.name));
        context.note(&format!(
            "to check it without a snapshot, stop it first: `drystone {command} stop {word}`"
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
            crate::repair::require_accepted(cluster, kind, &image)?;

            // A missing leader is reported before the check, which may take long.
            require_leader(cluster, &image, FREE_VERB)?;
        }

        let before =
            cluster.keys(&[VOLUME_LOSSES.to_owned(), placement::trouble::LOST.to_owned()])?.view()?;
        let source = self.source(cluster, context, &image)?;
        let name = strip_volume_prefix(&image.name);
        let spec = match &source {
            Source::Named(snapshot) | Source::Temporary(snapshot) => format!("{name}@{}", snapshot.name),
            Source::Idle { .. } => name.to_owned(),
        };
        let snapshot = match &source {
            Source::Named(snapshot) | Source::Temporary(snapshot) => Some(snapshot.lineage.layer),
            Source::Idle { .. } => None,
        };

        let inspection = cluster.open(&kind.image_name(&spec), OpenMode::ReadOnly).and_then(|open| {
            let inspection = self.inspect(cluster, ImageView { image: &image, snapshot, open }, &spec, &stop);
            cluster.close(open);
            inspection
        });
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

        let mut inspection = inspection?;
        let has_failed_reads = inspection.has_bad_blocks || !inspection.findings.problems.is_empty();
        let may_heal = has_failed_reads && may_heal(&cluster.keys(&reads_map())?.view()?, &image);
        if let Some(until_ms) = inspection.findings.retained_until_ms
            && !may_heal
            && until_ms > cluster.clock()?.date_ms
        {
            inspection.excuse_retained();
        }

        // After a loss in this cluster, the warning stays until a person has been shown the files that may be stale.
        let awaits_person = self.is_unattended
            && !inspection.possibly_stale.is_empty()
            && !has_only_own_losses(&before.files.losses.index(), image.id)
            && before.files.losses.verdict(image.id) == Some(VolumeVerdict::Unchecked);
        if !self.names_snapshot() && !context.is_dry_run() && !awaits_person {
            match inspection.publish(cluster, &before, image.id) {
                Err(error) if !self.is_unattended => {
                    context.note(&format!(
                        "note: `drystone status` shows this result only after the leader's own check: {error}"
                    ));
                }
                outcome => outcome?,
            }
        }

        let Inspection { findings, warnings, possibly_stale, .. } = inspection;
        let leaked_bytes = findings.leaked.iter().map(|(_, len)| len).sum();
        let Findings {
            files, directories, used_bytes, mut problems, damaged_count, generation, leaked, ..
        } = findings;

        let freed = self.free && problems.is_empty() && leaked_bytes > 0;
        if freed {
            let free = Free { kind, name: image.name, id: image.id, generation, ranges: leaked };
            if free.run(cluster, context)?.is_none() {
                return Ok(None);
            }
        }

        if damaged_count > 0 {
            let (one, many) =
                if kind == Kind::Store { ("object has", "objects have") } else { ("file has", "files have") };
            problems.push(format!("{} lost data", counted(damaged_count, one, many)));
        }
        Ok(Some(Checked {
            files,
            directories,
            used_bytes,
            problems,
            damaged: findings.damaged.into_iter().map(Damaged::from).collect(),
            damaged_count,
            damaged_names: findings.has_damaged_names,
            may_heal,
            possibly_stale,
            warnings,
            is_backup: is_backup(&cluster.options(image.id)?),
            leaked_bytes,
            freed,
        }))
    }

    /// Checks the database of `spec`, which is open as `view`, and finds what has lost data.
    fn inspect(
        &self,
        cluster: &mut Cluster,
        view: ImageView<'_>,
        spec: &str,
        stop: &Stop,
    ) -> Result<Inspection, Error> {
        let config = client_config(cluster, self.kind)?;
        let signal = stop.clone();
        let is_cancelled = move || signal.is_requested();

        let mut warnings = Vec::new();
        let mut check_policy = |bucket: &str, text: &str| {
            if let Some(flaw) = s3_http::policy_error(bucket, text) {
                warnings.push(format!("the policy of bucket {bucket} has a part without effect: {flaw}"));
            }
        };

        let mut finder = LossFinder::new(cluster, view, stop)?;
        let mut failure = None;
        let mut probe = |addresses| {
            if failure.is_some() {
                return Vec::new();
            }
            finder.lost_at(cluster, addresses).unwrap_or_else(|error| {
                failure = Some(error);
                Vec::new()
            })
        };

        let findings = match self.kind {
            Kind::Store => {
                s3_gateway::check(&config, spec, &mut probe, &mut check_policy, is_cancelled.clone())
            }
            Kind::FileSystem => files_gateway::check(&config, spec, &mut probe, is_cancelled.clone()),
        };
        if let Some(error) = failure {
            return Err(error);
        }

        let what = format!("check {}", display_name(&view.image.name));
        let findings = findings.map_err(|error| gateway_error(&what, error))?;

        // A second pass names the owners of stale data as if that were lost. Objects are never changed in place.
        let mut possibly_stale = Vec::new();
        if self.kind == Kind::FileSystem && !finder.stale().is_empty() {
            let mut stale = finder.stale().to_vec();
            let owners =
                files_gateway::check(&config, spec, &mut |_| std::mem::take(&mut stale), is_cancelled)
                    .map_err(|error| gateway_error(&what, error))?;

            let damaged: BTreeSet<&String> = findings.damaged.iter().map(|file| &file.name).collect();
            possibly_stale.extend(
                owners.damaged.into_iter().map(|file| file.name).filter(|name| !damaged.contains(name)),
            );
        }
        Ok(Inspection {
            findings,
            warnings,
            possibly_stale,
            has_only_bad_blocks: finder.has_only_bad_blocks(),
            has_bad_blocks: finder.has_bad_blocks(),
            has_retained_damage: false,
        })
    }
}

/// What reading a volume has shown.
struct Inspection {
    findings: Findings,
    warnings: Vec<String>,
    possibly_stale: Vec<String>,
    has_only_bad_blocks: bool,
    has_bad_blocks: bool,
    has_retained_damage: bool,
}

impl Inspection {
    /// Makes warnings of the damaged versions, all of which were replaced and must not be deleted yet.
    fn excuse_retained(&mut self) {
        for version in std::mem::take(&mut self.findings.damaged) {
            self.warnings
                .push(format!("{}; it was replaced, and stays while it is locked", Damaged::from(version)));
        }
        self.findings.damaged_count = 0;
        self.has_retained_damage = true;
    }

    /// Brings the warning of `status` up to date. `view` has the records of damage from before the check.
    fn publish(&self, cluster: &mut Cluster, view: &View, volume: ImageId) -> Result<(), Error> {
        let losses = &view.files.losses;
        let before = losses.verdict(volume);
        let index = losses.index();
        // Names that a stream has skipped are not bad blocks here, so nothing else would warn of them.
        let may_have_skipped = index.marked.contains(&volume) && !self.has_only_bad_blocks;
        let verdict = match self.findings.damaged_count {
            _ if self.findings.has_damaged_names && may_have_skipped => Some(LACKS_NAMES),
            0 if !self.findings.problems.is_empty() => before,
            0 if self.has_retained_damage => {
                Some(VolumeVerdict::Retained { bad_blocks: bad_data_digest(view, volume) })
            }
            0 => None,
            _ if self.has_only_bad_blocks
                && matches!(before, None | Some(VolumeVerdict::Retained { .. })) =>
            {
                None
            }
            count => Some(VolumeVerdict::Damaged(count)),
        };
        if verdict == before {
            return Ok(());
        }

        if has_only_own_losses(&index, volume) && cluster.is_restricted()? {
            return cluster.edit(Edit::ReportLosses { image: volume, verdict });
        }

        let plan = |keys: &_| record_verdict(keys, losses, volume, verdict);
        cluster.apply("the record of losses", &[VOLUME_LOSSES.to_owned()], plan)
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
        crate::repair::require_accepted(cluster, self.kind, &image)?;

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
