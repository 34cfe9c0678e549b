//! One run of `image send`. It relies on no state of its own: each step follows from the snapshots of both sides, so a run
//! continues from wherever the last one stopped.
//!
//! A run finishes a transfer that was cut off, takes a snapshot, and sends it against the newest one that both sides have.
//! It prunes before and after, so a lower number to keep also helps a target that is full.
//!
//! Backups share blocks, so a new one inherits what the target has lost. A run therefore has its backup verified, and sends
//! such blocks again. Invariant: nothing is pruned on the target unless its newest backup has just passed that check.

use super::format::Point;
use super::identity;
use super::keep::Keep;
use super::receiver::{Backup, Hello, Request, State, VERSION};
use super::remote::{Remote, Route};
use super::send::Outgoing;
use super::source::{Source, take_marked};
use super::turn::Turn;
use crate::cluster::Cluster;
use crate::context::Unattended;
use crate::data::transfer::{LostRange, OnLost, Pace};
use crate::error::StreamError;
use crate::units::ByteSize;
use crate::words::dated_name;
use crate::{Error, users};
use client::OpenMode;
use meta::txn::AdminError;
use meta::txn::edit::Purpose;
use placement::Image;
use placement::layers::Snapshot;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::ClusterId;

/// By how much the clocks of the two clusters may differ before a snapshot's time is not trusted, in milliseconds.
const CLOCKS_APART_MAX_MS: u64 = 15 * 60_000;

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
    /// The ranges of the backup that the target had lost, and that were sent again.
    pub repaired: Vec<LostRange>,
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

    let target = job.name.as_ref().unwrap_or(&image.name).clone();
    let mut turn = Turn::new(image.id, &job.route, &target);
    let mut report = Report { image: image.name.clone(), target, dry_run: job.dry_run, ..Report::default() };
    let mut session = || {
        let mut remote = Remote::start(&cluster.contact, &job.route, job.timeout, pace.stop)?;
        let run = Run::begin(cluster, &mut remote, job, image.clone(), pace, &mut report);
        run.and_then(|run| run.all(&mut turn, named.clone())).map_err(|error| remote.fail(error))
    };
    // It ends, because each restart has removed the one snapshot that could be resumed.
    let result = loop {
        match session() {
            Ok(Ending::Restart) => {}
            ended => break ended,
        }
    };

    if !job.dry_run {
        turn.end(cluster, result.as_ref().err());
    }
    result.map(|_| report)
}

/// How a session with a receiver has ended.
enum Ending {
    Done,
    /// A stream was given up halfway, which ends its receiver. The run goes on with another.
    Restart,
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
    report: &'a mut Report,
}

impl<'a> Run<'a> {
    fn begin(
        cluster: &'a mut Cluster,
        remote: &'a mut Remote,
        job: &'a Job,
        image: Image,
        pace: Pace<'a>,
        report: &'a mut Report,
    ) -> Result<Self, Error> {
        let own = cluster.id()?;
        let name = report.target.clone();
        let original_id = cluster.options(image.id)?.original_id.unwrap_or(image.id);
        let other: String = remote.ask(&Hello {
            version: VERSION,
            name: name.clone(),
            source: format!("{own}:{original_id}:{}", image.created_ms),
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
        let (here, there) = Default::default();
        Ok(Self { cluster, remote, job, pace, image, own, target, here, there, now_ms: 0, report })
    }

    fn all(mut self, turn: &mut Turn, named: Option<Snapshot>) -> Result<Ending, Error> {
        if !self.job.dry_run {
            turn.take(self.cluster, &self.target)?;
        }
        self.look()?;
        self.check_target()?;
        if self.there.is_unfinished_stale {
            self.abort_unfinished()?;
        }

        let cut = self.cut_off(named.as_ref());
        self.prune_source(cut.as_ref())?;
        self.prune_target_if_whole(cut.as_ref())?;
        if let Some(step) = cut {
            match self.transfer(&step) {
                // A snapshot that cannot be read must not hold up the next: the image may have been repaired since.
                Err(error) if error.is_lost_block() && named.is_none() => {
                    self.cluster.remove_snapshot(&step.snapshot)?;
                    self.warn(format!(
                        "snapshot {} of an earlier run was given up: {error}",
                        step.snapshot.name
                    ));
                    return Ok(Ending::Restart);
                }
                sent => sent?,
            }
        }

        let snapshot = match named {
            Some(snapshot) => snapshot,
            None => self.take_snapshot()?,
        };
        if self.common().any(|common| common.key() == snapshot.key()) {
            self.abort_unfinished()?;
        } else {
            let base = self.bases().next().cloned();
            self.transfer(&Step { snapshot: snapshot.clone(), base, from: 0 })?;
        }

        self.finish(&snapshot).map(|()| Ending::Done)
    }

    fn warn(&mut self, warning: impl Into<String>) {
        let warning = warning.into();
        if !self.report.warnings.contains(&warning) {
            self.report.warnings.push(warning);
        }
    }

    /// Refuses a target that cannot take the backup, and warns of what is unusual about it.
    fn check_target(&mut self) -> Result<(), Error> {
        let base = self.bases().next().map(|base| self.point(base));
        if self.there.is_foreign && base.is_none() {
            return Err(StreamError::Unrelated(self.report.target.clone()).into());
        }
        if self.job.verify && !self.there.can_repair {
            return Err(Error::refused("verify the backup", "the receiver is too old for that: update it"));
        }

        if self.there.is_foreign {
            self.warn(
                "the target's earlier snapshots were not sent from this image, so no run will prune them",
            );
        }
        if let Some(backup) = &self.there.before_loss {
            self.warn(format!(
                "the source has given data up since the last run: everything is sent again, and may be wrong. Backup {backup} \
                 stays, protected, until you unprotect it on the target"
            ));
        } else if self.there.needs_all {
            self.warn(
                "one of the clusters has given data up since the last run: everything is sent again, and earlier \
                 backups may be wrong",
            );
        }
        if !self.there.can_repair {
            self.warn("the receiver is too old to look for lost blocks in the backups: update it");
        }

        if self.job.dry_run {
            self.remote.ask::<()>(&Request::Check { base })?;
        }
        Ok(())
    }

    fn abort_unfinished(&mut self) -> Result<(), Error> {
        if self.there.unfinished.take().is_some() && !self.job.dry_run {
            self.remote.ask::<()>(&Request::Abort)?;
        }
        Ok(())
    }

    /// Makes sure that the backup of this snapshot is whole, and prunes behind it.
    fn finish(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let backup = self.point(snapshot);
        // A repair would make an older backup the newest, and would pass for the full stream that `needs_all` asks for.
        let is_newest = self.newest().is_some_and(|newest| newest.id == backup.id);
        let going = if is_newest { self.surplus(None) } else { Vec::new() };

        let mut lost = self.verify(&backup, &going, self.job.verify)?;
        if is_newest && !lost.is_empty() {
            self.repair(snapshot, lost)?;
            lost = self.verify(&backup, &going, false)?;
        }
        if !lost.is_empty() {
            return Err(StreamError::Damaged(backup.name).into());
        }

        self.prune_source(None)?;
        if is_newest { self.prune_target(going) } else { self.prune_target_if_whole(None) }
    }

    /// The last backup of this source, which no rule prunes, if it can be trusted.
    fn newest(&self) -> Option<Point> {
        if self.there.needs_all {
            return None;
        }
        let is_ours = |backup: &&Backup| backup.may_go || self.here.contains_key(&backup.point.id);
        self.there.snapshots.iter().rfind(is_ours).map(|backup| backup.point.clone())
    }

    /// See `Request::Verify`.
    fn verify(&mut self, backup: &Point, going: &[Point], all: bool) -> Result<Vec<LostRange>, Error> {
        if self.job.dry_run || !self.there.can_repair {
            return Ok(Vec::new());
        }
        let going = going.iter().map(|point| point.id.clone()).collect();
        self.remote.ask(&Request::Verify { id: backup.id.clone(), going, all })
    }

    /// Has the target replace its copy of a snapshot by one in which these ranges are written again.
    fn repair(&mut self, snapshot: &Snapshot, lost: Vec<LostRange>) -> Result<(), Error> {
        let undated = self.is_undated(snapshot);
        let source = Source::of_snapshot(self.cluster, &self.image, snapshot, None)?;
        let sent =
            Outgoing::repair(self.cluster, &source, &lost).and_then(|stream| self.send(&stream, undated));
        source.close(&Unattended, self.cluster, sent)?;

        self.warn(format!(
            "the target had lost {} of backup {}, which were sent again. Earlier backups may still lack them: see \
             `drystone status` there",
            ByteSize(lost.iter().map(|range| range.length).fold(0, u64::saturating_add)),
            snapshot.name
        ));
        self.report.repaired = lost;
        self.look()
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
        // A repair is not resumed: the target may have lost other ranges by now.
        let (base, snapshot) = record.stream.split_once("..").filter(|(base, snapshot)| base != snapshot)?;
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

    /// Another host may have dated a snapshot that was taken by hand.
    fn is_undated(&self, snapshot: &Snapshot) -> bool {
        snapshot.undated || snapshot.created_ms > self.now_ms.min(self.there.now_ms) + CLOCKS_APART_MAX_MS
    }

    /// Returns the bytes of data in the stream.
    fn send(&mut self, stream: &Outgoing<'_>, undated: bool) -> Result<u64, Error> {
        if self.job.dry_run {
            return Ok(stream.estimate(self.cluster, self.pace.stop)?.data_bytes);
        }

        let (moved, kept_as) = self
            .remote
            .import(undated, |line| stream.write(self.cluster, line, &mut OnLost::Fail, self.pace))?;
        if let Some(name) = kept_as {
            self.warn(format!(
                "the last backup had been removed from the target: what the image held there is kept as snapshot {name}"
            ));
        }
        Ok(moved.data_bytes)
    }

    fn transfer(&mut self, Step { snapshot, base, from }: &Step) -> Result<(), Error> {
        let (point, base) = (self.point(snapshot), base.as_ref());
        let source = match self.job.dry_run && !self.here.contains_key(&point.id) {
            true => Source::unguarded(self.cluster, &self.image)?,
            false => Source::of_snapshot(self.cluster, &self.image, snapshot, base)?,
        };
        let undated = self.is_undated(snapshot);
        let sent = Outgoing::find(self.cluster, &source, base, *from, self.pace.stop)
            .and_then(|stream| self.send(&stream, undated));
        let (data_bytes, _) = source.close(&Unattended, self.cluster, sent)?;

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
        self.there.needs_all = false;
        self.here.insert(point.id.clone(), snapshot.clone());
        self.there.snapshots.push(Backup {
            point,
            time_ms: (!undated).then_some(snapshot.created_ms),
            may_go: true,
        });
        Ok(())
    }

    /// The identities of the snapshots that this step or a later run builds on.
    fn needed(&self, next: Option<&Step>) -> BTreeSet<String> {
        // The newest of its own, too: a base that was taken by hand may be removed by hand.
        let bases = self.common().take(1).chain(self.common().find(|common| self.is_own(common)));
        let needed = bases.chain(next.into_iter().flat_map(|step| step.base.iter().chain([&step.snapshot])));
        needed.map(|snapshot| identity(self.own, snapshot)).collect()
    }

    /// Removes the snapshots that runs have taken and nobody needs. What is being read is left to the next run.
    fn prune_source(&mut self, next: Option<&Step>) -> Result<(), Error> {
        let needed = self.needed(next);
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
        Ok(())
    }

    /// The backups that no rule keeps, and nothing builds on.
    fn surplus(&self, next: Option<&Step>) -> Vec<Point> {
        let needed = self.needed(next);
        let backups: Vec<&Backup> = self.there.snapshots.iter().filter(|backup| backup.may_go).collect();
        let times: Vec<Option<u64>> = backups.iter().map(|backup| backup.time_ms).collect();
        let surplus = self.job.keep.surplus(&times).into_iter().map(|at| &backups[at].point);
        surplus.filter(|point| !needed.contains(&point.id)).cloned().collect()
    }

    fn prune_target_if_whole(&mut self, next: Option<&Step>) -> Result<(), Error> {
        let surplus = self.surplus(next);
        if let Some(newest) = self.newest()
            && !surplus.is_empty()
            && self.verify(&newest, &surplus, false)?.is_empty()
        {
            self.prune_target(surplus)?;
        }
        Ok(())
    }

    fn prune_target(&mut self, surplus: Vec<Point>) -> Result<(), Error> {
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
