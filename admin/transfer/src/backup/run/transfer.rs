//! Brings one snapshot of the source into its standby, by a run of `image send` whose receiver is a thread.

use super::Run;
use super::room::Reservation;
use super::selection::{Member, Selection};
use crate::backup::site::{Site, Snapshots};
use crate::stream::local::{self, LocalReceiver};
use crate::stream::remote::Route;
use crate::stream::replicate::{SendJob, SendReport, replicate};
use crate::stream::{is_backfillfull, parents, room_in};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Bar;
use admin_cluster::data::transfer::TransferOptions;
use admin_cluster::periodic::PeriodicThread;
use admin_cluster::units::ByteSize;
use meta::backup::txn::copies::identity;
use meta::backup::txn::pull::snapshot_owner;
use placement::layers::{LAYERS, Layers, Snapshot};
use placement::{ImagePools, Pool};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::Deadline;

/// How often a stream's watcher looks whether the run has ended.
const WATCH_EVERY: Duration = Duration::from_millis(100);
/// How often it checks the room in the standby's pool.
const ROOM_CHECK_EVERY: Duration = Duration::from_secs(1);

/// The connections of one worker.
pub(super) struct Puller<'a> {
    pub run: &'a Run<'a>,
    pub local: Cluster,
    pub source: Cluster,
    /// It is started for the first stream.
    receiver: Option<LocalReceiver>,
}

impl<'a> Puller<'a> {
    pub fn connect(run: &'a Run<'a>) -> Result<Self, Error> {
        Ok(Self { run, local: run.contact.connect()?, source: run.job.connect()?, receiver: None })
    }

    /// Pulls a snapshot, unless the standby has it. The stream has to fit below `backfillfull`, because the remaining space is reserved
    /// for this cluster's own clients. It ends if those fill the pool meanwhile.
    pub fn pull(&mut self, member: Member<'_>, snapshot: &Snapshot) -> Result<SendReport, Error> {
        let mut job = self.job_for(member, snapshot)?;
        let pools = match member.local {
            Some(standby) => standby.image.pools(),
            None => self.place_new_standby(member, &mut job)?,
        };

        let no_room = || Error::NoRoom {
            what: "pull it".to_owned(),
            why: "the pool is full up to backfillfull".to_owned(),
        };
        let _reservation = self.reserve_room(&job, snapshot, pools)?;

        let out_of_room = Stop::never();
        let report = match self.replicate(&job, Some((pools, out_of_room.clone()))) {
            Err(_) if out_of_room.is_requested() => return Err(no_room()),
            result => result?,
        };

        self.run.tally().report.data_bytes +=
            report.transfers.iter().map(|transfer| transfer.data_bytes).sum::<u64>();
        for warning in &report.warnings {
            self.run.warn(member.name(), warning);
        }
        Ok(report)
    }

    /// The data that the pools take until one of them reaches `backfillfull`.
    fn free_bytes(&mut self, pools: ImagePools) -> Result<u64, Error> {
        let room = room_in(&mut self.local, pools)?;
        Ok(room.first().copied().filter(|_| !room.contains(&0)).unwrap_or(0))
    }

    /// Fails unless the stream fits. If it only fits without the run's other streams, this waits for those.
    fn reserve_room(
        &mut self,
        job: &SendJob,
        snapshot: &Snapshot,
        pools: ImagePools,
    ) -> Result<Reservation<'a>, Error> {
        let run = self.run;

        // Measuring a stream costs a scan, which is spared where the whole disk would fit.
        let free_bytes = self.free_bytes(pools)?;
        if let Some(reservation) = run.reservations.reserve(pools.data, snapshot.disk_bytes, free_bytes) {
            return Ok(reservation);
        }

        let measured = self.replicate(&SendJob { dry_run: true, ..job.clone() }, None)?;
        let bytes = measured.transfers.iter().map(|transfer| transfer.data_bytes).sum();

        // Every stream ends or times out, so this wait needs no limit of its own.
        while !run.is_stopped() {
            let free_bytes = self.free_bytes(pools)?;
            if bytes > free_bytes {
                let what = format!("pull its {}", ByteSize(bytes));
                let why =
                    format!("the pool takes {} more until it reaches backfillfull", ByteSize(free_bytes));
                return Err(Error::NoRoom { what, why });
            }

            match run.reservations.reserve(pools.data, bytes, free_bytes) {
                Some(reservation) => return Ok(reservation),
                None => std::thread::park_timeout(ROOM_CHECK_EVERY),
            }
        }
        Err(Error::Interrupted)
    }

    /// Has the whole of the standby's copy of `point` read, and pulls again what is lost of it.
    pub fn repair(&mut self, member: Member<'_>, point: &Snapshot) -> Result<(), Error> {
        let job = SendJob { verify: true, resends_all: false, ..self.job_for(member, point)? };
        if !self.replicate(&job, None)?.repaired.is_empty() {
            self.run.warn(
                member.name(),
                "its last point had lost blocks, which were pulled again: earlier points may still lack them",
            );
        }
        Ok(())
    }

    fn job_for(&mut self, member: Member<'_>, snapshot: &Snapshot) -> Result<SendJob, Error> {
        let receiver = match self.receiver.take() {
            Some(receiver) => receiver,
            None => LocalReceiver::start(&self.run.contact, admin_volumes::check::recheck)?,
        };
        self.receiver = Some(receiver.clone());

        // Once a stream has arrived, `CopyOf` tells the receiver of losses.
        let is_unproven = |standby: &&crate::backup::site::Entry| {
            standby.options.copy_of.is_none() && standby.replica.point_ms.is_some()
        };
        let resends_all = member
            .local
            .filter(is_unproven)
            .is_some_and(|standby| !standby.replica.is_trusted(self.run.losses));

        Ok(SendJob {
            name: Some(member.local_name().to_owned()),
            backup_job: Some(snapshot_owner(&self.run.job.puller)),
            bandwidth: self.run.bandwidth.clone(),
            upstream: Some(member.upstream(self.run)),
            resends_all,
            ..SendJob::new(format!("{}@{}", member.name(), snapshot.name), Route::Local(receiver))
        })
    }

    /// Chooses the pools of a new standby: the job's, else those with the names of the original's, else the only one.
    fn place_new_standby(&mut self, member: Member<'_>, job: &mut SendJob) -> Result<ImagePools, Error> {
        let mut pools = self.local.pools()?;
        pools.retain(|pool| !pool.removing);
        let named = |name: Option<&String>| pools.iter().find(|pool| Some(&pool.name) == name);
        let namesake = |pool| named(self.run.remote.pools.get(&pool));

        let image = &member.remote.image;
        let replica = &member.remote.replica;
        let only = if let [only] = pools.as_slice() { Some(only) } else { None };
        let (pool, names_pool): (Option<&Pool>, _) = match &self.run.job.job.pool {
            Some(name) => (named(Some(name)), None),
            // An image that a takeover has moved into a pool of another name remembers the one that it came from.
            None => (
                namesake(image.pool).or(named(replica.pool.as_ref())).or(only),
                image.names_pool.and_then(namesake).or(named(replica.names_pool.as_ref())),
            ),
        };
        let Some(pool) = pool else {
            let cause = match &self.run.job.job.pool {
                Some(name) => format!("the job's pool {name} is gone"),
                None => "this cluster has no pool with the name of its source's".to_owned(),
            };
            let job = self.run.name();
            let why =
                format!("{cause}: create that, or name another with `drystone backup set {job} --pool POOL`");
            return Err(Error::refused("make its standby", why));
        };

        let names_pool = names_pool.filter(|names_pool| names_pool.id != pool.id);
        job.pool = Some(pool.name.clone());
        job.names_pool = names_pool.map(|pool| pool.name.clone());
        Ok(ImagePools::new(pool.id, names_pool.map(|pool| pool.id)))
    }

    /// `room` names the pools to watch, and what is told when they are full.
    fn replicate(&mut self, job: &SendJob, room: Option<(ImagePools, Stop)>) -> Result<SendReport, Error> {
        // The stream's own watchdog requests this one, which must not end the run.
        let stop = Stop::never();
        let watcher = watch(
            self.run.contact.clone(),
            [self.run.stop.clone(), self.run.abort.clone()],
            room,
            stop.clone(),
        )?;
        self.source.window_objects = local::WINDOW_OBJECTS;
        let result = replicate(&mut self.source, job, TransferOptions::new(&Bar::hidden(), &stop));
        drop(watcher);

        // A failure may leave requests in flight on either connection.
        if result.is_err() {
            self.receiver = None;
            self.source = self.run.job.contact.connect()?;
        }
        result
    }
}

/// Requests `stop` when one of the `causes` is requested, or when the pools have no room left.
fn watch(
    contact: Contact,
    causes: [Stop; 2],
    room: Option<(ImagePools, Stop)>,
    stop: Stop,
) -> Result<PeriodicThread, Error> {
    let step = move |(cluster, next_check): &mut (Option<Cluster>, Deadline)| {
        if causes.iter().any(Stop::is_requested) {
            stop.request();
        }
        let Some((pools, out_of_room)) = room.as_ref().filter(|_| next_check.passed()) else { return };
        *next_check = Deadline::after(ROOM_CHECK_EVERY);

        // The check is only a precaution, so one that fails is just repeated. Most streams end before the first.
        if cluster.is_none() {
            *cluster = contact.connect().ok();
        }
        if cluster.as_mut().is_some_and(|cluster| matches!(is_backfillfull(cluster, *pools), Ok(true))) {
            out_of_room.request();
            stop.request();
        }
    };
    PeriodicThread::start("backup-watch", WATCH_EVERY, || Ok((None, Deadline::after(ROOM_CHECK_EVERY))), step)
}

/// Pulls the snapshots from which new clones inherit, the oldest ancestors first, so that the clones' standbys share them. A clone
/// whose parent cannot be had gets a full stream. Returns whether any stream was tried.
pub(super) fn pull_parents(run: &Run<'_>, source: &mut Cluster, local: &Site) -> Result<bool, Error> {
    let members = BTreeMap::from_iter(
        Selection::of(run, local).members.into_iter().map(|member| (member.remote.id(), member)),
    );
    let new = Vec::from_iter(members.values().filter(|member| member.local.is_none()));
    if new.is_empty() {
        return Ok(false);
    }

    let layers = source.list::<Layers>(LAYERS)?;
    let parent_of =
        BTreeMap::from_iter(layers.iter().filter_map(|record| Some((record.image, record.parent?))));
    let mut seen = BTreeSet::new();
    // An image's number is higher than its parent's, so this order is that of descent.
    let mut wanted = BTreeMap::new();
    for member in new {
        let Some(parent) = parent_of.get(&member.remote.id()) else { continue };
        if seen.insert((parent.image, parent.layer)) {
            let ancestors = parents::ancestors_to_send(source, &member.remote.image)?.into_iter();
            wanted.extend(ancestors.map(|(image, snapshot)| ((image.id, snapshot.lineage.layer), snapshot)));
        }
    }
    if wanted.is_empty() {
        return Ok(false);
    }

    let mut puller = Puller::connect(run)?;
    for ((image, _), snapshot) in &wanted {
        let Some(member) = members.get(image).copied() else { continue };
        if let Some(standby) = member.local {
            let origin = identity(run.remote.cluster, snapshot);
            let present = Snapshots::read(&mut puller.local, &[standby.id()])?;
            if present.of(standby.id()).iter().any(|copy| identity(local.cluster, copy) == origin) {
                continue;
            }
        }

        if let Err(error) = puller.pull(member, snapshot) {
            let error = run.triage(member.remote, error)?;
            run.warn(
                member.name(),
                format_args!(
                    "the standbys of new clones cannot share its snapshot {}: {error}",
                    snapshot.name
                ),
            );
        }
    }
    Ok(true)
}
