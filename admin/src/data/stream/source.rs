//! What an export reads: an image at one instant, which stays while it is read.
//!
//! That is a snapshot, a temporary one if none is named. The image itself is read only where a snapshot cannot be taken or
//! would do harm, and then it is watched for writers.

use super::background::Background;
use super::changes::Subject;
use crate::Error;
use crate::cluster::{Cluster, OpenImage};
use crate::context::Context;
use crate::error::StreamError;
use crate::users::{self, Asked};
use crate::words::dated_name;
use client::OpenMode;
use meta::txn::edit::{Edit, Purpose};
use placement::layers::{self, Snapshot};
use placement::{Access, Hold, Image, key};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use support_os::deadline::wall_ms;
use support_os::random_u128;
use wire::{HoldNumber, ImageId};

/// How often, and for how long, the client works that keeps snapshots open.
const KEEP_OPEN: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(2));
/// How often the nodes are asked who writes an image that is read without a snapshot.
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// Takes a snapshot whose record says what it is for.
pub fn take_marked(
    cluster: &mut Cluster,
    image: ImageId,
    name: String,
    created_ms: u64,
    purpose: Purpose,
) -> Result<Snapshot, Error> {
    let taken = cluster.edit(Edit::SnapshotFor { image, name, created_ms, purpose })?;
    cluster.settle(cluster.committed()).map(|()| taken)
}

/// Takes a snapshot for this command alone. The cluster removes it if the command does not.
pub fn take_temporary(cluster: &mut Cluster, image: ImageId, purpose: &str) -> Result<Snapshot, Error> {
    take_marked(cluster, image, temporary_name(purpose)?, wall_ms(), Purpose::Temporary)
}

pub(super) fn temporary_name(purpose: &str) -> Result<String, Error> {
    Ok(format!("{}-{:06x}", dated_name(purpose, wall_ms(), |_| false), random_u128()? as u32 >> 8))
}

/// The number under which an image was last held. Attaching it for writing raises that.
pub(super) fn hold_number(cluster: &mut Cluster, image: ImageId) -> Result<HoldNumber, Error> {
    Ok(cluster.value::<Hold>(&key::hold(image))?.map_or(HoldNumber(0), |hold| hold.number))
}

/// Whether somebody has an image open for writing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Written {
    No,
    /// A node could not be asked.
    Unknown,
    /// An older client or node does not say how it is open.
    Perhaps,
    Yes,
}

impl Written {
    fn ask(cluster: &mut Cluster, image: ImageId) -> Result<Self, Error> {
        if !cluster.range(&key::holder_alive(image))?.is_empty() {
            return Ok(Self::Yes);
        }
        let found = users::ask(cluster, Some(image), Asked::Live)?;
        let of_users =
            found.of(image).filter(|user| !users::is_this_process(user)).map(|user| match user.access {
                Some(Access::Write) => Self::Yes,
                Some(Access::Read | Access::Snapshots) => Self::No,
                None => Self::Perhaps,
            });
        let of_nodes = found.silent.iter().filter(|node| node.may_hide_users()).map(|_| Self::Unknown);
        Ok(of_users.chain(of_nodes).max().unwrap_or(Self::No))
    }
}

/// What is known of the writers of an image that is read without a snapshot.
struct Watch {
    hold: HoldNumber,
    written: Arc<Mutex<Written>>,
    /// A snapshot could have been taken.
    by_choice: bool,
}

/// See the module. To be ended with `close`.
pub struct Source {
    /// The image.
    pub image: Image,
    /// What is read, unless it is the image itself.
    pub snapshot: Option<Snapshot>,
    /// A handle of it.
    pub open: OpenImage,
    /// This command has taken the snapshot, and removes it.
    is_own: bool,
    background: Option<Background>,
    watch: Option<Watch>,
}

impl Source {
    /// Opens a snapshot, and keeps it and the base of its stream from being removed.
    pub fn of_snapshot(
        cluster: &mut Cluster,
        image: &Image,
        snapshot: &Snapshot,
        base: Option<&Snapshot>,
    ) -> Result<Self, Error> {
        let spec = |snapshot: &Snapshot| format!("{}@{}", image.name, snapshot.name);
        let (own, specs) =
            (cluster.contact.clone(), base.into_iter().chain([snapshot]).map(spec).collect::<Vec<_>>());
        // A client of its own is the reader: it finds another node even while this thread waits for a pipe.
        let begin = move || {
            let mut reader = own.connect()?;
            specs.iter().try_for_each(|spec| reader.open(spec, OpenMode::ReadOnly).map(drop))?;
            Ok(reader)
        };
        let background =
            Background::start("reader", KEEP_OPEN.0, begin, |reader| drop(reader.pause(KEEP_OPEN.1)))?;
        let open = cluster.open(&spec(snapshot), OpenMode::Maintenance)?;
        let (image, snapshot) = (image.clone(), Some(snapshot.clone()));
        Ok(Self { image, snapshot, open, is_own: false, background: Some(background), watch: None })
    }

    /// Opens an image as it is, for an estimate: it may change meanwhile.
    pub fn unguarded(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        let open = cluster.open_exactly(image, OpenMode::ReadOnly)?;
        Ok(Self { image: image.clone(), snapshot: None, open, is_own: false, background: None, watch: None })
    }

    /// Opens an image as it is at this instant, and notes what is unusual about that.
    pub fn of_image(
        context: &dyn Context,
        cluster: &mut Cluster,
        image: &Image,
        base: Option<&Snapshot>,
    ) -> Result<Self, Error> {
        let (live, name) = (Self::unguarded(cluster, image)?, &image.name);
        if let Some(trashed) = cluster.options(image.id)?.trashed {
            // Nobody can write it there.
            if let Some(ms) = trashed.expires_ms {
                context.note(&format!(
                    "note: it is removed at {}, also during this export: `drystone trash restore {name}` keeps it",
                    meta::date::date(ms)
                ));
            }
            return Ok(live);
        }
        let hold = hold_number(cluster, image.id)?;
        // A cluster with keys cannot go back that far anyway.
        let is_first = !cluster.is_restricted()? && cluster.range_part(layers::LAYERS)?.0.is_empty();
        let by_choice = is_first && Written::ask(cluster, image.id)? < Written::Perhaps;
        let why_not = if by_choice {
            "nobody writes it, and the cluster's first snapshot rules out a downgrade below 0.3.0".to_owned()
        } else if cluster.is_full(image.pool)? {
            "its pool is full, and after a snapshot overwrites need space".to_owned()
        } else {
            match take_temporary(cluster, image.id, "export") {
                Ok(snapshot) => {
                    if is_first {
                        context.note(&format!(
                            "note: image {name} is in use, so the export took the cluster's first snapshot, which rules out a downgrade below 0.3.0"
                        ));
                    }
                    let opened = Self::of_snapshot(cluster, image, &snapshot, base);
                    cluster.close(live.open);
                    return opened.map(|source| Self { is_own: true, ..source });
                }
                Err(Error::Plan(meta::txn::AdminError::Layers(why))) => why.to_string(),
                Err(
                    error @ Error::Admin {
                        source: client::AdminError::NoAnswer { last: wire::Status::NoSpace },
                        ..
                    },
                ) => error.to_string(),
                Err(error) => return Err(error),
            }
        };
        context.note(&format!("note: image {name} is read without a snapshot: {why_not}"));
        let at_first = if by_choice { Written::No } else { Written::ask(cluster, image.id)? };
        let (id, written) = (image.id, Arc::new(Mutex::new(at_first)));
        let (own, seen) = (cluster.contact.clone(), written.clone());
        // The watcher connects when it first asks: most exports of this kind are short.
        let step = move |watcher: &mut Option<Cluster>| {
            *watcher = watcher.take().or_else(|| own.connect().ok());
            let now = watcher.as_mut().and_then(|watcher| Written::ask(watcher, id).ok());
            let mut most = seen.lock().unwrap_or_else(PoisonError::into_inner);
            *most = now.unwrap_or(Written::Unknown).max(*most);
        };
        let background = Some(Background::start("watcher", WATCH_EVERY, || Ok(None), step)?);
        Ok(Self { background, watch: Some(Watch { hold, written, by_choice }), ..live })
    }

    /// What a scan asks about.
    pub fn subject(&self) -> Subject<'_> {
        let snapshot = self.snapshot.as_ref().map(|snapshot| snapshot.lineage.layer);
        Subject { image: &self.image, snapshot, open: self.open }
    }

    /// Ends the reading that has led to this result. Adds whether what was read is known to be of one instant.
    pub fn close<T>(
        mut self,
        context: &dyn Context,
        cluster: &mut Cluster,
        mut result: Result<T, Error>,
    ) -> Result<(T, bool), Error> {
        self.background = None;
        cluster.close(self.open);
        let (id, name) = (self.image.id, &self.image.name);
        if let Some(snapshot) = &self.snapshot {
            if matches!(result, Err(Error::ImageIo { .. } | Error::Scan(_)))
                && cluster.image_by_id(id).is_ok()
                && cluster
                    .snapshot_at(id, snapshot.lineage.layer)
                    .is_ok_and(|now| now.is_none_or(|now| now.hidden))
            {
                result = Err(StreamError::SnapshotRemoved(format!("{name}@{}", snapshot.name)).into());
            } else if self.is_own
                && let Err(error) = cluster.remove_snapshot(snapshot)
            {
                tracing::info!("snapshot {name}@{} is left to the cluster: {error}", snapshot.name);
            }
        }
        let value = result?;
        let Some(Watch { hold, written, by_choice }) = &self.watch else { return Ok((value, true)) };
        let meanwhile = *written.lock().unwrap_or_else(PoisonError::into_inner);
        let written = match hold_number(cluster, id)? == *hold {
            true => meanwhile.max(Written::ask(cluster, id)?),
            false => Written::Yes,
        };
        let doubt = match written {
            Written::No => return Ok((value, true)),
            Written::Yes if *by_choice => return Err(StreamError::Disturbed(name.clone()).into()),
            Written::Yes => "was open for writing",
            Written::Perhaps | Written::Unknown => "may have been open for writing",
        };
        context.note(&format!("warning: image {name} {doubt}: the export may not be of one instant"));
        Ok((value, false))
    }
}
