//! The source of an export: an image at one instant, which is kept from being removed while it is read.
//!
//! That is a snapshot, a temporary one if none is named. The image itself is read only where a snapshot cannot be taken or
//! would do harm, and then it is watched for writers.

use super::changes::ImageView;
use crate::Error;
use crate::cluster::{Cluster, Contact, OpenImage};
use crate::cluster_lock::ClusterLock;
use crate::context::Context;
use crate::error::{Failure, StreamError};
use crate::own_snapshots::{take_snapshot_for, temporary_name};
use crate::periodic::PeriodicThread;
use crate::users::{self, QueryScope};
use client::OpenMode;
use meta::txn::edit::SnapshotPurpose;
use placement::layers::{self, Snapshot};
use placement::{Access, Hold, Image, key};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use support_os::deadline::wall_ms;
use wire::{HoldNumber, ImageId};

/// How often the client that holds snapshots open is polled.
const HOLDER_POLL_EVERY: Duration = Duration::from_millis(50);
/// How long each of those polls lasts.
const HOLDER_POLL_TIME: Duration = Duration::from_millis(2);
/// How often the nodes are asked who writes an image that is read without a snapshot.
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// The number under which an image was last held. Attaching it for writing raises that.
pub fn hold_number(cluster: &mut Cluster, image: ImageId) -> Result<HoldNumber, Error> {
    Ok(cluster.value::<Hold>(&key::hold(image))?.map_or(HoldNumber(0), |hold| hold.number))
}

/// Whether somebody has an image open for writing. Observations are combined by `max`, so the order of the variants matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WriterStatus {
    No,
    /// A node could not be asked.
    Unknown,
    /// A client does not say how it has the image open.
    Perhaps,
    Yes,
}

impl WriterStatus {
    fn query(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        if !cluster.range(&key::holder_alive(image))?.is_empty() {
            return Ok(Self::Yes);
        }

        let found = users::query(cluster, Some(image), QueryScope::LiveNodes)?;
        let mut status = Self::No;
        for user in found.of(image).filter(|user| !users::is_this_process(user)) {
            let of_user = match user.access {
                Some(Access::Write) => Self::Yes,
                Some(Access::Read | Access::Snapshots) => Self::No,
                None => Self::Perhaps,
            };
            status = status.max(of_user);
        }

        if found.silent.iter().any(|node| node.may_hide_users()) {
            status = status.max(Self::Unknown);
        }
        Ok(status)
    }
}

/// Whether another process has an image open, and is not known to only read it.
pub fn has_writer(cluster: &mut Cluster, image: ImageId) -> Result<bool, Error> {
    Ok(WriterStatus::query(cluster, image)? >= WriterStatus::Perhaps)
}

/// How long an export waits for a silent node to answer, or to count as down.
const SILENCE_LIMIT: Duration = Duration::from_secs(20);

/// What is known of the writers of an image that is read without a snapshot.
struct WriterWatch {
    hold: HoldNumber,
    written: Arc<Mutex<WriterStatus>>,
}

impl WriterWatch {
    /// Starts the thread that keeps asking for writers.
    fn spawn(&self, contact: Contact, image: ImageId) -> Result<PeriodicThread, Error> {
        let written = self.written.clone();

        // The watcher connects only when it first asks, because most exports of this kind are short.
        let step = move |watcher: &mut Option<Cluster>| {
            if watcher.is_none() {
                *watcher = contact.connect().ok();
            }
            let current = match watcher {
                Some(cluster) => WriterStatus::query(cluster, image).unwrap_or(WriterStatus::Unknown),
                None => WriterStatus::Unknown,
            };

            let mut worst = written.lock().unwrap_or_else(PoisonError::into_inner);
            *worst = current.max(*worst);
        };
        PeriodicThread::start("watcher", WATCH_EVERY, || Ok(None), step)
    }

    /// Fails unless the image is known not to have been written since the watch began.
    fn check_unwritten(&self, cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
        // A node that has died is silent until its lease ends. Its clients would have had to write to the others too.
        let present = cluster.wait_until(SILENCE_LIMIT, |cluster, timed_out| {
            let status = WriterStatus::query(cluster, image.id)?;
            Ok((timed_out || status != WriterStatus::Unknown).then_some(status))
        })?;

        let meanwhile = *self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let written = match meanwhile {
            _ if hold_number(cluster, image.id)? != self.hold => WriterStatus::Yes,
            WriterStatus::Unknown => present,
            seen => seen.max(present),
        };

        match written {
            WriterStatus::No => Ok(()),
            WriterStatus::Yes => Err(StreamError::Disturbed(image.name.clone()).into()),
            WriterStatus::Perhaps | WriterStatus::Unknown => Err(Error::refused(
                format!("export image {} as of one instant", image.name),
                "it has no snapshot, and may have been open for writing meanwhile",
            )),
        }
    }
}

/// The nodes refuse a store's database to a key that may only read it. This says why.
fn check_readable(cluster: &mut Cluster, image: &Image) -> Result<(), Error> {
    let rights = cluster.rights()?;
    if placement::files::is_volume(&image.name)
        && rights.hides_secrets_of(&cluster.pool_of(image)?.name, &image.name)
    {
        let why = "its access keys would let a reader write. Use a key that may write it, or a backup job";
        return Err(meta::txn::AdminError::Denied(format!("copy all of {}: {why}", image.name)).into());
    }
    Ok(())
}

/// Holds snapshots open with a client on its own thread, which can move to another node even while the caller is blocked on a pipe.
fn hold_open(contact: Contact, specs: Vec<String>) -> Result<PeriodicThread, Error> {
    let init = move || {
        let mut holder = contact.connect()?;
        for spec in &specs {
            holder.open(spec, OpenMode::ReadOnly)?;
        }
        Ok(holder)
    };
    let step = |holder: &mut Cluster| {
        // The next step polls again. If the snapshot is removed meanwhile, the reads fail and report that.
        let _ = holder.pause(HOLDER_POLL_TIME);
    };
    PeriodicThread::start("reader", HOLDER_POLL_EVERY, init, step)
}

/// Keeps an image in the trash from expiring. `None` for any other image, and for a key that may take no lock.
fn defer_expiry(cluster: &Cluster, image: &Image) -> Result<Option<ClusterLock>, Error> {
    if !image.name.starts_with(layers::TRASH) {
        return Ok(None);
    }

    let on_conflict = |holder| StreamError::Running(holder).into();
    match ClusterLock::acquire(&cluster.contact, image.id, &temporary_name("export")?, on_conflict) {
        Ok(lock) => Ok(Some(lock)),
        Err(error) if matches!(error.kind(), crate::Kind::Denied | crate::Kind::Full) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns why a snapshot was refused, if the export can continue without one. Any other error is passed on.
fn refusal_reason(error: Error) -> Result<String, Error> {
    match error {
        Error::Plan(meta::txn::AdminError::Layers(why)) => Ok(why.to_string()),
        _ if error.kind() == crate::Kind::Full => Ok(error.to_string()),
        _ => Err(error),
    }
}

/// Whether a snapshot is known to be gone while its image still exists. This only serves to explain another error, so a failed
/// lookup counts as no.
fn was_removed(cluster: &mut Cluster, image: ImageId, snapshot: &Snapshot) -> bool {
    if cluster.image_by_id(image).is_err() {
        return false;
    }
    match cluster.snapshot_at(image, snapshot.lineage.layer) {
        Ok(Some(current)) => current.hidden,
        Ok(None) => true,
        Err(_) => false,
    }
}

/// An image or snapshot that is open for an export. It must be ended with `finish`.
pub struct ExportSource {
    pub image: Image,
    /// The snapshot that is read, or `None` if it is the image itself.
    pub snapshot: Option<Snapshot>,
    pub open: OpenImage,
    /// Whether this command has taken the snapshot, and therefore removes it.
    owns_snapshot: bool,
    background: Option<PeriodicThread>,
    watch: Option<WriterWatch>,
    _expiry_lock: Option<ClusterLock>,
}

impl ExportSource {
    /// Opens a snapshot, and keeps it and the base of its stream from being removed.
    pub fn of_snapshot(
        cluster: &mut Cluster,
        image: &Image,
        snapshot: &Snapshot,
        base: Option<&Snapshot>,
    ) -> Result<Self, Error> {
        check_readable(cluster, image)?;

        let spec = |snapshot: &Snapshot| format!("{}@{}", image.name, snapshot.name);
        // An ancestor stays for as long as its clone needs it.
        let own_base = base.filter(|base| base.image == image.id);
        let specs = own_base.into_iter().chain([snapshot]).map(spec).collect();
        let holder = hold_open(cluster.contact.clone(), specs)?;

        Ok(Self { background: Some(holder), ..Self::of_kept_snapshot(cluster, image, snapshot)? })
    }

    /// Opens a snapshot that its owner keeps from being removed.
    pub fn of_kept_snapshot(
        cluster: &mut Cluster,
        image: &Image,
        snapshot: &Snapshot,
    ) -> Result<Self, Error> {
        let open = cluster.open(&format!("{}@{}", image.name, snapshot.name), OpenMode::Maintenance)?;
        Ok(Self {
            image: image.clone(),
            snapshot: Some(snapshot.clone()),
            open,
            owns_snapshot: false,
            background: None,
            _expiry_lock: defer_expiry(cluster, image)?,
            watch: None,
        })
    }

    /// Opens an image as it is, for an estimate: it may change meanwhile.
    pub fn unguarded(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        check_readable(cluster, image)?;

        let open = cluster.open_exactly(image, OpenMode::ReadOnly)?;
        Ok(Self {
            image: image.clone(),
            snapshot: None,
            open,
            owns_snapshot: false,
            background: None,
            _expiry_lock: None,
            watch: None,
        })
    }

    /// Opens an image as it is at this instant, and notes what is unusual about that.
    pub fn of_image(
        context: &dyn Context,
        cluster: &mut Cluster,
        image: &Image,
        base: Option<&Snapshot>,
    ) -> Result<Self, Error> {
        let live = Self::unguarded(cluster, image)?;
        let name = &image.name;

        if let Some(trashed) = cluster.options(image.id)?.trashed {
            // Nobody can write an image in the trash, so it needs neither a snapshot nor a watch.
            let lock = defer_expiry(cluster, image)?;
            if let Some(ms) = trashed.expires_ms
                && lock.is_none()
            {
                context.note(&format!(
                    "note: it is removed at {}, also during this export: `drystone trash restore {name}` keeps it",
                    meta::date::date(ms)
                ));
            }
            return Ok(Self { _expiry_lock: lock, ..live });
        }

        let hold = hold_number(cluster, image.id)?;

        // A leader frees the data of deleted files, so names that were read earlier would point at zeroes.
        let is_volume = placement::files::is_volume(name);

        let why_not = if !is_volume && cluster.is_any_full(image.pools())? {
            "its pool is full, and after a snapshot overwrites need space".to_owned()
        } else {
            // After an ordinary snapshot, every overwrite would need space that the quota refuses.
            let is_at_quota = !is_volume && crate::quotas::is_at_quota(cluster, image)?;
            let purpose =
                if is_at_quota { SnapshotPurpose::ExemptExport } else { SnapshotPurpose::Temporary };
            match take_snapshot_for(cluster, image.id, temporary_name("export")?, wall_ms(), purpose) {
                Ok(snapshot) => {
                    let opened = Self::of_snapshot(cluster, image, &snapshot, base);
                    cluster.close(live.open);
                    return Ok(Self { owns_snapshot: true, ..opened? });
                }
                Err(error) if is_volume && has_writer(cluster, image.id)? => {
                    context.note(&format!(
                        "note: {name} is exported without a snapshot only while it is stopped"
                    ));
                    return Err(error);
                }
                Err(error) => refusal_reason(error)?,
            }
        };
        context.note(&format!("note: image {name} is read without a snapshot: {why_not}"));

        let initial = WriterStatus::query(cluster, image.id)?;
        if initial == WriterStatus::Yes {
            return Err(StreamError::Disturbed(name.clone()).into());
        }

        let watch = WriterWatch { hold, written: Arc::new(Mutex::new(initial)) };
        let watcher = watch.spawn(cluster.contact.clone(), image.id)?;
        Ok(Self { background: Some(watcher), watch: Some(watch), ..live })
    }

    pub fn view(&self) -> ImageView<'_> {
        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.lineage.layer);
        ImageView { image: &self.image, snapshot, open: self.open }
    }

    /// Fails unless all that was read is of one instant. An export calls it after its last read and before it writes its last bytes,
    /// because whoever reads a pipe takes complete output for a success.
    pub fn check_one_instant(&self, cluster: &mut Cluster) -> Result<(), Error> {
        self.watch.as_ref().map_or(Ok(()), |watch| watch.check_unwritten(cluster, &self.image))
    }

    /// Closes the source, and removes its temporary snapshot. `result` is what reading the source has led to.
    pub fn finish<T>(mut self, cluster: &mut Cluster, result: Result<T, Error>) -> Result<T, Error> {
        self.background = None;
        cluster.close(self.open);

        if let Some(snapshot) = &self.snapshot {
            let spec = format!("{}@{}", self.image.name, snapshot.name);
            let read_failed = matches!(result, Err(Error::ImageIo { .. } | Error::Scan(_)));
            if read_failed && was_removed(cluster, self.image.id, snapshot) {
                return Err(StreamError::SnapshotRemoved(spec).into());
            }
            if self.owns_snapshot
                && let Err(error) = cluster.remove_snapshot(snapshot)
            {
                tracing::info!("snapshot {spec} is left to the cluster: {error}");
            }
        }

        result
    }
}
