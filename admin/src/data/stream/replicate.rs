//! One run of `image send`. It relies on no state of its own: each step follows from the snapshots of both sides, so a run
//! continues from wherever the last one stopped.
//!
//! A run finishes a transfer that was cut off, takes a snapshot, and sends it against the newest one that both sides have.
//! It prunes before and after, so a lower number to keep also helps a target that is full.
//!
//! Backups share blocks, so a new one inherits what the target has lost. A run therefore has its backup verified, and sends
//! such blocks again. Invariant: nothing is pruned on the target unless its newest backup has just passed that check.

use super::format::SnapshotRef;
use super::identity;
use super::lease::SendLease;
use super::receiver::{Backup, Hello, NAMES_POOL_VERSION, Request, TargetState, VERSION, VerifyMode};
use super::remote::{RemoteReceiver, Route};
use super::retention::RetentionPolicy;
use super::send::OutgoingStream;
use super::source::{ExportSource, take_snapshot_for};
use crate::cluster::Cluster;
use crate::context::Unattended;
use crate::data::transfer::{LostRange, OnLost, TransferOptions};
use crate::error::StreamError;
use crate::units::ByteSize;
use crate::words::dated_name;
use crate::{Error, Kind, users};
use client::OpenMode;
use collections::{SortedMap, SortedSet};
use meta::txn::AdminError;
use meta::txn::edit::SnapshotPurpose;
use placement::Image;
use placement::layers::Snapshot;
use schemars::JsonSchema;
use serde::Serialize;
use std::time::Duration;
use wire::ClusterId;

/// By how much the clocks of the two clusters may differ before a snapshot's time is not trusted, in milliseconds.
const CLOCK_SKEW_MAX_MS: u64 = 15 * 60_000;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct SendJob {
    /// The image, or the snapshot to send in place of a new one.
    pub spec: String,
    pub route: Route,
    /// The image's name on the target, if it differs.
    pub name: Option<String>,
    /// The pool in which the target creates the image.
    pub pool: Option<String>,
    /// The pool for its names.
    pub names_pool: Option<String>,
    /// Which backups the target keeps.
    pub keep: RetentionPolicy,
    /// How long the transfer may go without progress.
    pub timeout: Duration,
    /// Have the target read all of the new backup.
    pub verify: bool,
    /// Change nothing, and report what would be done.
    pub dry_run: bool,
    /// Requests in flight.
    pub depth: u16,
}

/// One stream of a run.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Transfer {
    /// The name of the snapshot that was sent.
    pub snapshot: String,
    /// The snapshot that the stream builds on. A full stream has none.
    pub base: Option<String>,
    /// The offset in the image at which an interrupted transfer was resumed, or 0.
    pub resumed_bytes: u64,
    /// The data that was sent; in a dry run, an upper bound.
    pub data_bytes: u64,
}

/// The result of sending an image to another cluster.
#[derive(Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Sent")]
pub struct SendReport {
    /// The image's name on the source.
    pub image: String,
    /// The image's name on the target.
    pub target: String,
    /// Whether this was a dry run, which changes nothing.
    pub dry_run: bool,
    /// The streams, in the order in which they were sent.
    pub transfers: Vec<Transfer>,
    /// The ranges of the backup that the target had lost, and that were sent again.
    pub repaired: Vec<LostRange>,
    /// Snapshots that were removed from the source.
    pub pruned_source: Vec<String>,
    /// Snapshots that were removed from the target.
    pub pruned_target: Vec<String>,
    /// Conditions that need an administrator's attention.
    pub warnings: Vec<String>,
}

/// Brings the target up to date.
pub(crate) fn replicate(
    cluster: &mut Cluster,
    job: &SendJob,
    pace: TransferOptions<'_>,
) -> Result<SendReport, Error> {
    let (image, named) = cluster.resolve(&job.spec)?;
    if named.is_none() && cluster.is_restricted()? {
        // Check that the key may read the image before a snapshot is taken for it.
        let open = cluster.open_exactly(&image, OpenMode::ReadOnly)?;
        cluster.close(open);
    }

    let target = job.name.as_ref().unwrap_or(&image.name).clone();
    let mut lease = SendLease::new(image.id, &job.route, &target);
    let mut report =
        SendReport { image: image.name.clone(), target, dry_run: job.dry_run, ..SendReport::default() };

    // The loop ends, because each restart has removed the one snapshot that could be resumed.
    let result = loop {
        match run_session(cluster, job, &image, named.as_ref(), &mut lease, pace, &mut report) {
            Ok(SessionOutcome::Restart) => {}
            ended => break ended,
        }
    };

    if !job.dry_run {
        lease.finish(cluster, result.as_ref().err());
    }
    result?;
    Ok(report)
}

/// Starts a receiver and works with it. `named` is the snapshot that the user wants sent instead of a new one.
fn run_session(
    cluster: &mut Cluster,
    job: &SendJob,
    image: &Image,
    named: Option<&Snapshot>,
    lease: &mut SendLease,
    pace: TransferOptions<'_>,
    report: &mut SendReport,
) -> Result<SessionOutcome, Error> {
    let mut remote = RemoteReceiver::start(&cluster.contact, &job.route, job.timeout, pace.stop)?;

    let result = SendSession::begin(cluster, &mut remote, job, image.clone(), pace, report)
        .and_then(|session| session.run(lease, named));
    result.map_err(|error| remote.fail(error))
}

/// How a session with a receiver has ended.
enum SessionOutcome {
    Done,
    /// A stream was given up halfway, which ends its receiver. The run goes on with another.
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
    /// The source's snapshots, by identity.
    source_snapshots: SortedMap<String, Snapshot>,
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
        pace: TransferOptions<'a>,
        report: &'a mut SendReport,
    ) -> Result<Self, Error> {
        let cluster_id = cluster.id()?;
        let name = report.target.clone();
        let original_id = cluster.options(image.id)?.original_id.unwrap_or(image.id);

        let target_cluster: String = remote.call(&Hello {
            version: if job.names_pool.is_some() { NAMES_POOL_VERSION } else { VERSION },
            name: name.clone(),
            source: format!("{cluster_id}:{original_id}:{}", image.created_ms),
            pool: job.pool.clone(),
            names_pool: job.names_pool.clone(),
            source_pool: cluster.pool_of(&image)?.name,
            losses: super::receiver::loss_count(cluster)?,
            timeout_s: job.timeout.as_secs(),
            depth: pace.depth,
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
            source_snapshots: SortedMap::new(),
            target_state: TargetState::default(),
            now_ms: 0,
            report,
        })
    }

    fn run(mut self, lease: &mut SendLease, named: Option<&Snapshot>) -> Result<SessionOutcome, Error> {
        if !self.job.dry_run {
            lease.acquire(self.cluster, &self.target)?;
        }

        self.refresh()?;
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
        if self.common().any(|common| common.key() == snapshot.key()) {
            self.abort_unfinished()?;
        } else {
            let base = self.bases().first().copied().cloned();
            let sent = self.transfer(&PlannedStream { snapshot: snapshot.clone(), base, from: 0 });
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
        lease.check(self.cluster)?;
        self.finish(&snapshot)?;
        Ok(SessionOutcome::Done)
    }

    /// Whether a new snapshot may succeed where the resumed one has failed with this error.
    fn is_obstacle(&mut self, resumed: &PlannedStream, error: &Error) -> Result<bool, Error> {
        if !matches!(error, Error::Stream(StreamError::Target { kind: Kind::Full, .. })) {
            // The image may have been repaired since.
            return Ok(error.is_lost_block());
        }

        // Unless data was discarded since, a new snapshot does not fit either, and what has arrived is worth keeping.
        let base = resumed.base.as_ref();
        let snapshot = ExportSource::of_snapshot(self.cluster, &self.image, &resumed.snapshot, base)?;
        let snapshot_bytes = self.data_bytes(snapshot, base)?;
        let head = ExportSource::unguarded(self.cluster, &self.image)?;
        Ok(self.data_bytes(head, base)? < snapshot_bytes)
    }

    /// The most data that a whole stream of `source` would hold.
    fn data_bytes(&mut self, source: ExportSource, base: Option<&Snapshot>) -> Result<u64, Error> {
        let estimate = OutgoingStream::find(self.cluster, &source, base, 0, self.pace.stop)
            .and_then(|stream| stream.estimate(self.cluster, self.pace.stop));
        Ok(source.finish(&Unattended, self.cluster, estimate)?.value.data_bytes)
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
        if self.target_state.is_foreign && base.is_none() {
            return Err(StreamError::Unrelated(self.report.target.clone()).into());
        }
        if self.job.verify && !self.target_state.can_repair {
            return Err(Error::refused("verify the backup", "the receiver is too old for that: update it"));
        }

        if self.target_state.is_foreign {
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
        if !self.target_state.can_repair {
            self.warn("the receiver is too old to look for lost blocks in the backups: update it");
        }

        if self.job.dry_run {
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
        let backup = self.reference(snapshot);
        // A repair would make an older backup the newest, and would pass for the full stream that `needs_all` asks for.
        let is_newest = self.newest().is_some_and(|newest| newest.id == backup.id);
        let going = if is_newest { self.surplus(None) } else { Vec::new() };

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
        if self.job.dry_run || !self.target_state.can_repair {
            return Ok(Vec::new());
        }

        let going = going.iter().map(|snapshot| snapshot.id.clone()).collect();
        self.remote.call(&Request::Verify { id: backup.id.clone(), going, all: mode == VerifyMode::Full })
    }

    /// Has the target replace its copy of a snapshot by one in which these ranges are written again.
    fn repair(&mut self, snapshot: &Snapshot, lost: Vec<LostRange>) -> Result<(), Error> {
        let source = ExportSource::of_snapshot(self.cluster, &self.image, snapshot, None)?;
        let sent = OutgoingStream::repair(self.cluster, &source, &lost)
            .and_then(|stream| self.send(&stream, snapshot));
        source.finish(&Unattended, self.cluster, sent)?;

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

    /// The common snapshots that an incremental stream may build on. After a loss of data there are none.
    fn bases(&self) -> Vec<&Snapshot> {
        if self.target_state.needs_all {
            return Vec::new();
        }
        self.common().collect()
    }

    /// Whether a run has taken this snapshot for this target.
    fn is_own(&self, snapshot: &Snapshot) -> bool {
        snapshot.sent_to.as_ref() == Some(&self.target)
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

        let image = self.image.id;
        let now_ms = self.now_ms;
        let mut taken: SortedSet<String> =
            self.source_snapshots.values().map(|snapshot| snapshot.name.clone()).collect();
        taken.extend(self.target_state.snapshots.iter().map(|backup| backup.snapshot.name.clone()));

        loop {
            let name = dated_name("send", now_ms, &taken);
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

            let purpose = SnapshotPurpose::Send { target: self.target.clone(), undated };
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

        // An older receiver would forget what was skipped. A repair has to bring all that it is asked for.
        let may_skip =
            stream.header.file_system && self.target_state.skipped.is_some() && !stream.header.is_repair();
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
            let check = format!("drystone {} check {}", kind.command(), meta::txn::last_word(name));
            self.warn(format!("{} cannot be read, and reading them fails in this backup too: `{check}` lists what is damaged", ByteSize(lost_bytes)));
        }

        if let Some(name) = kept_as {
            self.warn(format!(
                "the last backup had been removed from the target: what the image held there is kept as snapshot {name}"
            ));
        }
        Ok(moved.data_bytes)
    }

    fn transfer(&mut self, planned: &PlannedStream) -> Result<(), Error> {
        let snapshot = &planned.snapshot;
        let base = planned.base.as_ref();
        let is_placeholder =
            self.job.dry_run && !self.source_snapshots.contains_key(&identity(self.cluster_id, snapshot));
        let source = if is_placeholder {
            ExportSource::unguarded(self.cluster, &self.image)?
        } else {
            ExportSource::of_snapshot(self.cluster, &self.image, snapshot, base)?
        };

        let sent = OutgoingStream::find(self.cluster, &source, base, planned.from, self.pace.stop)
            .map(|stream| stream.retrying(self.target_state.skipped.as_deref().unwrap_or_default()))
            .and_then(|stream| self.send(&stream, snapshot));
        let data_bytes = source.finish(&Unattended, self.cluster, sent)?.value;

        self.report.transfers.push(Transfer {
            snapshot: snapshot.name.clone(),
            base: base.map(|base| base.name.clone()),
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
        self.target_state.snapshots.push(Backup { snapshot: reference, time_ms, is_prunable: true });
    }

    /// The identities of the snapshots that the next stream or a later run builds on.
    fn needed(&self, next: Option<&PlannedStream>) -> SortedSet<String> {
        let mut needed = Vec::new();
        needed.extend(self.common().next());
        // A user may remove a base that a user took, so the newest one that a run took is kept too.
        needed.extend(self.common().find(|common| self.is_own(common)));
        if let Some(planned) = next {
            needed.extend(planned.base.as_ref());
            needed.push(&planned.snapshot);
        }

        needed.into_iter().map(|snapshot| identity(self.cluster_id, snapshot)).collect()
    }

    /// Removes the snapshots that runs have taken and nobody needs. Those that are being read are left to the next run.
    fn prune_source(&mut self, next: Option<&PlannedStream>) -> Result<(), Error> {
        let needed = self.needed(next);
        let mut unneeded = Vec::new();
        for (id, snapshot) in &self.source_snapshots {
            if self.is_own(snapshot) && !snapshot.protected && !needed.contains(id) {
                unneeded.push(snapshot.clone());
            }
        }

        for snapshot in users::without_readers(self.cluster, unneeded)? {
            if !self.job.dry_run {
                match self.cluster.remove_snapshot(&snapshot) {
                    Ok(()) | Err(Error::Plan(AdminError::NotFound { .. })) => {}
                    Err(error) => return Err(error),
                }
            }
            self.source_snapshots.remove(&identity(self.cluster_id, &snapshot));
            self.report.pruned_source.push(snapshot.name);
        }
        Ok(())
    }

    /// The backups that no rule keeps, and nothing builds on.
    fn surplus(&self, next: Option<&PlannedStream>) -> Vec<SnapshotRef> {
        let needed = self.needed(next);
        let backups: Vec<&Backup> =
            self.target_state.snapshots.iter().filter(|backup| backup.is_prunable).collect();
        let times: Vec<Option<u64>> = backups.iter().map(|backup| backup.time_ms).collect();

        let surplus = self.job.keep.surplus(&times).into_iter().map(|index| &backups[index].snapshot);
        surplus.filter(|snapshot| !needed.contains(&snapshot.id)).cloned().collect()
    }

    fn prune_target_if_intact(&mut self, next: Option<&PlannedStream>) -> Result<(), Error> {
        let surplus = self.surplus(next);
        if let Some(newest) = self.newest()
            && !surplus.is_empty()
            && self.verify(&newest, &surplus, VerifyMode::Partial)?.is_empty()
        {
            self.prune_target(surplus)?;
        }
        Ok(())
    }

    fn prune_target(&mut self, surplus: Vec<SnapshotRef>) -> Result<(), Error> {
        let removed: Vec<String> = if self.job.dry_run || surplus.is_empty() {
            surplus.into_iter().map(|snapshot| snapshot.name).collect()
        } else {
            let ids = surplus.into_iter().map(|snapshot| snapshot.id).collect();
            self.remote.call(&Request::Prune { ids })?
        };

        self.target_state.snapshots.retain(|backup| !removed.contains(&backup.snapshot.name));
        self.report.pruned_target.extend(removed);
        Ok(())
    }
}
