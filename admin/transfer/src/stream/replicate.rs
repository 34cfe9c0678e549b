//! One run of `image send`. It relies on no state of its own: each step follows from the snapshots of both sides, so a run
//! continues from wherever the last one stopped.
//!
//! A run finishes a transfer that was cut off, takes a snapshot, and sends it against the newest one that both sides have.
//! It prunes before and after, so a lower number to keep also helps a target that is full.
//!
//! A run has its backup verified, and sends again what the target has lost. Invariant: nothing is pruned on the target unless its
//! newest backup has just passed that check, which is `super::prune`.

mod job;
mod kinship;
mod surplus;

pub use job::{SendJob, SendReport, Transfer};

use super::exposure::{LossExposure, read_losses};
use super::format::SnapshotRef;
use super::identity;
use super::lease::SendLease;
use super::prune::VerifyMode;
use super::receiver::{Backup, Hello, Request, TargetState, VERSION};
use super::remote::RemoteReceiver;
use super::send::{OutgoingStream, unique_identity};
use admin_cluster::cluster::Cluster;
use admin_cluster::data::source::ExportSource;
use admin_cluster::data::transfer::{LostRange, OnLost, TransferOptions};
use admin_cluster::error::StreamError;
use admin_cluster::own_snapshots::take_snapshot_for;
use admin_cluster::units::ByteSize;
use admin_cluster::words::dated_name;
use admin_cluster::{Error, Kind, quotas};
use client::OpenMode;
use kinship::InheritedBase;
use meta::txn::AdminError;
use meta::txn::edit::SnapshotPurpose;
use placement::Image;
use placement::layers::{ImageOptions, Snapshot, Stage};
use reactor::invariant::holds;
use std::collections::{BTreeMap, BTreeSet};
use wire::ClusterId;

/// How the names of the snapshots that runs take begin.
pub(super) const SNAPSHOT_PREFIX: &str = "send";
/// By how much the clocks of the two clusters may differ before a snapshot's time is not trusted, in milliseconds.
const CLOCK_SKEW_MAX_MS: u64 = 15 * 60_000;

/// The identity by which an image's copies know it, as `CopyOf::source`. It outlasts renames and moves.
pub fn source_identity(cluster: ClusterId, image: &Image, options: &ImageOptions) -> String {
    format!("{cluster}:{}:{}", options.original_id.unwrap_or(image.id), image.created_ms)
}

/// Brings the target up to date.
pub fn replicate(
    cluster: &mut Cluster,
    job: &SendJob,
    pace: TransferOptions<'_>,
) -> Result<SendReport, Error> {
    let (image, named) = cluster.resolve(&job.spec)?;
    if job.backup_job.is_some() && named.is_none() {
        return Err(Error::refused(
            format!("back up image {}", image.name),
            "a job has to name its snapshot",
        ));
    }

    let target = job.name.as_ref().unwrap_or(&image.name).clone();
    let is_recorded = !job.dry_run && job.backup_job.is_none();
    let mut lease = is_recorded.then(|| SendLease::new(image.id, &job.route, &target));
    let mut report =
        SendReport { image: image.name.clone(), target, dry_run: job.dry_run, ..SendReport::default() };

    cluster.ignores_limits = ignores_limits(job) && !cluster.rights()?.role.is_tenant();
    // The loop ends, because each restart has removed the one snapshot that could be resumed.
    let result = loop {
        match run_session(cluster, job, &image, named.as_ref(), lease.as_mut(), pace, &mut report) {
            Ok(SessionOutcome::Restart) => {}
            ended => break ended,
        }
    };
    cluster.ignores_limits = false;

    if let Some(lease) = lease {
        lease.finish(cluster, result.as_ref().err());
    }
    result?;
    Ok(report)
}

fn ignores_limits(job: &SendJob) -> bool {
    job.ignore_limits || job.backup_job.is_some()
}

/// Starts a receiver and works with it. `named` is the snapshot that the user wants sent instead of a new one.
fn run_session(
    cluster: &mut Cluster,
    job: &SendJob,
    image: &Image,
    named: Option<&Snapshot>,
    lease: Option<&mut SendLease>,
    pace: TransferOptions<'_>,
    report: &mut SendReport,
) -> Result<SessionOutcome, Error> {
    if named.is_none() && cluster.is_restricted()? {
        // Check that the key may read the image before a snapshot is taken for it.
        let open = cluster.open_exactly(image, OpenMode::ReadOnly)?;
        cluster.close(open);
    }

    let mut remote = RemoteReceiver::start(&cluster.contact, job, pace.stop)?;
    let result = SendSession::begin(cluster, &mut remote, job, image.clone(), named, pace, report)
        .and_then(|session| session.run(lease, named));
    result.map_err(|error| remote.fail(error))
}

/// Whether a restore sends an image that has served since its last backup, as after a failover. A clone is a backup under repair.
fn is_in_use(cluster: &mut Cluster, image: &Image, named: Option<&Snapshot>) -> Result<bool, Error> {
    let options = cluster.options(image.id)?;
    let is_clone = options.fs.unlisted;
    Ok(named.is_none() && !is_clone && !admin_cluster::copies::is_unused_copy(cluster, &options)?)
}

/// How a session with a receiver has ended.
enum SessionOutcome {
    Done,
    /// A stream was given up halfway, which ends its receiver. The run continues with another.
    Restart,
}

/// A stream to be sent.
struct PlannedStream {
    snapshot: Snapshot,
    base: Option<Snapshot>,
    from: u64,
}

struct SendSession<'a> {
    cluster: &'a mut Cluster,
    remote: &'a mut RemoteReceiver,
    job: &'a SendJob,
    pace: TransferOptions<'a>,
    image: Image,
    cluster_id: ClusterId,
    /// The identity of the target image, which is stored as `Snapshot::sent_to`.
    target: String,
    /// The identity of the target's cluster.
    target_cluster: String,
    /// The identities that the target image had under former names.
    former_targets: BTreeSet<String>,
    /// The ancestor's snapshot that the target has, if it has none of the image's own.
    inherited_base: Option<InheritedBase>,
    /// The identity and the name under which a restore sends a snapshot that the target has already.
    alias: Option<SnapshotRef>,
    /// The source's snapshots, by identity.
    source_snapshots: BTreeMap<String, Snapshot>,
    target_state: TargetState,
    /// The time in the source's cluster when the target reported its own.
    now_ms: u64,
    report: &'a mut SendReport,
}

impl<'a> SendSession<'a> {
    fn begin(
        cluster: &'a mut Cluster,
        remote: &'a mut RemoteReceiver,
        job: &'a SendJob,
        image: Image,
        named: Option<&Snapshot>,
        pace: TransferOptions<'a>,
        report: &'a mut SendReport,
    ) -> Result<Self, Error> {
        let cluster_id = cluster.id()?;
        let name = report.target.clone();
        let losses = read_losses(cluster)?;
        let exposure = LossExposure::new(&losses, image.id, image.pools(), &cluster.ancestors(image.id)?);

        let target_cluster: String = remote.call(&Hello {
            version: VERSION,
            name: name.clone(),
            source: match &job.upstream {
                Some(upstream) => upstream.identity.clone(),
                None => source_identity(cluster_id, &image, &cluster.options(image.id)?),
            },
            pool: job.pool.clone(),
            names_pool: job.names_pool.clone(),
            source_pool: cluster.pool_of(&image)?.name,
            losses: losses.count,
            timeout_s: job.timeout.as_secs(),
            depth: pace.depth,
            exposure: Some(exposure),
            sender: Some(format!("{cluster_id}:{}", image.name)),
            restore: job.restore,
            is_present: !job.restore || is_in_use(cluster, &image, named)?,
            is_intermediate: job.is_intermediate,
            ignore_limits: ignores_limits(job),
            upstream: job.upstream.clone().map(Box::new),
        })?;
        if target_cluster == cluster_id.to_string() && name == image.name {
            let why = "the target is this very image: name another cluster, or another image with --as";
            return Err(Error::refused(format!("send image {name}"), why));
        }

        Ok(Self {
            cluster,
            remote,
            job,
            pace,
            image,
            cluster_id,
            target: format!("{target_cluster}:{name}"),
            target_cluster,
            former_targets: BTreeSet::new(),
            inherited_base: None,
            alias: None,
            source_snapshots: BTreeMap::new(),
            target_state: TargetState::default(),
            now_ms: 0,
            report,
        })
    }

    fn run(
        mut self,
        mut lease: Option<&mut SendLease>,
        named: Option<&Snapshot>,
    ) -> Result<SessionOutcome, Error> {
        if let Some(lease) = &mut lease {
            lease.acquire(self.cluster, &self.target)?;
        }

        self.refresh()?;
        self.follow_rename()?;
        self.find_inherited_base()?;
        let is_filling =
            self.target_state.unfinished.as_ref().is_some_and(|record| record.stage == Stage::Filling);
        let creates_image = self.target_state.identity.is_none() || is_filling;
        self.check_target()?;
        if self.target_state.is_unfinished_stale {
            self.abort_unfinished()?;
        }

        let resumable = self.resumable_stream(named);
        self.prune_source(resumable.as_ref())?;
        self.prune_target_if_intact(resumable.as_ref())?;

        if let Some(planned) = resumable {
            match self.transfer(&planned) {
                Err(error) if named.is_none() && self.is_obstacle(&planned, &error)? => {
                    self.cluster.remove_snapshot(&planned.snapshot)?;
                    self.warn(format!(
                        "snapshot {} of an earlier run was given up: {error}",
                        planned.snapshot.name
                    ));
                    return Ok(SessionOutcome::Restart);
                }
                sent => sent?,
            }
        }

        let snapshot = match named {
            Some(snapshot) => snapshot.clone(),
            None => self.take_snapshot()?,
        };
        let has_arrived = self.common().any(|common| common.key() == snapshot.key());
        let has_just_arrived = has_arrived && !self.report.transfers.is_empty();
        if has_arrived && (!self.job.restore || has_just_arrived) {
            if !self.job.is_intermediate {
                self.abort_unfinished()?;
            }
            self.check_restored(&snapshot)?;
        } else {
            if self.job.restore && (has_arrived || self.target_has_name(&snapshot.name)) {
                self.alias = Some(self.new_alias()?);
            }

            let base = self.base_for(&snapshot);
            let planned = PlannedStream { snapshot: snapshot.clone(), base, from: 0 };
            let sent = self.transfer(&planned).map_err(|error| self.explain_refusal(&planned, error));
            // A failed cleanup is only logged: the caller needs the refusal, and the next run prunes the snapshot.
            if named.is_none()
                && self.remote.has_refused()
                && let Err(error) = self.cluster.remove_snapshot(&snapshot)
            {
                tracing::warn!("snapshot {}@{} may be left: {error}", self.image.name, snapshot.name);
            }
            sent?;
        }

        // The cleanup is left to a run that has taken over during the transfer.
        if let Some(lease) = lease {
            lease.check(self.cluster)?;
        }
        self.finish(&snapshot)?;

        if self.job.restore && creates_image && !self.job.dry_run {
            let warnings: Vec<String> = self.remote.call(&Request::ApplySettings)?;
            self.report.warnings.extend(warnings);
        }
        Ok(SessionOutcome::Done)
    }

    /// The snapshot that a new stream builds on. A restore of one that the target has needs no data.
    fn base_for(&self, snapshot: &Snapshot) -> Option<Snapshot> {
        let bases = self.bases();
        let itself = bases.iter().find(|base| base.key() == snapshot.key());
        itself.copied().or_else(|| self.predecessor_of(snapshot)).or(bases.first().copied()).cloned()
    }

    /// The snapshot that the source has taken last before this one, among those that a standby has and can trust. A standby also gets
    /// users' snapshots, and one that arrives late would be a poor base.
    fn predecessor_of(&self, snapshot: &Snapshot) -> Option<&Snapshot> {
        if self.job.upstream.is_none() || self.target_state.needs_all {
            return None;
        }

        let trusted = self.target_state.snapshots.iter().filter(|backup| !backup.predates_loss);
        let common = trusted.filter_map(|backup| self.source_snapshots.get(&backup.snapshot.id));
        common
            .filter(|base| base.lineage.layer < snapshot.lineage.layer)
            .max_by_key(|base| base.lineage.layer)
    }

    fn new_alias(&mut self) -> Result<SnapshotRef, Error> {
        let taken = self.target_state.snapshots.iter().map(|backup| &backup.snapshot.name);
        let name = dated_name("restored", self.now_ms, taken);
        Ok(SnapshotRef { id: unique_identity(self.cluster, &self.image)?, name })
    }

    /// Opens a snapshot for a stream.
    fn open(&mut self, snapshot: &Snapshot, base: Option<&Snapshot>) -> Result<ExportSource, Error> {
        if self.job.backup_job.is_some() {
            return ExportSource::of_kept_snapshot(self.cluster, &self.image, snapshot);
        }
        ExportSource::of_snapshot(self.cluster, &self.image, snapshot, base)
    }

    /// Whether a new snapshot may succeed where the resumed one has failed with this error.
    fn is_obstacle(&mut self, resumed: &PlannedStream, error: &Error) -> Result<bool, Error> {
        if !matches!(error, Error::Stream(StreamError::Target { kind: Kind::Full, .. })) {
            // The image may have been repaired since.
            return Ok(error.is_lost_block());
        }

        // Unless data was discarded since, a new snapshot does not fit either, and what has arrived is worth keeping.
        let base = resumed.base.as_ref();
        let snapshot = self.open(&resumed.snapshot, base)?;
        let snapshot_bytes = self.data_bytes(snapshot, base)?;
        let head = ExportSource::unguarded(self.cluster, &self.image)?;
        Ok(self.data_bytes(head, base)? < snapshot_bytes)
    }

    /// The most data that a whole stream of `source` would hold.
    fn data_bytes(&mut self, source: ExportSource, base: Option<&Snapshot>) -> Result<u64, Error> {
        let estimate = OutgoingStream::find(self.cluster, &source, base, 0, self.pace.stop)
            .and_then(|stream| stream.estimate(self.cluster, self.pace.stop));
        Ok(source.finish(self.cluster, estimate)?.data_bytes)
    }

    fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if !self.report.warnings.contains(&warning) {
            self.report.warnings.push(warning);
        }
    }

    /// Refuses a target that cannot take the backup, and warns of what is unusual about it.
    fn check_target(&mut self) -> Result<(), Error> {
        let base = self.bases().first().map(|base| self.reference(base));
        if self.target_state.is_foreign && base.is_none() && !(self.job.restore && self.is_related()?) {
            return Err(StreamError::Unrelated(self.report.target.clone()).into());
        }

        if self.target_state.is_foreign && !self.job.restore {
            self.warn(
                "the target's earlier snapshots were not sent from this image, so no run will prune them",
            );
        }
        if let Some(backup) = &self.target_state.before_loss {
            self.warn(format!(
                "the source has given data up since the last run: everything is sent again, and may be wrong. Backup {backup} \
                 stays, protected, until you unprotect it on the target"
            ));
        } else if self.target_state.needs_all {
            self.warn(
                "one of the clusters has given data up since the last run: everything is sent again, and earlier \
                 backups may be wrong",
            );
        }

        // A job's dry run only measures the stream, and its standby takes any.
        if self.job.dry_run && self.job.upstream.is_none() {
            self.remote.call::<()>(&Request::Check { base })?;
        }
        Ok(())
    }

    fn abort_unfinished(&mut self) -> Result<(), Error> {
        if self.target_state.unfinished.take().is_some() && !self.job.dry_run {
            self.remote.call::<()>(&Request::Abort)?;
        }
        Ok(())
    }

    /// Makes sure that the backup of this snapshot is whole, and prunes behind it.
    fn finish(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let backup = self.alias.clone().unwrap_or_else(|| self.reference(snapshot));
        // A repair would make an older backup the newest, and would pass for the full stream that `needs_all` asks for.
        let is_newest = self.newest().is_some_and(|newest| newest.id == backup.id);
        let going = if is_newest { self.surplus(None)? } else { Vec::new() };

        let mode = if self.job.verify { VerifyMode::Full } else { VerifyMode::Partial };
        let mut lost = self.verify(&backup, &going, mode)?;
        if is_newest && !lost.is_empty() {
            self.repair(snapshot, lost)?;
            lost = self.verify(&backup, &going, VerifyMode::Partial)?;
        }
        if !lost.is_empty() {
            return Err(StreamError::Damaged(backup.name).into());
        }

        if self.target_state.is_damaged && !self.job.dry_run {
            self.report.is_incomplete = true;
            self.warn("the newest backup lacks data or names that its source has lost: the last backup from before the loss, if there is one, is not pruned");
        }

        self.prune_source(None)?;
        if is_newest { self.prune_target(going) } else { self.prune_target_if_intact(None) }
    }

    /// The last backup of this source, which no rule prunes, if it can be trusted.
    fn newest(&self) -> Option<SnapshotRef> {
        if self.target_state.needs_all {
            return None;
        }
        let is_ours =
            |backup: &&Backup| backup.is_prunable || self.source_snapshots.contains_key(&backup.snapshot.id);
        self.target_state.snapshots.iter().rfind(is_ours).map(|backup| backup.snapshot.clone())
    }

    /// Asks the target for the lost ranges of `backup`, before the backups in `going` are pruned.
    fn verify(
        &mut self,
        backup: &SnapshotRef,
        going: &[SnapshotRef],
        mode: VerifyMode,
    ) -> Result<Vec<LostRange>, Error> {
        holds(going.iter().all(|snapshot| snapshot.id != backup.id));

        if self.job.dry_run {
            return Ok(Vec::new());
        }

        let going = going.iter().map(|snapshot| snapshot.id.clone()).collect();
        self.remote.call(&Request::Verify { id: backup.id.clone(), going, all: mode == VerifyMode::Full })
    }

    /// Has the target replace its copy of a snapshot by one in which these ranges are written again.
    fn repair(&mut self, snapshot: &Snapshot, lost: Vec<LostRange>) -> Result<(), Error> {
        let source = self.open(snapshot, None)?;
        let sent = OutgoingStream::repair(self.cluster, &source, &lost).and_then(|mut stream| {
            if let Some(alias) = &self.alias {
                stream.header.base = Some(alias.clone());
                stream.header.snapshot = alias.clone();
            }
            self.send(&stream, snapshot)
        });
        source.finish(self.cluster, sent)?;

        self.warn(format!(
            "the target had lost {} of backup {}, which were sent again. Earlier backups may still lack them: see \
             `drystone status` there",
            ByteSize(lost.iter().map(|range| range.length).fold(0, u64::saturating_add)),
            snapshot.name
        ));
        self.report.repaired = lost;
        self.refresh()
    }

    /// Reads the snapshots and the clocks of both sides again.
    fn refresh(&mut self) -> Result<(), Error> {
        self.target_state = self.remote.call(&Request::Inspect)?;
        if self.job.upstream.is_some() {
            // A standby's identity says whose copy it is.
            self.target_state.is_foreign = false;
            self.target_state.needs_all |= self.job.resends_all && self.report.transfers.is_empty();
        }
        self.now_ms = self.cluster.clock()?.date_ms;

        let visible = self.cluster.snapshots(self.image.id)?.into_iter().filter(|snapshot| !snapshot.hidden);
        self.source_snapshots =
            visible.map(|snapshot| (identity(self.cluster_id, &snapshot), snapshot)).collect();
        Ok(())
    }

    fn reference(&self, snapshot: &Snapshot) -> SnapshotRef {
        SnapshotRef { id: identity(self.cluster_id, snapshot), name: snapshot.name.clone() }
    }

    /// The source's snapshots that the target has too, the last to arrive first.
    fn common(&self) -> impl Iterator<Item = &Snapshot> {
        self.target_state
            .snapshots
            .iter()
            .rev()
            .filter_map(|backup| self.source_snapshots.get(&backup.snapshot.id))
    }

    /// The snapshots that an incremental stream may build on, the best first. After a loss of data there are none.
    fn bases(&self) -> Vec<&Snapshot> {
        if self.target_state.needs_all {
            return Vec::new();
        }
        self.common().chain(self.inherited_base.iter().map(|inherited| &inherited.snapshot)).collect()
    }

    /// Whether a run has taken this snapshot for this target.
    fn is_own(&self, snapshot: &Snapshot) -> bool {
        let Some(target) = &snapshot.sent_to else { return false };
        // A former name may also have been that of another copy, which has been renamed since.
        *target == self.target || (self.former_targets.contains(target) && self.target_has(snapshot))
    }

    fn target_has(&self, snapshot: &Snapshot) -> bool {
        let id = identity(self.cluster_id, snapshot);
        self.target_state.snapshots.iter().any(|backup| backup.snapshot.id == id)
    }

    fn target_has_name(&self, name: &str) -> bool {
        self.target_state.snapshots.iter().any(|backup| backup.snapshot.name == name)
    }

    /// The rest of an interrupted transfer, if it can still be sent.
    fn resumable_stream(&self, named: Option<&Snapshot>) -> Option<PlannedStream> {
        let record = self.target_state.unfinished.as_ref()?;
        let (base_id, snapshot_id) = record.stream.split_once("..")?;
        // A repair is not resumed: the target may have lost other ranges by now.
        let is_repair = base_id == snapshot_id;
        if record.reached_bytes == 0 || is_repair {
            return None;
        }

        let snapshot = self.source_snapshots.get(snapshot_id)?;
        let is_wanted = match named {
            Some(named) => named.key() == snapshot.key(),
            None => self.is_own(snapshot) && !self.target_has_name(&snapshot.name),
        };
        if !is_wanted {
            return None;
        }

        let base = if base_id.is_empty() {
            None
        } else {
            let base = self.bases().into_iter().find(|base| identity(self.cluster_id, base) == base_id)?;
            Some(base.clone())
        };
        Some(PlannedStream { snapshot: snapshot.clone(), base, from: record.reached_bytes })
    }

    /// Takes the snapshot to send. A dry run gets a placeholder that stands for the image itself.
    fn take_snapshot(&mut self) -> Result<Snapshot, Error> {
        let undated = self.now_ms.abs_diff(self.target_state.now_ms) > CLOCK_SKEW_MAX_MS;
        if undated {
            let source_time = meta::date::date(self.now_ms);
            let target_time = meta::date::date(self.target_state.now_ms);
            self.report.warnings.push(format!(
                "the source's time is {source_time} and the target's {target_time}: this backup counts for no period"
            ));
        }

        // Only a key that is not a tenant's sees the owners.
        let pool = self.cluster.pool_of(&self.image)?;
        let exempt = !quotas::owners_by_name(self.cluster, &pool.name, &self.image.name)?.is_empty();

        let image = self.image.id;
        let now_ms = self.now_ms;
        let mut taken: BTreeSet<String> =
            self.source_snapshots.values().map(|snapshot| snapshot.name.clone()).collect();
        taken.extend(self.target_state.snapshots.iter().map(|backup| backup.snapshot.name.clone()));

        loop {
            let name = dated_name(SNAPSHOT_PREFIX, now_ms, &taken);
            if self.job.dry_run {
                let lineage = placement::layers::Lineage { layer: wire::Layer::MAX, gaps: Vec::new() };
                return Ok(Snapshot {
                    image,
                    lineage,
                    name,
                    created_ms: now_ms,
                    sent_to: Some(self.target.clone()),
                    undated,
                    ..Snapshot::default()
                });
            }

            let purpose = SnapshotPurpose::Send { target: self.target.clone(), undated, exempt };
            match take_snapshot_for(self.cluster, image, name.clone(), now_ms, purpose) {
                // A run for another target has begun in the same second.
                Err(Error::Plan(AdminError::Exists { .. })) => taken.insert(name),
                result => return result,
            };
        }
    }

    /// Whether a snapshot's time cannot be trusted. One that a user took may have been dated by another host's clock.
    fn is_undated(&self, snapshot: &Snapshot) -> bool {
        snapshot.undated
            || snapshot.created_ms > self.now_ms.min(self.target_state.now_ms) + CLOCK_SKEW_MAX_MS
    }

    /// Sends the stream of `snapshot`, and returns the bytes of data in it.
    fn send(&mut self, stream: &OutgoingStream<'_>, snapshot: &Snapshot) -> Result<u64, Error> {
        if self.job.dry_run {
            return Ok(stream.estimate(self.cluster, self.pace.stop)?.data_bytes);
        }

        // A repair has to bring all that it is asked for.
        let may_skip = stream.header.file_system && !stream.header.is_repair();
        let mut on_lost = if may_skip { OnLost::Skip(Vec::new()) } else { OnLost::Fail };

        let request = Request::Receive { undated: self.is_undated(snapshot) };
        let (moved, kept_as) = self.remote.call_with_stream(&request, |channel| {
            stream.write(self.cluster, channel, &mut on_lost, self.pace)
        })?;

        let lost = on_lost.into_ranges();
        let lost_bytes: u64 = lost.iter().map(|range| range.length).sum();
        if lost_bytes > 0
            && let Some((kind, name)) = meta::txn::files::split_volume_name(&self.image.name)
        {
            self.report.is_incomplete = true;

            let check = format!("drystone {} check {}", kind.command(), meta::txn::last_word(name));
            self.warn(format!("{} cannot be read, and reading them fails in this backup too: `{check}` lists what is damaged", ByteSize(lost_bytes)));
        }

        if let Some(name) = kept_as {
            if !self.job.restore {
                self.warn(format!(
                    "the last backup had been removed from the target: what the image held there is kept as snapshot {name}"
                ));
            }
            self.report.kept_as = Some(name);
        }
        Ok(moved.data_bytes)
    }

    fn transfer(&mut self, planned: &PlannedStream) -> Result<(), Error> {
        let snapshot = &planned.snapshot;
        let base = planned.base.as_ref();
        let inherited = self.inherited_base.clone().filter(|inherited| base == Some(&inherited.snapshot));
        let is_placeholder =
            self.job.dry_run && !self.source_snapshots.contains_key(&identity(self.cluster_id, snapshot));
        let source = if is_placeholder {
            ExportSource::unguarded(self.cluster, &self.image)?
        } else {
            self.open(snapshot, base)?
        };

        let sent = OutgoingStream::find(self.cluster, &source, base, planned.from, self.pace.stop)
            .map(|stream| stream.retrying(&self.target_state.skipped))
            .and_then(|mut stream| {
                stream.header.parent = inherited.as_ref().and_then(|inherited| inherited.parent_copy.clone());
                if let Some(alias) = &self.alias {
                    stream.header.snapshot = alias.clone();
                }
                self.send(&stream, snapshot)
            });
        let data_bytes = source.finish(self.cluster, sent)?;

        self.report.transfers.push(Transfer {
            image: self.image.name.clone(),
            snapshot: snapshot.name.clone(),
            base: inherited.map(|inherited| inherited.spec).or(base.map(|base| base.name.clone())),
            resumed_bytes: planned.from,
            data_bytes,
        });

        if self.job.dry_run {
            self.simulate_arrival(snapshot);
            return Ok(());
        }
        self.refresh()
    }

    /// Lets the rest of a dry run proceed as if the snapshot had arrived.
    fn simulate_arrival(&mut self, snapshot: &Snapshot) {
        let reference = self.reference(snapshot);
        let time_ms = if self.is_undated(snapshot) { None } else { Some(snapshot.created_ms) };

        self.target_state.needs_all = false;
        self.source_snapshots.insert(reference.id.clone(), snapshot.clone());
        self.target_state.snapshots.push(Backup {
            snapshot: reference,
            time_ms,
            is_prunable: true,
            predates_loss: false,
        });
    }
}
