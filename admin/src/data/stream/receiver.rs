//! The target's end of `image send`: it answers requests, and ends at the first failure.
//!
//! Names come in the requests and never as arguments, so no shell sees them. The receiver decides what may be changed or
//! removed on its side, whatever the sender asks for.

use super::format::{Point, Reader};
use super::identity;
use super::line::Line;
use super::receive::{self, Sent, Target};
use super::verify::{self, Scope};
use crate::cluster::{Cluster, Contact};
use crate::context::{Bar, Unattended};
use crate::data::transfer::{LostRange, Pace};
use crate::error::StreamError;
use crate::{Error, Failure as _, Kind, users};
use client::OpenMode;
use meta::txn::edit::Edit;
use placement::layers::{self, Receiving, Snapshot, Stage, key_of};
use placement::{Image, ImageState};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;
use support_os::Stop;

/// Of the requests and their answers.
pub(super) const VERSION: u32 = 1;

/// What a sender says first. The answer is the identity of the target's cluster.
#[derive(Serialize, Deserialize)]
pub(super) struct Hello {
    pub version: u32,
    /// The image on the target.
    pub name: String,
    /// See `Snapshot::sent_from`.
    pub source: String,
    /// The pool that a new image is to be in.
    pub pool: Option<String>,
    /// The name of the source's pool.
    pub source_pool: String,
    /// See `losses_of`.
    pub losses: u64,
    pub timeout_s: u64,
    pub depth: usize,
}

/// What it asks after that.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// For the `State`.
    Inspect,
    /// Whether a stream with this base would be taken.
    Check { base: Option<Point> },
    /// To import the stream that follows.
    Receive { undated: bool },
    /// For the lost ranges of the backup with this identity: those that the cluster knows of, and any among the blocks that it
    /// does not share with the backups that are `going`. With `all`, every block is read.
    Verify { id: String, going: BTreeSet<String>, all: bool },
    /// To give up an import that was cut off.
    Abort,
    /// To remove the backups with these identities. The answer has the names of those that are gone.
    Prune { ids: BTreeSet<String> },
}

/// The answer to each.
pub(super) type Answer<T> = Result<T, Failure>;

/// An error as it crosses the line.
#[derive(Serialize, Deserialize)]
pub(super) struct Failure {
    pub kind: Kind,
    pub message: String,
    pub hint: Option<String>,
}

/// What the target has.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    /// The time by its cluster.
    pub now_ms: u64,
    /// There is an image of that name, and `image send` did not leave it as a copy of this source.
    pub is_foreign: bool,
    /// One of the clusters has given data up since the last run, so snapshots of one identity may differ.
    pub needs_all: bool,
    /// The name of the last backup from before the source gave data up. The next stream protects it.
    #[serde(default)]
    pub before_loss: Option<String>,
    /// The oldest first.
    pub snapshots: Vec<Backup>,
    /// An import that was cut off.
    pub unfinished: Option<Receiving>,
    /// The target has given data up since then, so what has arrived of it cannot be trusted.
    #[serde(default)]
    pub is_unfinished_stale: bool,
    /// The receiver knows `Request::Verify`, and takes streams that repair. Older ones do not.
    #[serde(default)]
    pub can_repair: bool,
}

/// A snapshot on the target.
#[derive(Serialize, Deserialize)]
pub(super) struct Backup {
    #[serde(flatten)]
    pub point: Point,
    /// When it was taken, if that can be trusted.
    pub time_ms: Option<u64>,
    /// It came from this source by `image send`, and is not protected.
    pub may_go: bool,
}

/// How often a cluster has given data up.
pub(super) fn losses_of(cluster: &mut Cluster) -> Result<u64, Error> {
    Ok(cluster.value(meta::txn::disks::LOSSES)?.unwrap_or(0))
}

/// Serves one sender. A failure is told to the sender.
pub fn serve(contact: &Contact, input: File, output: File, stop: &Stop) -> Result<(), Error> {
    let mut line = Line::new(input, output, stop);
    let Err(error) = session(contact, &mut line, stop) else { return Ok(()) };
    let error = line.cause(error);
    let failure = Failure { kind: error.kind(), message: error.to_string(), hint: error.hint() };
    // The sender reports it, if it is still there.
    let _ = line.say(&Answer::<()>::Err(failure));
    Err(Error::Reported)
}

fn session(contact: &Contact, line: &mut Line, stop: &Stop) -> Result<(), Error> {
    let Some(hello) = line.hear::<Hello>()? else { return Ok(()) };
    if hello.version != VERSION {
        let why = format!(
            "the sender speaks version {}, this program {VERSION}: update the older one",
            hello.version
        );
        return Err(Error::refused("receive", why));
    }
    line.limit_silence(Duration::from_secs(hello.timeout_s))?;
    let mut cluster = contact.connect()?;
    let losses = [hello.losses, losses_of(&mut cluster)?];
    let mut receiver = Receiver { cluster, hello, losses, stop };
    let mut answer = json!(receiver.cluster.id()?.to_string());
    loop {
        line.say(&Answer::Ok(answer)).map_err(|error| StreamError::Line(format!("has failed: {error}")))?;
        let Some(request) = line.hear()? else { return Ok(()) };
        answer = receiver.answer(request, line)?;
    }
}

/// The visible snapshots of an image.
pub(super) struct Snapshots {
    /// The last of each identity, the oldest first.
    pub current: Vec<Snapshot>,
    /// Damaged backups whose place a repaired one has taken.
    pub superseded: Vec<Snapshot>,
}

impl Snapshots {
    pub fn of(cluster: &mut Cluster, image: &Image) -> Result<Self, Error> {
        let own = cluster.id()?;
        let newest_first = cluster.snapshots(image.id)?.into_iter().rev().filter(|snapshot| !snapshot.hidden);

        let mut seen = BTreeSet::new();
        let (mut current, superseded): (Vec<_>, _) =
            newest_first.partition(|snapshot| seen.insert(identity(own, snapshot)));
        current.reverse();
        Ok(Self { current, superseded })
    }
}

struct Receiver<'a> {
    cluster: Cluster,
    hello: Hello,
    losses: [u64; 2],
    stop: &'a Stop,
}

impl Receiver<'_> {
    fn answer(&mut self, request: Request, line: &mut Line) -> Result<Value, Error> {
        Ok(match request {
            Request::Inspect => json!(self.inspect()?),
            Request::Check { base } => json!(self.check(base.as_ref())?),
            Request::Receive { undated } => json!(self.receive(line, undated)?),
            Request::Verify { id, going, all } => json!(self.verify(line, &id, &going, all)?),
            Request::Abort => json!(receive::abort(&mut self.cluster, &self.hello.name)?),
            Request::Prune { ids } => json!(self.prune(&ids)?),
        })
    }

    /// The pool of a new image: the one that was named, else the one with the name of the source's, else the only one.
    fn pool(&mut self) -> Result<String, Error> {
        let pools: Vec<String> =
            self.cluster.pools()?.into_iter().filter(|pool| !pool.removing).map(|pool| pool.name).collect();
        let wanted = self.hello.pool.as_ref().unwrap_or(&self.hello.source_pool);
        match (&self.hello.pool, &pools[..]) {
            _ if pools.contains(wanted) => Ok(wanted.clone()),
            (Some(_), _) => Err(Error::not_found("pool", wanted.clone())),
            (None, [only]) => Ok(only.clone()),
            (None, _) => Err(StreamError::NoPool.into()),
        }
    }

    /// The last backup, if the source has given data up since. It may be the only good copy of that.
    fn backup_before_loss(&mut self) -> Result<Option<Snapshot>, Error> {
        let Some(image) = receive::existing(&mut self.cluster, &self.hello.name)? else { return Ok(None) };
        let Some(copy) = self.cluster.options(image.id)?.copy_of else { return Ok(None) };
        let [losses_of_source, _] = copy.losses;
        if copy.source != self.hello.source || losses_of_source == self.hello.losses {
            return Ok(None);
        }

        let mut backups = Snapshots::of(&mut self.cluster, &image)?.current.into_iter();
        Ok(backups.rfind(|backup| backup.sent_from.as_ref() == Some(&copy.source)))
    }

    fn inspect(&mut self) -> Result<State, Error> {
        let now_ms = self.cluster.clock()?.date_ms;
        let Some(image) = receive::existing(&mut self.cluster, &self.hello.name)? else {
            return self.pool().map(|_| State { now_ms, can_repair: true, ..State::default() });
        };
        let before_loss = self.backup_before_loss()?.map(|backup| backup.name);
        let (cluster, source) = (&mut self.cluster, &self.hello.source);
        let (own, unfinished) = (cluster.id()?, receive::unfinished(cluster, &image.name)?);
        let copy = cluster.options(image.id)?.copy_of;
        let is_copy = copy.as_ref().is_some_and(|copy| copy.source == *source);
        let needs_all = is_copy && copy.is_some_and(|copy| copy.losses != self.losses);
        let is_new = unfinished.as_ref().is_some_and(|record| record.stage == Stage::Filling);
        let listed = |snapshot: Snapshot| Backup {
            time_ms: Some(snapshot.created_ms).filter(|_| !snapshot.undated),
            may_go: snapshot.sent_from.as_ref() == Some(source)
                && !snapshot.protected
                && before_loss.as_ref() != Some(&snapshot.name),
            point: Point { id: identity(own, &snapshot), name: snapshot.name },
        };
        let snapshots = Snapshots::of(cluster, &image)?.current.into_iter().map(listed).collect();

        let mut revision_of =
            |key: &str| cluster.get::<IgnoredAny>(key).map(|found| found.map(|(_, revision)| revision));
        let is_unfinished_stale = unfinished.is_some()
            && revision_of(meta::txn::disks::LOSSES)? > revision_of(&key_of(layers::OPTIONS, image.id))?;
        Ok(State {
            now_ms,
            is_foreign: !is_copy && !is_new,
            needs_all,
            before_loss,
            snapshots,
            unfinished,
            is_unfinished_stale,
            can_repair: true,
        })
    }

    fn verify(
        &mut self,
        line: &mut Line,
        id: &str,
        going: &BTreeSet<String>,
        all: bool,
    ) -> Result<Vec<LostRange>, Error> {
        let cluster = &mut self.cluster;
        let own = cluster.id()?;
        let image = cluster.image(&self.hello.name)?;
        let mut snapshots = Snapshots::of(cluster, &image)?.current;
        let backup = snapshots.iter().find(|snapshot| identity(own, snapshot) == id).cloned();
        let backup = backup.ok_or_else(|| Error::Changed { what: format!("image {}", image.name) })?;
        snapshots.retain(|snapshot| going.contains(&identity(own, snapshot)));

        let mut scopes = Scope::not_shared(&backup, &snapshots);
        match verify::damaged_objects(cluster, &image)? {
            Some(indexes) if !all => scopes.push(Scope::Objects(indexes)),
            _ => scopes = vec![Scope::Since(None)],
        }

        let bar = Bar::hidden();
        let pace = Pace { depth: self.hello.depth, ..Pace::new(&bar, self.stop) };
        verify::lost_ranges(cluster, &image, &backup, &scopes, pace, &mut || line.keep_alive())
    }

    fn check(&mut self, base: Option<&Point>) -> Result<(), Error> {
        let cluster = &mut self.cluster;
        let Some(image) = receive::existing(cluster, &self.hello.name)? else { return Ok(()) };
        users::check_importable(cluster, &image)?;
        if image.state() == ImageState::Ready {
            let open = cluster.open_exactly(&image, OpenMode::Maintenance)?;
            receive::start(cluster, &image, open, base, Some(&self.hello.source), self.stop)?;
            cluster.close(open);
        }
        Ok(())
    }

    /// Returns the name of a snapshot that keeps what the image held before, if one had to be taken.
    fn receive(&mut self, line: &mut Line, undated: bool) -> Result<Option<String>, Error> {
        if let Some(backup) = self.backup_before_loss()?.filter(|backup| !backup.protected) {
            self.cluster.edit::<()>(Edit::Protect {
                image: backup.image,
                layer: backup.lineage.layer,
                protected: true,
            })?;
        }

        let is_new = receive::existing(&mut self.cluster, &self.hello.name)?.is_none();
        let pool = if is_new { Some(self.pool()?) } else { self.hello.pool.clone() };
        let (stop, bar) = (self.stop, Bar::hidden());
        let mut reader = Reader::new(line, &mut || Ok(stop.check()?))?.followed_by_more();
        let sent = Some(Sent { source: &self.hello.source, undated, losses: self.losses });
        let target = Target { name: &self.hello.name, pool: pool.as_deref(), sent };
        let pace = Pace { depth: self.hello.depth, bar: &bar, stop, patience: None };
        let received = receive::receive(&Unattended, &mut self.cluster, &mut reader, target, pace)?;

        // After every stream: an earlier run may have been killed here, or have met a reader.
        let image = self.cluster.image(&self.hello.name)?;
        let superseded = Snapshots::of(&mut self.cluster, &image)?.superseded;
        self.remove(superseded)?;
        Ok(received.kept_as)
    }

    fn prune(&mut self, ids: &BTreeSet<String>) -> Result<Vec<String>, Error> {
        let own = self.cluster.id()?;
        let image = self.cluster.image(&self.hello.name)?;
        let mut going = self.cluster.snapshots(image.id)?;
        going.retain(|snapshot| !snapshot.hidden && ids.contains(&identity(own, snapshot)));
        self.remove(going)
    }

    /// Removes those of these backups that may go, and returns their names.
    fn remove(&mut self, going: Vec<Snapshot>) -> Result<Vec<String>, Error> {
        let cluster = &mut self.cluster;
        let mut gone = Vec::new();
        for snapshot in users::unread(cluster, going)? {
            let source = self.hello.source.clone();
            let prune = Edit::Prune { image: snapshot.image, layer: snapshot.lineage.layer, source };
            if cluster.edit(prune)? {
                gone.push(snapshot.name);
            }
        }
        Ok(gone)
    }
}
