//! The target's end of `image send`: it answers requests, and ends at the first failure.
//!
//! Names come in the requests and never as arguments, so no shell sees them. The receiver decides what may be changed or
//! removed on its side, whatever the sender asks for.

mod kinship;

use super::channel::Channel;
use super::exposure::{LossExposure, read_losses};
use super::format::{Reader, SnapshotRef};
use super::parents::ParentQuery;
use super::prune::{self, VerifyMode};
use super::receive::{self, SendInfo, StreamTarget, Takeover};
use super::replicate::source_identity;
use super::{identity, settings};
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::{Bar, Unattended};
use admin_cluster::data::lost::{request_check, volume_losses};
use admin_cluster::data::transfer::{LostRange, TransferOptions};
use admin_cluster::error::StreamError;
use admin_cluster::{Error, Failure as _, Kind, users};
use client::OpenMode;
use kinship::Relation;
use meta::txn::edit::Edit;
use meta::txn::pool_losses::PoolLosses;
use placement::layers::{self, Receiving, Snapshot, Stage, key_of};
use placement::losses::VolumeVerdict;
use placement::{Image, ImageState};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::File;
use std::ops::Range;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use support_os::Stop;
use support_os::process::spawn_thread;

/// The version of the protocol between sender and receiver.
pub(super) const VERSION: u32 = 3;
/// A sender of 0.14.0 names the lowest version that has what it asks for. Drop in 0.16.0.
const VERSION_MIN: u32 = 1;
/// How often the sender hears of a receiver that checks a volume.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// Checks the volume of this name, and records the verdict. This crate cannot read a volume's names itself.
pub type VolumeChecker = fn(&mut Cluster, placement::files::Kind, &str, Stop) -> Result<(), Error>;

/// The sender's first message. The reply is the identity of the target's cluster.
#[derive(Serialize, Deserialize)]
pub(super) struct Hello {
    pub version: u32,
    /// The image on the target.
    pub name: String,
    /// The identity of the source image, which is stored as `Snapshot::sent_from`.
    pub source: String,
    /// The pool that a new image is to be in.
    pub pool: Option<String>,
    /// The pool for its names.
    pub names_pool: Option<String>,
    /// The name of the source's pool.
    pub source_pool: String,
    /// How often the source's cluster has given data up.
    pub losses: u64,
    pub timeout_s: u64,
    pub depth: usize,
    /// Which of those losses concern the source.
    #[serde(default)]
    pub exposure: Option<LossExposure>,
    /// The source's cluster and name, as the target's `Snapshot::sent_to` would have them.
    #[serde(default)]
    pub sender: Option<String>,
    /// See `SendJob::restore`.
    #[serde(default)]
    pub restore: bool,
    /// See `SendJob::upstream`.
    #[serde(default)]
    pub upstream: Option<Box<meta::backup::txn::standby::Upstream>>,
    /// See `SendJob::ignore_limits`.
    #[serde(default)]
    pub ignore_limits: bool,
    /// See `SendInfo::is_present`.
    #[serde(default)]
    pub is_present: bool,
    /// See `SendJob::is_intermediate`.
    #[serde(default)]
    pub is_intermediate: bool,
}

impl Hello {
    fn exposure(&self) -> LossExposure {
        self.exposure.unwrap_or(LossExposure::to_all(self.losses))
    }

    /// Whether the target has taken this snapshot in order to send it to the source.
    fn is_base_of_way_back(&self, snapshot: &Snapshot) -> bool {
        self.sender.is_some() && snapshot.sent_to == self.sender
    }
}

/// The sender's messages after [`Hello`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Returns the [`TargetState`].
    Inspect,
    /// Checks that a stream with this base would be accepted.
    Check { base: Option<SnapshotRef> },
    /// Imports the stream that follows this message.
    Receive { undated: bool },
    /// Returns the lost ranges of the backup `id`: those that the cluster knows of, and any among the blocks that it does not share
    /// with the backups in `going`, which are about to be pruned. With `all`, every block is read.
    Verify { id: String, going: BTreeSet<String>, all: bool },
    /// Abandons an interrupted import.
    Abort,
    /// Removes the backups with these identities, and returns the names of those that were removed.
    Prune { ids: BTreeSet<String> },
    /// Returns the index of the first of these ancestors whose copy can be cloned, and the name of the image that has it.
    FindParent { ancestors: Vec<ParentQuery> },
    /// The source has been sent to the images of these names. If one of them had the source's name then, and there is no image of the
    /// present name, that copy is renamed. Returns a [`Renaming`].
    FollowRename { names: Vec<String>, dry_run: bool },
    /// Returns whether the image is equal to its snapshot with this identity.
    Compare { id: String },
    /// Puts the dormant settings into effect, and returns warnings.
    ApplySettings,
}

/// The reply to `Request::FollowRename`.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Renaming {
    /// The name that the copy has had until now.
    pub former: Option<String>,
    /// The names that no image has any more.
    pub gone: Vec<String>,
}

pub(super) type Reply<T> = Result<T, RemoteError>;

/// An error as it crosses the channel.
#[derive(Serialize, Deserialize)]
pub(super) struct RemoteError {
    pub kind: Kind,
    pub message: String,
    pub hint: Option<String>,
    /// The target does not take the stream, so there is nothing to resume.
    #[serde(default)]
    pub is_refusal: bool,
    /// The reason is that the target's image has changed since its last backup.
    #[serde(default)]
    pub has_diverged: bool,
}

/// Tells a stream that is not taken from one that has broken off.
fn is_refusal(error: &Error) -> bool {
    if let Error::Stream(StreamError::Truncated(_) | StreamError::Altered(_) | StreamError::Invalid(_)) =
        error
    {
        return false;
    }

    match error.kind() {
        Kind::NotFound
        | Kind::Exists
        | Kind::InUse
        | Kind::Protected
        | Kind::OldNode
        | Kind::Invalid
        | Kind::Denied => true,
        Kind::Full | Kind::Busy => matches!(error, Error::Plan(_)),
        Kind::Unreachable | Kind::Failed => false,
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct TargetState {
    /// The time in the target's cluster.
    pub now_ms: u64,
    /// There is an image of that name, and `image send` did not leave it as a copy of this source.
    pub is_foreign: bool,
    /// One of the clusters has given data up since the last run, so snapshots of one identity may differ.
    pub needs_all: bool,
    /// The name of the last backup from before the source gave data up. The next stream protects it.
    #[serde(default)]
    pub before_loss: Option<String>,
    /// The image's snapshots, the oldest first.
    pub snapshots: Vec<Backup>,
    /// An import that was cut off.
    pub unfinished: Option<Receiving>,
    /// The target has given data up since that import, so what has arrived of it cannot be trusted.
    #[serde(default)]
    pub is_unfinished_stale: bool,
    /// Always true: a sender of 0.14.0 verifies and repairs only then. Drop in 0.16.0.
    #[serde(default)]
    pub can_repair: bool,
    /// What the newest backup of a volume lacks because its source could not read it.
    #[serde(default)]
    pub skipped: Vec<Range<u64>>,
    /// The last check of the copy has found lost data or names.
    #[serde(default)]
    pub is_damaged: bool,
    /// Always `VERSION`: a sender of 0.14.0 follows renames and clones only then. Drop in 0.16.0.
    #[serde(default)]
    pub version: u32,
    /// The identity that the image has as a source, unless it has yet to be created or filled.
    #[serde(default)]
    pub identity: Option<String>,
    /// See `CopyOf::is_original`.
    #[serde(default)]
    pub is_original: bool,
}

/// A snapshot on the target.
#[derive(Serialize, Deserialize)]
pub(super) struct Backup {
    #[serde(flatten)]
    pub snapshot: SnapshotRef,
    /// When the snapshot was taken, if that time can be trusted.
    pub time_ms: Option<u64>,
    /// Whether the snapshot came from this source by `image send` or was taken for it, and is not protected.
    #[serde(rename = "may_go")]
    pub is_prunable: bool,
    /// It arrived before a loss of data, and may differ from its original.
    #[serde(default)]
    pub predates_loss: bool,
}

/// Serves one sender, and reports any failure to it.
pub fn serve(
    contact: &Contact,
    input: File,
    output: File,
    checker: VolumeChecker,
    stop: &Stop,
) -> Result<(), Error> {
    serve_with(|| contact.connect(), input, output, checker, stop).map(drop)
}

/// Like [`serve`]. Returns the client for a further session, if it has asked for one.
pub(super) fn serve_with(
    connect: impl FnOnce() -> Result<Cluster, Error>,
    input: File,
    output: File,
    checker: VolumeChecker,
    stop: &Stop,
) -> Result<Option<Cluster>, Error> {
    let mut channel = Channel::new(input, output, stop);
    let error = match run_session(connect, &mut channel, checker, stop) {
        Ok(cluster) => return Ok(cluster),
        Err(error) => channel.root_cause(error),
    };

    let failure = RemoteError {
        kind: error.kind(),
        message: error.to_string(),
        hint: error.hint(),
        is_refusal: is_refusal(&error),
        has_diverged: matches!(error, Error::Stream(StreamError::Diverged { .. })),
    };
    // If this fails, the sender is gone, and there is nobody left to report to.
    let _ = channel.send_message(&Reply::<()>::Err(failure));
    Err(Error::Reported)
}

fn run_session(
    connect: impl FnOnce() -> Result<Cluster, Error>,
    channel: &mut Channel,
    checker: VolumeChecker,
    stop: &Stop,
) -> Result<Option<Cluster>, Error> {
    let Some(hello) = channel.receive_message::<Hello>()? else { return Ok(None) };
    if !(VERSION_MIN..=VERSION).contains(&hello.version) {
        let why = format!(
            "the sender speaks version {}, this program {VERSION}: update the older one",
            hello.version
        );
        return Err(Error::refused("receive", why));
    }

    channel.start_watchdog(Duration::from_secs(hello.timeout_s))?;
    let mut cluster = connect()?;
    cluster.ignores_limits = hello.ignore_limits && !cluster.rights()?.role.is_tenant();
    let losses = read_losses(&mut cluster)?;
    let mut receiver = Receiver { cluster, hello, losses, checker, stop };

    let mut reply = json!(receiver.cluster.id()?.to_string());
    loop {
        channel
            .send_message(&Reply::Ok(reply))
            .map_err(|error| StreamError::Channel(format!("has failed: {error}")))?;
        let Some(request) = channel.receive_message()? else { return Ok(Some(receiver.cluster)) };
        reply = receiver.handle(request, channel)?;
    }
}

/// The visible snapshots of an image.
pub(super) struct VisibleSnapshots {
    /// The last snapshot of each identity, the oldest first.
    pub current: Vec<Snapshot>,
    /// Damaged backups whose place a repaired one has taken.
    pub superseded: Vec<Snapshot>,
}

impl VisibleSnapshots {
    pub fn read(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        let cluster_id = cluster.id()?;
        let newest_first = cluster.snapshots(image.id)?.into_iter().rev().filter(|snapshot| !snapshot.hidden);

        let mut seen = BTreeSet::new();
        let (mut current, superseded): (Vec<_>, _) =
            newest_first.partition(|snapshot| seen.insert(identity(cluster_id, snapshot)));
        current.reverse();
        Ok(Self { current, superseded })
    }
}

/// Whether the cluster has given data up since the last change of the image's options, which hold an import's checkpoint.
fn has_loss_since_checkpoint(cluster: &mut Cluster, image: &Image) -> Result<bool, Error> {
    let loss = cluster.get::<IgnoredAny>(meta::txn::disks::LOSSES)?;
    let checkpoint = cluster.get::<IgnoredAny>(&key_of(layers::OPTIONS, image.id))?;
    Ok(loss.map(|(_, revision)| revision) > checkpoint.map(|(_, revision)| revision))
}

struct Receiver<'a> {
    cluster: Cluster,
    hello: Hello,
    /// This cluster's losses when the session began.
    losses: PoolLosses,
    checker: VolumeChecker,
    stop: &'a Stop,
}

impl Receiver<'_> {
    fn handle(&mut self, request: Request, channel: &mut Channel) -> Result<Value, Error> {
        Ok(match request {
            Request::Inspect => json!(self.inspect()?),
            Request::Check { base } => json!(self.check(base.as_ref())?),
            Request::Receive { undated } => json!(self.receive(channel, undated)?),
            Request::Verify { id, going, all } => {
                let mode = if all { VerifyMode::Full } else { VerifyMode::Partial };
                json!(self.verify(channel, &id, &going, mode)?)
            }
            Request::Abort => {
                let takeover = Takeover::OfSender(&self.hello.source);
                json!(receive::abort(&mut self.cluster, &self.hello.name, takeover)?)
            }
            Request::Prune { ids } => json!(self.prune(&ids)?),
            Request::FindParent { ancestors } => json!(self.find_parent(&ancestors)?),
            Request::FollowRename { names, dry_run } => json!(self.follow_rename(names, dry_run)?),
            Request::Compare { id } => json!(self.is_equal_to(&id)?),
            Request::ApplySettings => {
                let image = self.cluster.image(&self.hello.name)?;
                json!(settings::apply(&mut self.cluster, &image)?)
            }
        })
    }

    /// The pool of a new image: the one that was named, else the one with the name of the source's, else the only one.
    fn pool(&mut self) -> Result<String, Error> {
        let pools = self.cluster.usable_pools()?;
        let wanted = self.hello.pool.as_ref().unwrap_or(&self.hello.source_pool);
        if pools.contains(wanted) {
            return Ok(wanted.clone());
        }

        match (&self.hello.pool, &pools[..]) {
            (Some(_), _) => Err(Error::not_found("pool", wanted.clone())),
            (None, [only]) => Ok(only.clone()),
            (None, _) => Err(StreamError::NoPool.into()),
        }
    }

    /// The last backup, if the source has given data up since. It may be the only good copy of that.
    fn backup_before_loss(&mut self) -> Result<Option<Snapshot>, Error> {
        let Some(image) = receive::find_image(&mut self.cluster, &self.hello.name)? else { return Ok(None) };
        let Some(copy) = self.cluster.options(image.id)?.copy_of else { return Ok(None) };
        if copy.source != self.hello.source || self.hello.exposure().is_intact_source_of(&copy) {
            return Ok(None);
        }

        let mut backups = VisibleSnapshots::read(&mut self.cluster, &image)?.current.into_iter();
        Ok(backups.rfind(|backup| backup.sent_from.as_ref() == Some(&copy.source)))
    }

    fn inspect(&mut self) -> Result<TargetState, Error> {
        let now_ms = self.cluster.clock()?.date_ms;
        let Some(image) = receive::find_image(&mut self.cluster, &self.hello.name)? else {
            // The run fails early if no pool can take the new image.
            self.pool()?;
            receive::check_names_pool(&mut self.cluster, &self.hello.name, self.hello.names_pool.as_deref())?;
            return Ok(TargetState { now_ms, can_repair: true, version: VERSION, ..TargetState::default() });
        };

        let before_loss = self.backup_before_loss()?.map(|backup| backup.name);
        let Relation { is_copy, needs_all, is_original, .. } = self.relation_to(&image)?;
        let cluster = &mut self.cluster;
        let source = &self.hello.source;
        let cluster_id = cluster.id()?;
        let unfinished = receive::unfinished(cluster, &image.name)?;

        let own_identity = source_identity(cluster_id, &image, &cluster.options(image.id)?);
        let is_new = unfinished.as_ref().is_some_and(|record| record.stage == Stage::Filling);

        // The snapshot of an unfinished import is not a backup, and cannot be opened.
        let mut backups = VisibleSnapshots::read(cluster, &image)?.current;
        if let Some(Receiving { stage: Stage::Changing(layer) | Stage::Parked(layer), .. }) = &unfinished {
            backups.retain(|snapshot| snapshot.lineage.layer != *layer);
        }

        let trusted_from = cluster.options(image.id)?.copy_of.and_then(|copy| copy.trusted_from);
        let mut snapshots = Vec::new();
        for snapshot in backups {
            let is_protected = snapshot.protected || before_loss.as_ref() == Some(&snapshot.name);
            let is_backup =
                snapshot.sent_from.as_ref() == Some(source) || self.hello.is_base_of_way_back(&snapshot);
            snapshots.push(Backup {
                time_ms: if snapshot.undated { None } else { Some(snapshot.created_ms) },
                is_prunable: is_backup && !is_protected,
                predates_loss: trusted_from.is_some_and(|layer| snapshot.lineage.layer < layer),
                snapshot: SnapshotRef { id: identity(cluster_id, &snapshot), name: snapshot.name },
            });
        }

        let is_unfinished_stale = unfinished.is_some() && has_loss_since_checkpoint(cluster, &image)?;
        let mut skipped = Vec::new();
        let mut is_damaged = false;
        if is_copy && placement::files::is_volume(&image.name) && !snapshots.is_empty() {
            let names = Vec::from_iter(snapshots.iter().map(|backup| backup.snapshot.name.as_str()));
            let last =
                prune::last_copies(cluster, &image, &names, TransferOptions::new(&Bar::hidden(), self.stop))?;
            for backup in &mut snapshots {
                backup.is_prunable &= !last.backups.contains(&backup.snapshot.name);
            }

            skipped = last.skipped;
            is_damaged = matches!(
                volume_losses(&mut self.cluster)?.verdict(image.id),
                Some(VolumeVerdict::Damaged(_))
            );
        }
        Ok(TargetState {
            now_ms,
            is_foreign: !is_copy && !is_new,
            needs_all,
            before_loss,
            snapshots,
            unfinished,
            is_unfinished_stale,
            can_repair: true,
            skipped,
            is_damaged,
            version: VERSION,
            identity: (!is_new).then_some(own_identity),
            is_original,
        })
    }

    /// Brings the warning of `status` up to date for a volume with losses. A backup has no leader that would.
    fn check_losses(&mut self, image: &Image, channel: &mut Channel) -> Result<(), Error> {
        let Some(kind) = placement::files::Kind::of(&image.name) else { return Ok(()) };
        let losses = volume_losses(&mut self.cluster)?;
        if losses.verdict(image.id).is_none() && !losses.index().marked.contains(&image.id) {
            return Ok(());
        }

        let checker = self.checker;
        let contact = self.cluster.contact.clone();
        let name = image.name.clone();
        let stop = self.stop.clone();
        let (running, ended) = mpsc::channel::<()>();
        let thread = spawn_thread("check", move || {
            let _running = running;
            let outcome = contact.connect().and_then(|mut cluster| checker(&mut cluster, kind, &name, stop));
            outcome.inspect_err(|error| tracing::warn!("{name} is not checked: {error}")).is_ok()
        })?;

        while ended.recv_timeout(KEEP_ALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            channel.keep_alive().map_err(|error| StreamError::Channel(format!("has failed: {error}")))?;
        }
        if thread.join().unwrap_or(false) { Ok(()) } else { request_check(&mut self.cluster, image.id) }
    }

    fn verify(
        &mut self,
        channel: &mut Channel,
        id: &str,
        going: &BTreeSet<String>,
        mode: VerifyMode,
    ) -> Result<Vec<LostRange>, Error> {
        let cluster = &mut self.cluster;
        let cluster_id = cluster.id()?;
        let image = cluster.image(&self.hello.name)?;

        let mut snapshots = VisibleSnapshots::read(cluster, &image)?.current;
        let backup = snapshots.iter().find(|snapshot| identity(cluster_id, snapshot) == id).cloned();
        let backup = backup.ok_or_else(|| Error::Changed { what: format!("image {}", image.name) })?;
        snapshots.retain(|snapshot| going.contains(&identity(cluster_id, snapshot)));

        let bar = Bar::hidden();
        let pace = TransferOptions { depth: self.hello.depth, ..TransferOptions::new(&bar, self.stop) };
        prune::lost_in(cluster, &image, &backup, &snapshots, mode, pace, &mut || channel.keep_alive())
    }

    fn check(&mut self, base: Option<&SnapshotRef>) -> Result<(), Error> {
        let cluster = &mut self.cluster;
        let Some(image) = receive::find_image(cluster, &self.hello.name)? else { return Ok(()) };
        if !Takeover::OfSender(&self.hello.source).fences(cluster, &image)? {
            users::check_importable(cluster, &image)?;
        }

        if image.state() == ImageState::Ready && !self.hello.restore {
            let open = cluster.open_exactly(&image, OpenMode::Maintenance)?;
            receive::plan_preparation(cluster, &image, open, base, Some(&self.hello.source), self.stop)?;
            cluster.close(open);
        }
        Ok(())
    }

    /// Returns the name of a snapshot that keeps what the image held before, if one had to be taken.
    fn receive(&mut self, channel: &mut Channel, undated: bool) -> Result<Option<String>, Error> {
        if let Some(backup) = self.backup_before_loss()?
            && !backup.protected
        {
            self.cluster.edit::<()>(Edit::Protect {
                image: backup.image,
                layer: backup.lineage.layer,
                protected: true,
            })?;
        }

        let existing = receive::find_image(&mut self.cluster, &self.hello.name)?;
        let pool = if existing.is_none() { Some(self.pool()?) } else { self.hello.pool.clone() };
        let record = self.record_of_run(existing.as_ref(), undated)?;

        let stop = self.stop;
        let bar = Bar::hidden();
        let mut reader = Reader::new(channel, &mut || Ok(stop.check()?))?.allow_trailing();
        let unfinished = receive::unfinished(&mut self.cluster, &self.hello.name)?;
        let frees_space =
            unfinished.is_some_and(|record| record.reached_bytes > 0 && record.stream != reader.header.key());

        let sent = Some(SendInfo {
            record: &record,
            is_restore: self.hello.restore,
            frees_space,
            is_present: self.hello.is_present,
            is_intermediate: self.hello.is_intermediate,
        });
        let target = StreamTarget {
            name: &self.hello.name,
            pool: pool.as_deref(),
            names_pool: self.hello.names_pool.as_deref(),
            sent,
        };
        let pace = TransferOptions { depth: self.hello.depth, bar: &bar, stop, timeout: None };
        let received = receive::receive(&Unattended, &mut self.cluster, &mut reader, target, pace)?;

        // This runs after every stream, not only after a repair: an earlier run may have been killed here, or have met a reader.
        let image = self.cluster.image(&self.hello.name)?;
        let superseded = VisibleSnapshots::read(&mut self.cluster, &image)?.superseded;
        self.remove(superseded)?;

        self.check_losses(&image, channel)?;
        Ok(received.kept_as)
    }

    fn prune(&mut self, ids: &BTreeSet<String>) -> Result<Vec<String>, Error> {
        let cluster_id = self.cluster.id()?;
        let image = self.cluster.image(&self.hello.name)?;
        let mut going = self.cluster.snapshots(image.id)?;
        going.retain(|snapshot| !snapshot.hidden && ids.contains(&identity(cluster_id, snapshot)));
        self.remove(going)
    }

    /// Removes those of these backups that may be pruned and that nobody reads, and returns their names.
    fn remove(&mut self, going: Vec<Snapshot>) -> Result<Vec<String>, Error> {
        let cluster = &mut self.cluster;
        let mut removed = Vec::new();
        for snapshot in users::without_readers(cluster, going)? {
            // After a failback, what this side took for it is a backup like the others.
            if self.hello.is_base_of_way_back(&snapshot) && !snapshot.protected {
                cluster.remove_snapshot(&snapshot)?;
                removed.push(snapshot.name);
                continue;
            }

            let source = self.hello.source.clone();
            let prune = Edit::Prune { image: snapshot.image, layer: snapshot.lineage.layer, source };
            if cluster.edit(prune)? {
                removed.push(snapshot.name);
            }
        }
        Ok(removed)
    }
}
