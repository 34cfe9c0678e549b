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
use crate::periodic::PeriodicThread;
use crate::users::{self, QueryScope};
use crate::words::dated_name;
use client::OpenMode;
use meta::txn::edit::{Edit, SnapshotPurpose};
use placement::layers::{self, Snapshot};
use placement::{Access, Hold, Image, key};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use support_os::deadline::wall_ms;
use support_os::random_u128;
use wire::{HoldNumber, ImageId};

/// How often the client that holds snapshots open is polled.
const HOLDER_POLL_EVERY: Duration = Duration::from_millis(50);
/// How long each of those polls lasts.
const HOLDER_POLL_TIME: Duration = Duration::from_millis(2);
/// How often the nodes are asked who writes an image that is read without a snapshot.
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// Takes a snapshot whose record says what it is for.
pub fn take_snapshot_for(
    cluster: &mut Cluster,
    image: ImageId,
    name: String,
    created_ms: u64,
    purpose: SnapshotPurpose,
) -> Result<Snapshot, Error> {
    cluster.flush_or_warn([image])?;

    let taken = cluster.edit(Edit::SnapshotFor { image, name, created_ms, purpose })?;
    cluster.settle(cluster.committed())?;
    Ok(taken)
}

/// Takes a snapshot for this command alone. The cluster removes it if the command does not.
pub fn take_temporary(cluster: &mut Cluster, image: ImageId, purpose: &str) -> Result<Snapshot, Error> {
    take_snapshot_for(cluster, image, temporary_name(purpose)?, wall_ms(), SnapshotPurpose::Temporary)
}

pub(super) fn temporary_name(purpose: &str) -> Result<String, Error> {
    let dated = dated_name(purpose, wall_ms(), []);
    let random_24_bits = (random_u128()? as u32) >> 8;
    Ok(format!("{dated}-{random_24_bits:06x}"))
}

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
    /// An older client or node does not say how it is open.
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
pub(crate) fn has_writer(cluster: &mut Cluster, image: ImageId) -> Result<bool, Error> {
    Ok(WriterStatus::query(cluster, image)? >= WriterStatus::Perhaps)
}

/// What is known of the writers of an image that is read without a snapshot.
struct WriterWatch {
    hold: HoldNumber,
    written: Arc<Mutex<WriterStatus>>,
    /// Whether a writer fails the export: if repeating it would take a snapshot, and always for a volume.
    is_strict: bool,
}

impl WriterWatch {
    /// Starts the thread that keeps asking for writers.
    fn spawn(&self, contact: Contact, image: ImageId) -> Result<PeriodicThread, Error> {
        let written = self.written.clone();

        // The watcher connects only when it first asks, because most exports of this kind are short. If it fails to connect or to
        // ask, the status is unknown, which the export reports.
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

    /// Returns whether the image is known not to have been written since the watch began, and warns otherwise.
    fn check_unwritten(
        &self,
        context: &dyn Context,
        cluster: &mut Cluster,
        image: &Image,
    ) -> Result<bool, Error> {
        let meanwhile = *self.written.lock().unwrap_or_else(PoisonError::into_inner);
        let written = if hold_number(cluster, image.id)? == self.hold {
            meanwhile.max(WriterStatus::query(cluster, image.id)?)
        } else {
            WriterStatus::Yes
        };

        let name = &image.name;
        let doubt = match written {
            WriterStatus::No => return Ok(true),
            WriterStatus::Yes if self.is_strict => return Err(StreamError::Disturbed(name.clone()).into()),
            WriterStatus::Yes => "was open for writing",
            WriterStatus::Perhaps | WriterStatus::Unknown => "may have been open for writing",
        };
        context.note(&format!("warning: image {name} {doubt}: the export may not be of one instant"));
        Ok(false)
    }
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

/// Returns why a snapshot was refused, if the export can go on without one. Any other error is passed on.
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

/// The result of reading a [`ExportSource`].
pub struct ReadOutcome<T> {
    pub value: T,
    /// Whether the data is known to be of one instant.
    pub is_consistent: bool,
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
        // The first snapshot rules out a downgrade, so it is avoided. A cluster with keys cannot be downgraded that far anyway.
        let is_first_snapshot = !cluster.is_restricted()? && !cluster.has_keys_below(layers::LAYERS)?;
        let by_choice = is_first_snapshot && WriterStatus::query(cluster, image.id)? < WriterStatus::Perhaps;

        // A leader frees the data of deleted files, so names that were read earlier would point at zeroes.
        let is_volume = placement::files::is_volume(name);

        let why_not = if by_choice {
            "nobody writes it, and the cluster's first snapshot rules out a downgrade below 0.3.0".to_owned()
        } else if !is_volume && cluster.is_any_full(image.pools())? {
            "its pool is full, and after a snapshot overwrites need space".to_owned()
        } else if !is_volume && crate::quotas::is_at_quota(cluster, image)? {
            "it is at a quota, and after a snapshot overwrites need space".to_owned()
        } else {
            match take_temporary(cluster, image.id, "export") {
                Ok(snapshot) => {
                    if is_first_snapshot {
                        context.note(&format!(
                            "note: image {name} is in use, so the export took the cluster's first snapshot, which rules out a downgrade below 0.3.0"
                        ));
                    }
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

        let initial = if by_choice { WriterStatus::No } else { WriterStatus::query(cluster, image.id)? };
        let watch =
            WriterWatch { hold, written: Arc::new(Mutex::new(initial)), is_strict: by_choice || is_volume };
        let watcher = watch.spawn(cluster.contact.clone(), image.id)?;
        Ok(Self { background: Some(watcher), watch: Some(watch), ..live })
    }

    pub fn view(&self) -> ImageView<'_> {
        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.lineage.layer);
        ImageView { image: &self.image, snapshot, open: self.open }
    }

    /// Closes the source, and removes its temporary snapshot. `result` is what reading the source has led to.
    pub fn finish<T>(
        mut self,
        context: &dyn Context,
        cluster: &mut Cluster,
        result: Result<T, Error>,
    ) -> Result<ReadOutcome<T>, Error> {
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

        let value = result?;
        let is_consistent = match &self.watch {
            Some(watch) => watch.check_unwritten(context, cluster, &self.image)?,
            None => true,
        };
        Ok(ReadOutcome { value, is_consistent })
    }
}
