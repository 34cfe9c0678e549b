//! A volume's names are rebuilt from every page that can be read.
//!
//! The volume is stopped, and a protected snapshot keeps it as it was. That is the source, also for a repair that is run again after
//! it was cut off. As long as the snapshot exists, `check` frees nothing.
//!
//! A repair writes names as a leader does, and the nodes refuse such writes from a user's key.

use crate::check::VolumeCheck;
use crate::leader::{client_config, gateway_error};
use crate::repair_space::{PoolWatch, require_room};
use admin_cluster::cluster::Cluster;
use admin_cluster::context::{Context, ProgressEvent};
use admin_cluster::data::lost::mark_losses;
use admin_cluster::data::source::hold_number;
use admin_cluster::files::repairs::{SNAPSHOT_PREFIX, is_repair_snapshot};
use admin_cluster::files::{display_name, start_command, strip_volume_prefix};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, fields, require,
};
use admin_cluster::own_snapshots::{take_snapshot_for, take_temporary};
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use admin_cluster::words::dated_name;
use admin_cluster::{Error, Failure as _};
use admin_operations::files::{BACKUP_CHANGES, stop};
use admin_operations::present_access::{self, PlannedAccess};
use admin_operations::repair_lock::RepairLock;
use clap::Args;
use files_gateway::repair::{Damage, Progress, RepairRequest, Repairer, Report};
use meta::txn::edit::{Edit, SnapshotPurpose};
use meta::txn::files::{STOPPED_BY_REPAIR, is_backup};
use meta::txn::{counted, last_word, some_of, with_ancestors};
use placement::Image;
use placement::files::Kind;
use placement::layers::{ImageOptions, Snapshot};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use wire::HoldNumber;

pub(super) const OPERATIONS: &[Definition] =
    &[Definition::of::<RepairFileSystem>("fs/repair"), Definition::of::<RepairStore>("s3/repair")];

const PAGE_BYTES: u64 = wire::BLOCK_BYTES as u64;
/// How the snapshot of a repair is named that only ends retentions, and so loses nothing.
const RETENTION_PREFIX: &str = "repair-retention";

/// Rebuilds a damaged file system's names from every page that can be read.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RepairFileSystem {
    /// The file system.
    pub name: String,
    /// Accept the result of earlier repairs: remove their snapshots, and allow data that no file has to be freed.
    #[arg(long)]
    #[serde(default)]
    pub finish: bool,
}

impl Operation for RepairFileSystem {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = VolumeRepair;
    type Reply = RepairedVolume;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        VolumeRepair::plan(cluster, context, Kind::FileSystem, &self.name, self.finish, None)
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, repair: VolumeRepair) -> ApplyResult<Self> {
        repair.apply(cluster, context)
    }
}

/// Rebuilds a damaged store's names from every page that can be read.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RepairStore {
    /// The store [the command's default: the only store].
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "String")]
    pub name: Option<String>,
    /// Accept the result of earlier repairs: remove their snapshots, and allow data that no object has to be freed.
    #[arg(long)]
    #[serde(default)]
    pub finish: bool,
    /// Let the retentions that this or an earlier repair has found lost end in this many days. No known retention is shortened.
    #[arg(skip)]
    pub retain_days: Option<u32>,
    /// Let the retentions that this or an earlier repair has found lost end after this time, like 365d, rounded up to days. No
    /// known retention is shortened.
    #[arg(long, value_name = "TIME", conflicts_with = "finish", value_parser = admin_cluster::units::whole_days)]
    #[serde(skip)]
    pub retain: Option<u32>,
}

impl Operation for RepairStore {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = VolumeRepair;
    type Reply = RepairedVolume;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let name = cluster.store_name(self.name.as_deref())?;
        VolumeRepair::plan(
            cluster,
            context,
            Kind::Store,
            &name,
            self.finish,
            self.retain.or(self.retain_days),
        )
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, repair: VolumeRepair) -> ApplyResult<Self> {
        repair.apply(cluster, context)
    }
}

/// What the repair of a file system or store has brought back.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct RepairedVolume {
    /// Whether the names were rebuilt. If not, all counts are 0.
    repaired: bool,
    /// The name of the snapshot that has the state before.
    snapshot: Option<String>,
    /// The pages of names that are known to be lost.
    lost_pages: u64,
    /// Whether recent changes are lost.
    lost_commits: bool,
    /// Files or objects that have their names.
    named: u64,
    /// Those that were put into `lost+found`.
    nameless: u64,
    /// Those that were closed, because their rights are lost.
    restricted: u64,
    /// Those of which a part cannot be found.
    incomplete: u64,
    /// Those that are known to be gone.
    dropped: u64,
    /// What a person must know or do, a sentence each.
    notes: Vec<String>,
}

/// What is left to do for a volume.
enum Step {
    Rebuild {
        snapshot_prefix: &'static str,
    },
    /// The names are sound, but a repair was cut off before it started the volume again.
    Start,
    /// These snapshots are removed.
    Accept(Vec<Snapshot>),
}

/// The snapshots of the repairs that nobody has accepted yet.
fn snapshots_of_repairs(cluster: &mut Cluster, image: &Image) -> Result<Vec<Snapshot>, Error> {
    let mut snapshots = cluster.snapshots(image.id)?;
    snapshots.retain(is_repair_snapshot);
    Ok(snapshots)
}

fn remove_protected(cluster: &mut Cluster, snapshot: &Snapshot) -> Result<(), Error> {
    let layer = snapshot.lineage.layer;
    cluster.edit::<()>(Edit::Protect { image: snapshot.image, layer, protected: false })?;
    cluster.remove_snapshot(snapshot)?;
    Ok(())
}

fn command(kind: Kind, words: &str, image: &Image) -> String {
    format!("`drystone {} {words} {}`", kind.command(), last_word(strip_volume_prefix(&image.name)))
}

/// Refuses to free data while it may be that of files or objects which a repair has not found.
pub(crate) fn require_accepted(cluster: &mut Cluster, kind: Kind, image: &Image) -> Result<(), Error> {
    let what = format!("free space in {}", display_name(&image.name));
    let why = format!(
        "it is kept after a repair, until {} accepts the result",
        command(kind, "repair --finish", image)
    );
    require(snapshots_of_repairs(cluster, image)?.is_empty(), &what, &why)
}

fn with_bar<T>(context: &dyn Context, verb: &'static str, work: impl FnOnce(&dyn Fn(Progress)) -> T) -> T {
    let bar = context.bar(verb, Some(0));
    let result = work(&|Progress { done, total }| {
        bar.report(ProgressEvent::Length(total * PAGE_BYTES));
        bar.report(ProgressEvent::Position(done * PAGE_BYTES));
    });
    bar.report(ProgressEvent::End);
    result
}

/// The repair of a volume of either kind.
pub struct VolumeRepair {
    kind: Kind,
    image: Image,
    step: Step,
    retain_days: Option<u32>,
    /// The snapshots of repairs when the plan was made, and whether one was half done.
    planned_after: (Vec<Snapshot>, bool),
}

type PlannedRepair = Result<Planned<VolumeRepair, RepairedVolume>, Error>;

impl VolumeRepair {
    fn what(&self) -> String {
        format!("repair {}", display_name(&self.image.name))
    }

    fn command(&self, words: &str) -> String {
        command(self.kind, words, &self.image)
    }

    fn spec(&self, snapshot: &Snapshot) -> String {
        format!("{}@{}", self.image.name, snapshot.name)
    }

    fn with_repairer<T>(
        &self,
        cluster: &Cluster,
        is_cancelled: impl Fn() -> bool + 'static,
        step: impl FnOnce(Repairer) -> Result<T, files_gateway::Error>,
    ) -> Result<T, Error> {
        let rules = if self.kind == Kind::Store {
            &s3_gateway::REPAIR_RULES
        } else {
            &files_gateway::repair::REPAIR_RULES
        };
        let repairer = Repairer::start(&client_config(cluster, self.kind)?, rules, is_cancelled);
        repairer.and_then(step).map_err(|error| {
            if error.is_no_space() { self.pool_is_full() } else { gateway_error(&self.what(), error) }
        })
    }

    fn pool_is_full(&self) -> Error {
        Error::NoRoom { what: self.what(), why: "the pool of its names is full".to_owned() }
    }

    /// The source of a repair that was cut off. The volume's header has its date, which a rename leaves as it is.
    fn unfinished(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Option<Snapshot>, Error> {
        let stop = context.stop()?;
        let token = self.with_repairer(
            cluster,
            move || stop.is_requested(),
            |repairer| repairer.unfinished(&self.image.name),
        )?;
        let Some(date_ms) = token else { return Ok(None) };

        // Of two with the same date the earlier is the source, or equals it.
        let snapshots = cluster.snapshots(self.image.id)?.into_iter();
        let dated = snapshots.filter(|snapshot| !snapshot.hidden && snapshot.created_ms == date_ms);
        let why = "an earlier repair was cut off, and its snapshot is not here: roll back to another, or restore a copy";
        let source = dated
            .min_by_key(|snapshot| snapshot.lineage.layer)
            .ok_or_else(|| Error::refused(self.what(), why))?;
        Ok(Some(source))
    }

    fn plan(
        cluster: &mut Cluster,
        context: &dyn Context,
        kind: Kind,
        name: &str,
        finish: bool,
        retain_days: Option<u32>,
    ) -> PlannedRepair {
        let image = cluster.volume_to_change(kind, name)?;
        let snapshots = snapshots_of_repairs(cluster, &image)?;
        let mut repair = Self {
            kind,
            image,
            step: Step::Rebuild { snapshot_prefix: SNAPSHOT_PREFIX },
            retain_days,
            planned_after: (Vec::new(), false),
        };
        let unfinished = repair.unfinished(cluster, context)?;
        repair.planned_after = (snapshots, unfinished.is_some());

        if finish {
            require(retain_days.is_none(), "accept the repair", "that changes no retention")?;
            let why = format!("it is half done; {} completes it", repair.command("repair"));
            require(unfinished.is_none(), "accept the repair", &why)?;
            return repair.plan_finish(cluster, context);
        }

        let Some(source) = unfinished else { return repair.plan_rebuild(cluster, context) };
        let effect = format!("an earlier repair has not ended; it starts over from snapshot {}", source.name);
        let mut plan = Plan::new(repair.what(), effect);
        plan.extend(["if its pool is or becomes full, it is rolled back to that snapshot instead"]);
        plan.extend(repair.retention_effect());
        Ok(Planned::Confirm(repair, plan))
    }

    fn retention_effect(&self) -> Option<String> {
        let days = counted(self.retain_days? as usize, "day", "days");
        Some(format!("lost retentions end in {days}, or at their last known date if that is later"))
    }

    fn unchanged(&self, text: String) -> PlannedRepair {
        let plan = Plan::new(self.what(), text.clone());
        Ok(Planned::Finished(Outcome::new(RepairedVolume::default(), text), plan))
    }

    /// Whether a disk that is down or behind may have a good copy of the names.
    fn lacks_copies(&self, cluster: &mut Cluster) -> Result<bool, Error> {
        let state = ClusterState::read(cluster)?;
        let pools =
            Vec::from_iter(with_ancestors(&state.view, self.image.clone()).map(|image| image.pools().at(0)));

        let mut pgs = state.pg_records().filter(|(pg, _)| pools.contains(&pg.pool));
        Ok(pgs.any(|(pg, record)| {
            state.missing_copies(pg, record) > 0 || !state.unreachable_sources(record).is_empty()
        }))
    }

    fn damage_in(
        &self,
        cluster: &Cluster,
        context: &dyn Context,
        snapshot: &Snapshot,
    ) -> Result<Damage, Error> {
        let stop = context.stop()?;
        let spec = self.spec(snapshot);
        with_bar(context, "reading", |progress| {
            self.with_repairer(
                cluster,
                move || stop.is_requested(),
                |repairer| repairer.survey(&spec, progress),
            )
        })
    }

    fn survey(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Damage, Error> {
        let snapshot = take_temporary(cluster, self.image.id, "survey")?;
        let spec = self.spec(&snapshot);

        let damage = self.damage_in(cluster, context, &snapshot);
        if let Err(error) = cluster.remove_snapshot(&snapshot) {
            tracing::info!("snapshot {spec} is left to the cluster: {error}");
        }
        damage
    }

    fn problems(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Vec<String>, Error> {
        let check = VolumeCheck::of(self.kind, &self.image.name);
        let checked = check.run(cluster, context)?.ok_or(Error::Interrupted)?;

        // Lost data counts as one problem, but no repair brings it back.
        let has_others = checked.problems.len() > usize::from(checked.damaged_count > 0);
        Ok(if has_others { checked.problems } else { Vec::new() })
    }

    fn plan_rebuild(mut self, cluster: &mut Cluster, context: &dyn Context) -> PlannedRepair {
        let why = "the pool of its names is full, and the new names need room beside the old: add a disk, remove images or snapshots, or delete files or objects";
        require(!cluster.is_full(self.image.pools().at(0))?, &self.what(), why)?;

        let damage = self.survey(cluster, context)?;
        let mut findings = Vec::from_iter(self.retention_effect());
        if damage.is_empty() && findings.is_empty() {
            findings = self.problems(cluster, context)?;
            if findings.is_empty() && self.is_to_start(cluster)? {
                let plan = Plan::with(
                    self.what(),
                    ["its names are sound, and an earlier repair has left it stopped: it is started"],
                );
                return Ok(Planned::Confirm(Self { step: Step::Start, ..self }, plan));
            }
            if findings.is_empty() {
                return self
                    .unchanged(format!("the names of {} need no repair", display_name(&self.image.name)));
            }
        } else if damage.is_empty() {
            self.step = Step::Rebuild { snapshot_prefix: RETENTION_PREFIX };
        }

        require_room(cluster, &self.image, &self.what(), damage.repair_bytes())?;

        if damage.is_header_lost {
            findings.push("its header is lost".to_owned());
        }
        if damage.lost_pages > 0 {
            findings.push(format!(
                "it has lost at least {} of its {} pages of names",
                damage.lost_pages, damage.pages
            ));
        }
        if !damage.tables.is_empty() {
            findings.push(format!("the damage is in {}", some_of(&damage.tables)));
        }

        let users =
            if self.kind == Kind::Store { "requests fail" } else { "mounts wait, and lose their locks" };
        let mut plan = Plan::with(self.what(), findings);
        plan.extend([
            format!("it is stopped meanwhile: {users}"),
            "a protected snapshot keeps it as it is, and no data is freed".to_owned(),
            format!(
                "its names are rebuilt from every page that can be read, into about {}",
                ByteSize(damage.pages * PAGE_BYTES)
            ),
            "whatever has lost its rights is closed to its users".to_owned(),
        ]);
        if !damage.is_empty() && self.lacks_copies(cluster)? {
            plan.warn("its pool lacks copies: first bring back any disk that is down, which may heal the names without loss");
        }
        if is_backup(&cluster.options(self.image.id)?) {
            plan.warn(BACKUP_CHANGES);
        }
        if damage.has_lost_commits {
            let closed = match placement::files::Kind::of(&self.image.name) {
                Some(placement::files::Kind::Store) => "all users are shut out until you let them in again",
                _ => {
                    "the top directory is closed to all but root. Directories that are mounted or exported on their own stay open"
                }
            };
            plan.warn(format!("recent changes are lost, and may have taken rights away: {closed}"));
        }
        Ok(Planned::Confirm(self, plan))
    }

    fn plan_finish(self, cluster: &mut Cluster, context: &dyn Context) -> PlannedRepair {
        let name = display_name(&self.image.name);
        let snapshots = snapshots_of_repairs(cluster, &self.image)?;
        if snapshots.is_empty() {
            return self.unchanged(format!("{name} has no repair to accept"));
        }

        // A repair that was cut off before its first write has left a snapshot, but no mark in the header.
        let is_damaged = match self.survey(cluster, context) {
            // Removing the snapshots may be the only way to make room.
            Err(error) if error.kind() == admin_cluster::Kind::Full => false,
            damage => !damage?.is_empty(),
        };
        let why = format!("the names are still damaged; {} rebuilds them", self.command("repair"));
        require(!is_damaged, "accept the repair", &why)?;

        let removals = snapshots
            .iter()
            .map(|snapshot| format!("snapshot {} is removed; that cannot be undone", snapshot.name));
        let mut plan = Plan::with(format!("accept the repair of {name}"), removals);
        plan.extend([format!(
            "{} can then discard the data that belongs to nothing",
            self.command("check --free")
        )]);

        if self.lacks_copies(cluster)? {
            plan.warn("its pool lacks copies: a disk that is down may still heal the snapshots");
        }
        for snapshot in snapshots.iter().filter(|snapshot| !snapshot.name.starts_with(RETENTION_PREFIX)) {
            match self.damage_in(cluster, context, snapshot) {
                Ok(damage) if damage.is_empty() => plan.warn(format!(
                    "all names in snapshot {} can be read: first copy from it what the repair has lost",
                    snapshot.name
                )),
                Err(Error::Interrupted) => return Err(Error::Interrupted),
                // An unreadable snapshot must stay removable.
                Ok(_) | Err(_) => {}
            }
        }
        Ok(Planned::Confirm(Self { step: Step::Accept(snapshots), ..self }, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context) -> Result<Outcome<RepairedVolume>, Error> {
        let _lock = RepairLock::acquire(cluster, &self.image)?;

        // Much may have happened while the plan waited for its answer, such as another repair.
        let is_renamed = cluster.volume(self.kind, &self.image.name)?.id != self.image.id;
        let snapshots = snapshots_of_repairs(cluster, &self.image)?;
        if is_renamed || self.planned_after != (snapshots, self.unfinished(cluster, context)?.is_some()) {
            return Err(Error::Changed { what: display_name(&self.image.name) });
        }

        match &self.step {
            Step::Rebuild { snapshot_prefix } => self.rebuild(cluster, context, snapshot_prefix),
            Step::Accept(snapshots) => self.accept(cluster, snapshots),
            Step::Start => {
                self.start(cluster)?;
                Ok(Outcome::new(
                    RepairedVolume::default(),
                    format!("{} started", display_name(&self.image.name)),
                ))
            }
        }
    }

    fn accept(
        &self,
        cluster: &mut Cluster,
        snapshots: &[Snapshot],
    ) -> Result<Outcome<RepairedVolume>, Error> {
        for snapshot in snapshots {
            remove_protected(cluster, snapshot)?;
        }
        let text = format!(
            "the repair is accepted; {} frees the data that belongs to nothing",
            self.command("check --free")
        );
        Ok(Outcome::new(RepairedVolume::default(), text))
    }

    /// Whether an earlier repair has stopped the volume, and nobody has started it since.
    fn is_to_start(&self, cluster: &mut Cluster) -> Result<bool, Error> {
        let options = cluster.options(self.image.id)?;
        Ok(options.fs.stopped && options.labels.contains_key(STOPPED_BY_REPAIR))
    }

    /// Tells a later repair that the volume was running. One with no room for a label must still be repairable.
    fn remember_running(&self, cluster: &mut Cluster, context: &dyn Context) {
        let set = vec![(STOPPED_BY_REPAIR.to_owned(), "true".to_owned())];
        let label = Edit::Label { image: self.image.id, set, remove: Vec::new() };
        if let Err(error) = cluster.edit::<ImageOptions>(label) {
            context.note(&format!("note: if this repair is cut off, the next leaves it stopped: {error}"));
        }
    }

    fn start(&self, cluster: &mut Cluster) -> Result<(), Error> {
        present_access::start(cluster, &self.image, PlannedAccess::Present)
    }

    /// Stops and fences the volume, and then finds or takes the source. `hold` becomes the number of the fence.
    fn prepare(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        snapshot_prefix: &str,
        hold: &mut HoldNumber,
    ) -> Result<Snapshot, Error> {
        stop(cluster, &self.image)?;
        let interrupt = context.stop()?;
        *hold = self.with_repairer(
            cluster,
            move || interrupt.is_requested(),
            |repairer| repairer.fence(&self.image.name),
        )?;

        if let Some(source) = self.unfinished(cluster, context)? {
            return Ok(source);
        }

        // The date identifies the source, and the cluster's may be the same in two readings.
        let taken = cluster.snapshots(self.image.id)?;
        let mut date_ms = cluster.clock()?.date_ms;
        while taken.iter().any(|other| other.created_ms == date_ms) {
            date_ms += 1;
        }

        let name = dated_name(snapshot_prefix, date_ms, taken.iter().map(|other| &other.name));
        take_snapshot_for(cluster, self.image.id, name, date_ms, SnapshotPurpose::Repair)
    }

    fn superseded(&self) -> Error {
        Error::refused(self.what(), "another repair or a leader has held it since it was stopped")
    }

    fn note_failure(&self, cluster: &mut Cluster, context: &dyn Context) {
        let is_started = cluster.options(self.image.id).is_ok_and(|options| !options.fs.stopped);
        let state = if is_started { "another command has started it" } else { "it stays stopped" };
        context.note(&format!(
            "{state}, and nothing more is lost: unless another repair is running, run {} again",
            self.command("repair")
        ));
    }

    /// Gives back the space that a repair has taken, and lets the volume serve as before, so that its users can delete.
    fn undo(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        source: &Snapshot,
        fence: HoldNumber,
        should_start: bool,
    ) -> Result<(), Error> {
        // The rollback must lose no leader's changes. None can open a marked volume, and the hold after the fence is this repair's.
        let is_marked = self.unfinished(cluster, context)?.as_ref() == Some(source);
        let is_stopped = cluster.options(self.image.id)?.fs.stopped;
        let was_only_holder = is_stopped && hold_number(cluster, self.image.id)?.0 <= fence.0 + 1;
        if !is_marked && !was_only_holder {
            return Err(self.superseded());
        }

        cluster.edit::<()>(Edit::RollBack {
            image: self.image.id,
            layer: source.lineage.layer,
            force: is_marked,
        })?;
        cluster.settle(cluster.committed())?;
        if is_repair_snapshot(source) {
            remove_protected(cluster, source)?;
        }

        if should_start { self.start(cluster) } else { Ok(()) }
    }

    /// Writes the new names, unless their pool becomes full.
    fn write_names(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        source: &Snapshot,
        fence: HoldNumber,
        request: RepairRequest,
    ) -> Result<Report, Error> {
        let stop = context.stop()?;
        let watch = PoolWatch::start(cluster, self.image.pools().at(0))?;
        let was_full = watch.probe();

        let report = with_bar(context, "repairing", |progress| {
            let repair = |repairer: Repairer| {
                repairer.repair(&self.spec(source), &self.image.name, fence, request, progress)
            };
            self.with_repairer(cluster, move || stop.is_requested() || was_full(), repair)
        });
        match report {
            Err(Error::Interrupted) if watch.probe()() => Err(self.pool_is_full()),
            report => report?.ok_or_else(|| self.superseded()),
        }
    }

    fn rebuild(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        snapshot_prefix: &str,
    ) -> Result<Outcome<RepairedVolume>, Error> {
        context.stop()?.check()?;

        let mut fence = hold_number(cluster, self.image.id)?;
        let was_running = !cluster.options(self.image.id)?.fs.stopped;
        let should_start = was_running || self.is_to_start(cluster)?;
        let date_ms = cluster.clock()?.date_ms;
        if was_running {
            self.remember_running(cluster, context);
        }
        let prepared = self.prepare(cluster, context, snapshot_prefix, &mut fence);

        // A later holder may be another repair, which would fail if this one took the hold or started the volume.
        if hold_number(cluster, self.image.id)? > fence {
            self.note_failure(cluster, context);
            return Err(prepared.err().unwrap_or_else(|| self.superseded()));
        }
        if prepared.is_err() && was_running {
            self.start(cluster)?;
        }
        let source = prepared?;
        let request = RepairRequest { token: source.created_ms, date_ms, retain_days: self.retain_days };

        let mut report =
            self.write_names(cluster, context, &source, fence, request).inspect_err(|error| {
                // After other failures it is better to run it again, which mounts outlast. A rollback ends them.
                let lacks_space = matches!(error, Error::NoRoom { .. });
                match lacks_space.then(|| self.undo(cluster, context, &source, fence, should_start)) {
                    Some(Ok(())) => context.note("the repair is undone: make room, and run it again"),
                    Some(Err(why)) => context.note(&format!("the repair could not be undone: {why}")),
                    None => self.note_failure(cluster, context),
                }
            })?;

        // The report cannot be had again, so nothing that follows may fail the command.
        if report.has_loss_marks
            && let Err(error) = mark_losses(cluster, self.image.id)
        {
            report.notes.push(format!(
                "the cluster could not record that it has lost data, so its status may not warn of that: {error}"
            ));
        }
        if !should_start || self.start(cluster).is_err() {
            report.notes.push(format!("it is stopped; {} serves it again", start_command(&self.image.name)));
        }
        report.notes.push(format!(
            "{} lists what has lost data, and updates the cluster's status",
            self.command("check")
        ));
        report.notes.push(format!(
            "snapshot {} and the data that belongs to nothing are kept until you run {}",
            source.name,
            self.command("repair --finish")
        ));
        Ok(self.outcome(report, source))
    }

    fn outcome(&self, report: Report, source: Snapshot) -> Outcome<RepairedVolume> {
        let Report { damage, named, nameless, restricted, incomplete, dropped, notes, .. } = report;
        let (one, many) = if self.kind == Kind::Store { ("object", "objects") } else { ("file", "files") };
        let text = format!(
            "{} repaired: {} with a name, {nameless} without, {restricted} restricted, {incomplete} incomplete, {dropped} gone",
            display_name(&self.image.name),
            counted(named as usize, one, many)
        );

        let reply = RepairedVolume {
            repaired: true,
            snapshot: Some(source.name),
            lost_pages: damage.lost_pages,
            lost_commits: damage.has_lost_commits,
            named,
            nameless,
            restricted,
            incomplete,
            dropped,
            notes: notes.clone(),
        };
        Outcome { reply, text, notes }
    }
}
