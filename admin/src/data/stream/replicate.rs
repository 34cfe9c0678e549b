//! One run of `image send`. It keeps no state of its own: each step follows from the snapshots of both sides, so a run
//! continues from wherever the last one stopped.
//!
//! A run finishes a transfer that was cut off, takes a snapshot, and sends it against the newest one that both sides have.
//! It prunes before and after, so a lower number to keep also helps a target that is full.

use super::background::Background;
use super::format::Point;
use super::identity;
use super::keep::Keep;
use super::receiver::{Backup, Hello, Request, State, VERSION};
use super::remote::{Remote, Route};
use super::send::Outgoing;
use super::source::{Source, take_marked};
use crate::cluster::{Cluster, Contact};
use crate::context::Unattended;
use crate::data::transfer::Pace;
use crate::deadline::Deadline;
use crate::error::StreamError;
use crate::words::dated_name;
use crate::{Error, users};
use client::OpenMode;
use meta::admin::AdminError;
use meta::admin::edit::{Edit, Purpose, sending_key};
use placement::Image;
use placement::layers::Snapshot;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::control::MetaRequest;
use wire::{ClusterId, ImageId};

/// By how much the clocks of the two clusters may differ before a snapshot's time is not trusted, in milliseconds.
const CLOCKS_APART_MAX_MS: u64 = 15 * 60_000;
/// How long the turn of a killed command outlives it, in milliseconds.
const LEASE_MS: u64 = 3_000;
/// How long a run waits for another one: longer than that.
const TURN_LIMIT: Duration = Duration::from_millis(2 * LEASE_MS);

/// What a run is to do.
#[derive(Clone, Debug)]
pub struct Job {
    /// The image, or the snapshot to send in place of a new one.
    pub spec: String,
    /// Where to.
    pub route: Route,
    /// The image's name there, if it is another.
    pub name: Option<String>,
    /// The pool of a new image there.
    pub pool: Option<String>,
    /// Which backups stay there.
    pub keep: Keep,
    /// How long nothing may pass the line.
    pub timeout: Duration,
    /// Change nothing, and report what would be done.
    pub dry_run: bool,
    /// Requests in flight.
    pub depth: u16,
}

/// One stream of a run.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Transfer {
    /// The snapshot.
    pub snapshot: String,
    /// What it builds on; `None` for a full stream.
    pub base: Option<String>,
    /// The byte of the image up to which an earlier run had come.
    pub resumed_bytes: u64,
    /// The data that was sent; in a dry run, an upper bound.
    pub data_bytes: u64,
}

/// What a run has done.
#[derive(Debug, Default, Serialize, JsonSchema)]
#[schemars(rename = "Sent")]
pub struct Report {
    /// The image.
    pub image: String,
    /// Its name on the target.
    pub target: String,
    /// Nothing was changed.
    pub dry_run: bool,
    /// In their order.
    pub transfers: Vec<Transfer>,
    /// Snapshots that were removed from the source.
    pub pruned_source: Vec<String>,
    /// Snapshots that were removed from the target.
    pub pruned_target: Vec<String>,
    /// What a person should look at.
    pub warnings: Vec<String>,
}

/// Brings the target up to date.
pub(crate) fn replicate(cluster: &mut Cluster, job: &Job, pace: Pace<'_>) -> Result<Report, Error> {
    let (image, named) = cluster.resolve(&job.spec)?;
    if named.is_none() && cluster.is_restricted()? {
        // What the key cannot read gets no snapshot.
        cluster.open_exactly(&image, OpenMode::ReadOnly).map(|open| cluster.close(open))?;
    }
    let mut remote = Remote::start(&cluster.contact, &job.route, job.timeout, pace.stop)?;
    let report = Run::begin(cluster, &mut remote, job, image, pace).and_then(|run| run.all(named));
    report.map_err(|error| remote.fail(error))
}

/// Lets one run at a time send an image to a target. Only order depends on it: the target has a claim of its own.
fn take_turn(contact: &Contact, image: ImageId, target: &str) -> Result<Background, Error> {
    struct Lease(Cluster, u64);
    impl Lease {
        fn renew(&mut self) -> Result<(), Error> {
            self.0.attempt(MetaRequest::LeaseKeep { lease: self.1, ttl_ms: LEASE_MS })
        }
    }
    impl Drop for Lease {
        fn drop(&mut self) {
            let _ = self.0.attempt(MetaRequest::LeaseRevoke { lease: self.1 });
        }
    }
    let (contact, pause) = (contact.clone(), Duration::from_millis(LEASE_MS / 10));
    let (key, target) = (sending_key(image, target), target.to_owned());
    let begin = move || {
        let cluster = contact.connect()?;
        let number = cluster.own_lease();
        let process = format!("process {} on {}", std::process::id(), crate::system::host_name());
        let (mut lease, take) =
            (Lease(cluster, number), Edit::TakeTurn { image, target, process, lease: number });
        let deadline = Deadline::after(TURN_LIMIT);
        loop {
            lease.renew()?;
            if lease.0.edit(take.clone())? {
                return Ok(lease);
            }
            if deadline.passed()
                && let Some((other, _)) = lease.0.get(&key)?
            {
                return Err(StreamError::Running(other).into());
            }
            lease.0.pause(pause)?;
        }
    };
    Background::start("turn", pause, begin, |lease| drop(lease.renew()))
}

/// A stream to be sent.
struct Step {
    snapshot: Snapshot,
    base: Option<Snapshot>,
    from: u64,
}

struct Run<'a> {
    cluster: &'a mut Cluster,
    remote: &'a mut Remote,
    job: &'a Job,
    pace: Pace<'a>,
    image: Image,
    own: ClusterId,
    /// See `Snapshot::sent_to`.
    target: String,
    /// The source's snapshots, by identity.
    here: BTreeMap<String, Snapshot>,
    there: State,
    /// The time by the source's cluster when the target gave its own.
    now_ms: u64,
    report: Report,
}

impl<'a> Run<'a> {
    fn begin(
        cluster: &'a mut Cluster,
        remote: &'a mut Remote,
        job: &'a Job,
        image: Image,
        pace: Pace<'a>,
    ) -> Result<Self, Error> {
        let (own, name) = (cluster.id()?, job.name.as_ref().unwrap_or(&image.name).clone());
        let other: String = remote.ask(&Hello {
            version: VERSION,
            name: name.clone(),
            source: format!("{own}:{}:{}", image.id, image.created_ms),
            pool: job.pool.clone(),
            source_pool: cluster.pool_of(&image)?.name,
            losses: super::receiver::losses_of(cluster)?,
            timeout_s: job.timeout.as_secs(),
            depth: pace.depth,
        })?;
        if other == own.to_string() && name == image.name {
            let why = "the target is this very image: name another cluster, or another image with --as";
            return Err(Error::refused(format!("send image {name}"), why));
        }
        let target = format!("{other}:{name}");
        let report =
            Report { image: image.name.clone(), target: name, dry_run: job.dry_run, ..Report::default() };
        let (here, there) = Default::default();
        Ok(Self { cluster, remote, job, pace, image, own, target, here, there, now_ms: 0, report })
    }

    fn all(mut self, named: Option<Snapshot>) -> Result<Report, Error> {
        let _turn = (!self.job.dry_run)
            .then(|| take_turn(&self.cluster.contact, self.image.id, &self.target))
            .transpose()?;
        self.look()?;
        let base = self.bases().next().cloned();
        if self.there.is_foreign && base.is_none() {
            return Err(StreamError::Unrelated(self.report.target).into());
        }
        if self.there.is_foreign {
            let warning =
                "the target's earlier snapshots were not sent from this image, so no run will prune them";
            self.report.warnings.push(warning.into());
        }
        if self.there.needs_all {
            let warning = "one of the clusters has given data up since the last run: everything is sent again, and earlier \
                           backups may be wrong";
            self.report.warnings.push(warning.into());
        }
        if self.job.dry_run {
            let base = base.map(|base| self.point(&base));
            self.remote.ask::<()>(&Request::Check { base })?;
        }
        let cut = self.cut_off(named.as_ref());
        self.prune(cut.as_ref())?;
        if let Some(step) = cut {
            self.resume(&step)?;
        }
        let snapshot = match named {
            Some(snapshot) => snapshot,
            None => self.take_snapshot()?,
        };
        if !self.common().any(|common| common.key() == snapshot.key()) {
            let base = self.bases().next().cloned();
            self.transfer(&Step { snapshot, base, from: 0 })?;
        } else if self.there.unfinished.is_some() && !self.job.dry_run {
            self.remote.ask::<()>(&Request::Abort)?;
        }
        self.prune(None).map(|()| self.report)
    }

    /// Reads both sides.
    fn look(&mut self) -> Result<(), Error> {
        self.there = self.remote.ask(&Request::Inspect)?;
        self.now_ms = self.cluster.clock()?.date_ms;
        let visible = self.cluster.snapshots(self.image.id)?.into_iter().filter(|snapshot| !snapshot.hidden);
        self.here = visible.map(|snapshot| (identity(self.own, &snapshot), snapshot)).collect();
        Ok(())
    }

    fn point(&self, snapshot: &Snapshot) -> Point {
        Point { id: identity(self.own, snapshot), name: snapshot.name.clone() }
    }

    /// The source's snapshots that the target has too, the last to arrive first.
    fn common(&self) -> impl Iterator<Item = &Snapshot> {
        self.there.snapshots.iter().rev().filter_map(|backup| self.here.get(&backup.point.id))
    }

    /// Those of them that a difference may build on.
    fn bases(&self) -> impl Iterator<Item = &Snapshot> {
        self.common().filter(|_| !self.there.needs_all)
    }

    /// Whether a run has taken this snapshot for this target.
    fn is_own(&self, snapshot: &Snapshot) -> bool {
        snapshot.sent_to.as_ref() == Some(&self.target)
    }

    fn is_name_there(&self, name: &str) -> bool {
        self.there.snapshots.iter().any(|backup| backup.point.name == name)
    }

    /// The rest of a transfer that was cut off, if it can still be sent.
    fn cut_off(&self, named: Option<&Snapshot>) -> Option<Step> {
        let record = self.there.unfinished.as_ref().filter(|record| record.reached_bytes > 0)?;
        let (base, snapshot) = record.stream.split_once("..")?;
        let snapshot = self.here.get(snapshot).filter(|snapshot| match named {
            Some(named) => named.key() == snapshot.key(),
            None => self.is_own(snapshot) && !self.is_name_there(&snapshot.name),
        })?;
        let base = match base {
            "" => None,
            id => Some(self.bases().find(|common| identity(self.own, common) == id)?.clone()),
        };
        Some(Step { snapshot: snapshot.clone(), base, from: record.reached_bytes })
    }

    fn resume(&mut self, step: &Step) -> Result<(), Error> {
        let sent = self.transfer(step);
        // A snapshot that cannot be read must not hold up every later run.
        if matches!(sent, Err(Error::ImageIo { .. })) && self.is_own(&step.snapshot) {
            let _ = self.cluster.remove_snapshot(&step.snapshot);
        }
        sent
    }

    /// In a dry run, one that stands for the image itself.
    fn take_snapshot(&mut self) -> Result<Snapshot, Error> {
        let undated = self.now_ms.abs_diff(self.there.now_ms) > CLOCKS_APART_MAX_MS;
        if undated {
            let [here, there] = [self.now_ms, self.there.now_ms].map(meta::date::date);
            self.report.warnings.push(format!(
                "the source's time is {here} and the target's {there}: this backup counts for no period"
            ));
        }
        let (image, now_ms, sent_to) = (self.image.id, self.now_ms, Some(self.target.clone()));
        let mut taken: BTreeSet<String> = self.here.values().map(|snapshot| snapshot.name.clone()).collect();
        loop {
            let name = dated_name("send", now_ms, |name| taken.contains(name) || self.is_name_there(name));
            if self.job.dry_run {
                let lineage = placement::layers::Lineage { layer: wire::Layer::MAX, gaps: Vec::new() };
                return Ok(Snapshot {
                    image,
                    lineage,
                    name,
                    created_ms: now_ms,
                    sent_to,
                    undated,
                    ..Snapshot::default()
                });
            }
            let purpose = Purpose::Send { target: self.target.clone(), undated };
            match take_marked(self.cluster, image, name.clone(), now_ms, purpose) {
                // A run for another target has begun in the same second.
                Err(Error::Plan(AdminError::Exists { .. })) => taken.insert(name),
                result => return result,
            };
        }
    }

    fn transfer(&mut self, Step { snapshot, base, from }: &Step) -> Result<(), Error> {
        let (point, base) = (self.point(snapshot), base.as_ref());
        let source = match self.job.dry_run && !self.here.contains_key(&point.id) {
            true => Source::unguarded(self.cluster, &self.image)?,
            false => Source::of_snapshot(self.cluster, &self.image, snapshot, base)?,
        };
        // Another host may have dated a snapshot that was taken by hand.
        let undated = snapshot.undated
            || snapshot.created_ms > self.now_ms.min(self.there.now_ms) + CLOCKS_APART_MAX_MS;
        let sent = Outgoing::find(self.cluster, &source, base, *from, self.pace.stop).and_then(|stream| {
            if self.job.dry_run {
                return Ok((stream.estimate().data_bytes, None));
            }
            self.remote.import(undated, |line| Ok(stream.write(self.cluster, line, self.pace)?.data_bytes))
        });
        let ((data_bytes, kept_as), _) = source.close(&Unattended, self.cluster, sent)?;
        self.report.warnings.extend(kept_as.map(|name| {
            format!("the last backup had been removed from the target: what the image held there is kept as snapshot {name}")
        }));
        let base = base.map(|base| base.name.clone());
        self.report.transfers.push(Transfer {
            snapshot: snapshot.name.clone(),
            base,
            resumed_bytes: *from,
            data_bytes,
        });
        if !self.job.dry_run {
            return self.look();
        }
        self.here.insert(point.id.clone(), snapshot.clone());
        self.there.snapshots.push(Backup {
            point,
            time_ms: (!undated).then_some(snapshot.created_ms),
            may_go: true,
        });
        Ok(())
    }

    /// Removes what runs have made and nobody needs. What is being read is left to the next run.
    fn prune(&mut self, next: Option<&Step>) -> Result<(), Error> {
        // The newest of its own, too: a base that was taken by hand may be removed by hand.
        let bases = self.common().take(1).chain(self.common().find(|common| self.is_own(common)));
        let needed = bases.chain(next.into_iter().flat_map(|step| step.base.iter().chain([&step.snapshot])));
        let needed: BTreeSet<String> = needed.map(|snapshot| identity(self.own, snapshot)).collect();

        let spare =
            self.here.iter().filter(|(id, own)| self.is_own(own) && !own.protected && !needed.contains(*id));
        let spare = spare.map(|(_, snapshot)| snapshot.clone()).collect();
        for snapshot in users::unread(self.cluster, spare)? {
            match if self.job.dry_run { Ok(()) } else { self.cluster.remove_snapshot(&snapshot) } {
                Ok(()) | Err(Error::Plan(AdminError::NotFound { .. })) => {}
                Err(error) => return Err(error),
            }
            self.here.remove(&identity(self.own, &snapshot));
            self.report.pruned_source.push(snapshot.name);
        }

        let backups: Vec<&Backup> = self.there.snapshots.iter().filter(|backup| backup.may_go).collect();
        let times: Vec<Option<u64>> = backups.iter().map(|backup| backup.time_ms).collect();
        let surplus = self.job.keep.surplus(&times).into_iter().map(|at| &backups[at].point);
        let surplus: Vec<&Point> = surplus.filter(|point| !needed.contains(&point.id)).collect();
        let gone: Vec<String> = match self.job.dry_run || surplus.is_empty() {
            true => surplus.iter().map(|point| point.name.clone()).collect(),
            false => self
                .remote
                .ask(&Request::Prune { ids: surplus.iter().map(|point| point.id.clone()).collect() })?,
        };
        self.there.snapshots.retain(|backup| !gone.contains(&backup.point.name));
        self.report.pruned_target.extend(gone);
        Ok(())
    }
}
