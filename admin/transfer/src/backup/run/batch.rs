//! Takes some units through a run: their snapshots, their streams and their points.
//!
//! Most images have not changed. Each of those costs one scan at the source, and shares its transactions with the rest of the batch.

use super::Run;
use super::prune;
use super::selection::{Member, Unit};
use super::snapshots;
use super::transfer::Puller;
use crate::backup::commit::{commit_each, commit_to_images};
use crate::backup::scans::Scanner;
use crate::backup::site::Snapshots;
use crate::stream::receive::find_image;
use admin_cluster::words::dated_name;
use admin_cluster::{Error, Failure as _, Kind};
use meta::backup::POINT_PREFIX;
use meta::backup::txn::Batch;
use meta::backup::txn::copies::identity;
use meta::backup::txn::pull::PullEdit;
use meta::backup::txn::standby::{self, CompletePoint, Standby};
use meta::txn::edit::Edit;
use meta::txn::snapshots::GROUP_MAX;
use meta::txn::{AdminError, Keys};
use placement::files::is_volume;
use placement::layers::{Snapshot, Stage};
use std::collections::BTreeMap;
use wire::control::MetaRequest;
use wire::{ClusterId, ImageId, Layer};

/// How far a member's snapshot has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// It needs a stream, unless a scan finds it unchanged.
    Pending,
    /// It has the contents of the standby's snapshot at `base`, which is the last point or not.
    Unchanged { base: Layer, is_of_point: bool },
    /// The standby has it. `is_fresh`: it has come in this run.
    Arrived { is_unchanged: bool, is_fresh: bool },
}

/// A member on its way to a point.
pub(super) struct Task<'a> {
    pub member: Member<'a>,
    /// The number of its standby, once it has one.
    pub standby: Option<ImageId>,
    /// The source's snapshot for the point.
    snapshot: Option<Snapshot>,
    progress: Progress,
    /// See `CompletePoint::has_handover`.
    has_handover: bool,
}

/// What has become of a unit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Open,
    /// Its last point is the source's last state.
    Complete,
    /// The pool has no room, which pruning may make.
    OutOfRoom,
    Failed,
}

pub(super) struct UnitWork<'a> {
    group: Option<&'a str>,
    /// See `Unit::every_s`.
    every_s: u64,
    pub tasks: Vec<Task<'a>>,
    pub outcome: Outcome,
}

impl<'a> UnitWork<'a> {
    fn new(unit: &'a Unit<'a>) -> Self {
        let task = |member: &Member<'a>| Task {
            member: *member,
            standby: member.local.map(|standby| standby.id()),
            snapshot: None,
            progress: Progress::Pending,
            has_handover: false,
        };
        Self {
            group: unit.group.as_deref(),
            every_s: unit.every_s,
            tasks: unit.members.iter().map(task).collect(),
            outcome: if unit.is_due { Outcome::Open } else { Outcome::Complete },
        }
    }

    /// Fails all members for the fault of one.
    fn fail(&mut self, run: &Run<'_>, culprit: &str, why: impl std::fmt::Display) {
        if self.outcome != Outcome::Open {
            return;
        }

        self.outcome = Outcome::Failed;
        for name in self.tasks.iter().map(|task| task.member.name()) {
            if name == culprit {
                run.fail(name, &why);
            } else {
                run.fail(name, format_args!("it is in one group with {culprit}, which has failed"));
            }
        }
    }

    fn first_name(&self) -> &'a str {
        self.tasks.first().map_or("", |task| task.member.name())
    }

    fn has_arrived(&self) -> bool {
        self.outcome == Outcome::Open
            && self.tasks.iter().all(|task| matches!(task.progress, Progress::Arrived { .. }))
    }
}

/// The place of a task.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TaskIndex {
    unit: usize,
    /// Among the tasks of that unit.
    task: usize,
}

struct BatchWork<'a> {
    run: &'a Run<'a>,
    puller: Puller<'a>,
    local_cluster: ClusterId,
    units: Vec<UnitWork<'a>>,
    /// The time of the batch's points.
    time_ms: u64,
}

/// An error is one that ends the run. Those of single images go to its report.
pub(super) fn pull<'a>(run: &'a Run<'a>, units: &'a [Unit<'a>]) -> Result<(), Error> {
    let mut puller = Puller::connect(run)?;
    run.lock.check(&mut puller.local)?;
    let local_cluster = puller.local.id()?;
    let mut work = BatchWork {
        run,
        puller,
        local_cluster,
        units: units.iter().map(UnitWork::new).collect(),
        time_ms: run.now_ms(),
    };

    work.refuse_impossible();
    work.follow_settings()?;
    let keys = work.puller.local.keys(&standby::reads(&work.standbys()))?;
    let remote = work.read_remote()?;

    work.take_snapshots(&keys, &remote)?;
    work.find_unchanged(&keys, &remote)?;
    work.add_unchanged()?;
    work.complete_arrived()?;

    for unit in 0..work.units.len() {
        let UnitWork { outcome, every_s, .. } = work.units[unit];
        // Whether the first unit gives way was decided before the batch began.
        if unit > 0 && outcome == Outcome::Open && run.gives_way(every_s) {
            break;
        }

        work.stream(unit, &remote)?;
        work.complete_arrived()?;
    }
    snapshots::record(&mut work.puller, &work.units, &remote, work.time_ms)?;
    prune::both_sites(&mut work.puller, &work.units)
}

impl<'a> BatchWork<'a> {
    /// The tasks of the units that have neither failed nor ended.
    fn open_tasks(&self) -> Vec<TaskIndex> {
        let open = self.units.iter().enumerate().filter(|(_, unit)| unit.outcome == Outcome::Open);
        open.flat_map(|(unit, work)| (0..work.tasks.len()).map(move |task| TaskIndex { unit, task }))
            .collect()
    }

    fn task(&self, TaskIndex { unit, task }: TaskIndex) -> &Task<'a> {
        &self.units[unit].tasks[task]
    }

    fn task_mut(&mut self, TaskIndex { unit, task }: TaskIndex) -> &mut Task<'a> {
        &mut self.units[unit].tasks[task]
    }

    fn fail(&mut self, index: TaskIndex, why: impl std::fmt::Display) {
        let name = self.task(index).member.name();
        self.units[index.unit].fail(self.run, name, why);
    }

    fn standbys(&self) -> Vec<ImageId> {
        self.units.iter().flat_map(|unit| &unit.tasks).filter_map(|task| task.standby).collect()
    }

    fn read_remote(&mut self) -> Result<Snapshots, Error> {
        let images =
            Vec::from_iter(self.open_tasks().into_iter().map(|index| self.task(index).member.remote.id()));
        Snapshots::read(&mut self.puller.source, &images)
    }

    fn origin(&self, snapshot: &Snapshot) -> String {
        identity(self.run.remote.cluster, snapshot)
    }

    fn refuse_impossible(&mut self) {
        for index in self.open_tasks() {
            if self.units[index.unit].tasks.len() > GROUP_MAX {
                self.fail(index, format_args!("its group has more than {GROUP_MAX} images"));
            } else {
                self.refuse_if_silent(index);
            }
        }
    }

    /// Returns whether the task's pool has timed out earlier in the run.
    fn refuse_if_silent(&mut self, index: TaskIndex) -> bool {
        let is_silent = self.run.tally().silent_pools.contains(&self.task(index).member.remote.image.pool);
        if is_silent {
            self.fail(index, "another image of its pool has timed out");
        }
        is_silent
    }

    /// Commits a step for each of these tasks, and returns the results.
    fn commit(
        &mut self,
        indexes: &[TaskIndex],
        plan: impl Fn(&Task<'a>, Standby<'_>) -> Result<MetaRequest, AdminError>,
    ) -> Result<Vec<Result<(), AdminError>>, Error> {
        let tasks = Vec::from_iter(indexes.iter().map(|index| &self.units[index.unit].tasks[index.task]));
        let image_of = |task: &&Task<'a>| task.standby.unwrap_or_default();
        commit_to_images(&mut self.puller.local, &tasks, image_of, |keys, task| {
            plan(task, Standby::following(keys, image_of(task), &task.member.upstream(self.run))?)
        })
    }

    fn follow_settings(&mut self) -> Result<(), Error> {
        let mut known = self.open_tasks();
        known.retain(|index| self.task(*index).standby.is_some());
        self.follow_settings_of(&known)
    }

    fn follow_settings_of(&mut self, indexes: &[TaskIndex]) -> Result<(), Error> {
        let run = self.run;
        let results = self.commit(indexes, |Task { member, .. }, standby| {
            standby.follow(&member.upstream(run), &run.remote.original(member.remote))
        })?;

        for (index, result) in indexes.iter().zip(results) {
            if let Err(error) = result {
                self.fail(*index, error);
            }
        }
        Ok(())
    }

    /// Snapshots all members at once. A demoted image has its last snapshot already.
    fn take_snapshots(&mut self, keys: &Keys, remote: &Snapshots) -> Result<(), Error> {
        let mut names = Vec::new();
        let mut by_unit: BTreeMap<usize, Vec<TaskIndex>> = BTreeMap::new();
        for index in self.open_tasks() {
            let Task { member, standby, .. } = *self.task(index);
            let theirs = remote.of(member.remote.id());
            names.extend(theirs.iter().map(|snapshot| snapshot.name.clone()));
            if let Some(standby) = standby {
                names.extend(standby::snapshots_of(keys, standby)?.into_iter().map(|snapshot| snapshot.name));
            }

            if !member.remote.is_demoted() {
                by_unit.entry(index.unit).or_default().push(index);
                continue;
            }
            match theirs
                .iter()
                .find(|snapshot| Some(snapshot.lineage.layer) == member.remote.replica.handover)
            {
                Some(handover) => self.task_mut(index).snapshot = Some(handover.clone()),
                None => self.fail(index, "the snapshot of its demotion was removed"),
            }
        }
        by_unit.retain(|unit, _| self.units[*unit].outcome == Outcome::Open);

        let all = Vec::from_iter(by_unit.values().flatten().copied());
        let images = Vec::from_iter(all.iter().map(|index| self.task(*index).member.remote.id()));
        self.puller.source.flush_or_warn(images)?;

        let prefix = format!("{POINT_PREFIX}{}", self.run.name());
        self.time_ms = self.run.now_ms();
        let name = dated_name(&prefix, self.time_ms, &names);
        if all.is_empty() || self.snapshot(&all, &name)?.is_ok() {
            return Ok(());
        }

        // One image that allows no snapshot must not cost the others theirs. Another site's job may also have taken the name.
        names.push(name);
        let name = dated_name(&prefix, self.time_ms, &names);
        for (unit, indexes) in by_unit {
            if let Err(error) = self.snapshot(&indexes, &name)? {
                let first = self.units[unit].first_name();
                self.units[unit].fail(self.run, first, error);
            }
        }
        Ok(())
    }

    /// The inner error is the source's refusal.
    fn snapshot(&mut self, indexes: &[TaskIndex], name: &str) -> Result<Result<(), AdminError>, Error> {
        let edit = PullEdit::TakeSnapshots {
            puller: self.run.job.puller.clone(),
            images: indexes.iter().map(|index| self.task(*index).member.remote.id()).collect(),
            name: name.to_owned(),
            created_ms: self.time_ms,
            exempt: self.run.is_metered,
        };

        let source = &mut self.puller.source;
        let taken: Vec<Snapshot> = match source.edit(Edit::Pull(edit)) {
            Err(Error::Plan(refusal)) => return Ok(Err(refusal)),
            taken => taken?,
        };
        source.settle(source.committed())?;

        for (index, snapshot) in indexes.iter().zip(taken) {
            self.task_mut(*index).snapshot = Some(snapshot);
        }
        Ok(Ok(()))
    }

    /// Finds the members that need no stream, and whether the source has all of each demoted one.
    fn find_unchanged(&mut self, keys: &Keys, remote: &Snapshots) -> Result<(), Error> {
        let run = self.run;
        let should_stop = || run.is_stopped();
        let mut scanners = [Scanner::new(&should_stop), Scanner::new(&should_stop)];
        let mut bases = Vec::new();

        for index in self.open_tasks() {
            let Some(Ok(standby)) = self.task(index).standby.map(|standby| Standby::read(keys, standby))
            else {
                continue;
            };
            if self.refuse_if_silent(index) {
                continue;
            }

            let theirs = remote.of(self.task(index).member.remote.id());
            match self.compare(index, &standby, theirs, &mut scanners) {
                Ok(base) => bases.extend(base.map(|base| (index, base))),
                Err(error) => {
                    let error = run.triage(self.task(index).member.remote, error)?;
                    self.fail(index, error);
                }
            }
        }

        let [of_source, of_local] = scanners;
        of_source.close(&mut self.puller.source);
        of_local.close(&mut self.puller.local);
        self.confirm_scans(&bases)
    }

    /// Returns the source's snapshot that the new one was found equal to.
    fn compare(
        &mut self,
        index: TaskIndex,
        standby: &Standby<'_>,
        theirs: &[Snapshot],
        [of_source, of_local]: &mut [Scanner<'_>; 2],
    ) -> Result<Option<Snapshot>, Error> {
        let Some(snapshot) = self.task(index).snapshot.clone() else { return Ok(None) };
        let image = &self.task(index).member.remote.image;
        let own = standby.snapshots()?;
        let local_cluster = self.local_cluster;
        let remote_cluster = self.run.remote.cluster;
        let counterpart = |own: &Snapshot| {
            let wanted = identity(local_cluster, own);
            theirs.iter().find(|their| identity(remote_cluster, their) == wanted)
        };

        if let Some(handover) = own.iter().find(|own| Some(own.lineage.layer) == standby.replica.handover) {
            let is_their_point = |own: &&Snapshot| counterpart(own).is_some_and(Snapshot::is_point);
            self.task_mut(index).has_handover = match own.iter().rfind(is_their_point) {
                Some(point) if point == handover => true,
                Some(point) => of_local.has_no_writes_since(
                    &mut self.puller.local,
                    &standby.image,
                    handover,
                    point,
                    self.run.stop,
                )?,
                None => false,
            };
        }

        let last_point = own.iter().rfind(|own| own.is_point());
        if last_point.and_then(counterpart) == Some(&snapshot) {
            self.task_mut(index).progress = Progress::Arrived { is_unchanged: true, is_fresh: false };
            return Ok(None);
        }

        if !snapshots::missing(self.run, local_cluster, &own, theirs).is_empty() {
            return Ok(None);
        }

        // A volume's stream also carries its record of lost data.
        let settled = standby
            .settled_at()?
            .filter(|_| !is_volume(&image.name) && standby.replica.is_trusted(self.run.losses));
        let Some(settled) = settled else { return Ok(None) };
        let Some(base) = counterpart(&settled).filter(|base| **base != snapshot) else { return Ok(None) };
        if !of_source.is_equal(&mut self.puller.source, image, Some(&snapshot), base)? {
            return Ok(None);
        }

        let is_of_point = last_point == Some(&settled);
        self.task_mut(index).progress = Progress::Unchanged { base: settled.lineage.layer, is_of_point };
        Ok(Some(base.clone()))
    }

    /// A scan proves nothing if one of its two snapshots was removed meanwhile.
    fn confirm_scans(&mut self, bases: &[(TaskIndex, Snapshot)]) -> Result<(), Error> {
        let images = Vec::from_iter(bases.iter().map(|(_, base)| base.image));
        let present = Snapshots::read(&mut self.puller.source, &images)?;

        for (index, base) in bases {
            let exists = |scanned: &Snapshot| {
                present.of(base.image).iter().any(|snapshot| snapshot.lineage == scanned.lineage)
            };
            if !exists(base) || !self.task(*index).snapshot.as_ref().is_some_and(exists) {
                self.task_mut(*index).progress = Progress::Pending;
            }
        }
        Ok(())
    }

    /// Gives the unchanged members their snapshots. One for which that is refused gets a stream.
    fn add_unchanged(&mut self) -> Result<(), Error> {
        let mut unchanged = self.open_tasks();
        unchanged.retain(|index| matches!(self.task(*index).progress, Progress::Unchanged { .. }));

        let remote_cluster = self.run.remote.cluster;
        let time_ms = self.time_ms;
        let results = self.commit(&unchanged, |task, standby| match (task.progress, &task.snapshot) {
            (Progress::Unchanged { base, .. }, Some(snapshot)) => {
                standby.add_unchanged(base, &snapshot.name, &identity(remote_cluster, snapshot), time_ms)
            }
            _ => Err(AdminError::not_found("snapshot", task.member.name())),
        })?;

        for (index, result) in unchanged.into_iter().zip(results) {
            let task = self.task_mut(index);
            task.progress = match (task.progress, result) {
                (Progress::Unchanged { is_of_point, .. }, Ok(())) => {
                    Progress::Arrived { is_unchanged: is_of_point, is_fresh: true }
                }
                _ => Progress::Pending,
            };
        }
        Ok(())
    }

    /// Pulls what a unit lacks, up to its first failure.
    fn stream(&mut self, unit: usize, remote: &Snapshots) -> Result<(), Error> {
        for index in (0..self.units[unit].tasks.len()).map(|task| TaskIndex { unit, task }) {
            let is_wanted =
                self.units[unit].outcome == Outcome::Open && self.task(index).progress == Progress::Pending;
            if !is_wanted || self.refuse_if_silent(index) {
                continue;
            }

            if let Err(error) = self.stream_member(index, remote) {
                let error = self.run.triage(self.task(index).member.remote, error)?;
                self.fail(index, &error);
                if error.kind() == Kind::Full {
                    self.units[unit].outcome = Outcome::OutOfRoom;
                    self.discard_stream(index)?;
                }
            }
        }
        Ok(())
    }

    /// Frees what has arrived of a stream that does not fit, which would keep the pool full for all other images.
    fn discard_stream(&mut self, index: TaskIndex) -> Result<(), Error> {
        let name = self.task(index).member.local_name();
        self.task_mut(index).standby = find_image(&mut self.puller.local, name)?.map(|image| image.id);
        if self.task(index).standby.is_none() {
            return Ok(());
        }

        for result in self.commit(&[index], |_, standby| standby.discard_stream())? {
            if let Err(error) = result {
                self.run.warn(name, format_args!("what has arrived of it stays: {error}"));
            }
        }
        Ok(())
    }

    fn stream_member(&mut self, index: TaskIndex, remote: &Snapshots) -> Result<(), Error> {
        let Some(snapshot) = self.task(index).snapshot.clone() else { return Ok(()) };
        let mut member = self.task(index).member;
        if member.local.is_none() && find_image(&mut self.puller.local, member.name())?.is_some() {
            return Err(Error::refused(
                "make its standby",
                "another image has that name at the site that pulls: rename that one, or see `drystone trash move --help` there",
            ));
        }

        if !self.resume(index, &snapshot, remote)? {
            member.local = None;
        }
        snapshots::pull_missing(&mut self.puller, member, remote.of(member.remote.id()))?;
        let report = self.puller.pull(member, &snapshot)?;

        let is_new = member.local.is_none();
        let standby = self.puller.local.image(member.local_name())?.id;
        let task = self.task_mut(index);
        task.standby = Some(standby);
        task.progress = Progress::Arrived { is_unchanged: false, is_fresh: !report.transfers.is_empty() };
        self.run.tally().report.streamed += 1;

        if is_new { self.follow_settings_of(&[index]) } else { Ok(()) }
    }

    /// Finishes the stream of an earlier run, on which the new one then builds. If a first stream cannot be finished, its standby is
    /// removed. Returns whether there is a standby.
    fn resume(&mut self, index: TaskIndex, new: &Snapshot, remote: &Snapshots) -> Result<bool, Error> {
        let member = self.task(index).member;
        let Some(standby) = member.local else { return Ok(false) };
        let Some(claim) = &standby.options.receiving else { return Ok(true) };

        let wanted = claim.stream.split_once("..").map_or("", |(_, snapshot)| snapshot);
        let interrupted =
            remote.of(member.remote.id()).iter().find(|snapshot| self.origin(snapshot) == wanted);
        match interrupted.filter(|_| claim.reached_bytes > 0) {
            Some(snapshot) if snapshot == new => return Ok(true),
            Some(snapshot) => match self.puller.pull(member, snapshot) {
                Ok(_) => return Ok(true),
                // The image may have been repaired since. After any other failure, what has arrived is worth keeping.
                Err(error) if error.is_lost_block() => {}
                Err(error) => return Err(error),
            },
            None => {}
        }

        if claim.stage != Stage::Filling {
            return Ok(true);
        }
        for result in self.commit(&[index], |_, standby| standby.remove_if_unfinished())? {
            result?;
        }
        self.task_mut(index).standby = None;
        Ok(false)
    }

    /// Completes the point of each unit whose snapshots have all arrived.
    fn complete_arrived(&mut self) -> Result<(), Error> {
        let mut arrived = Vec::new();
        for (index, unit) in self.units.iter_mut().enumerate().filter(|(_, unit)| unit.has_arrived()) {
            let is_known =
                |task: &Task<'_>| task.progress == Progress::Arrived { is_unchanged: true, is_fresh: false };
            if unit.tasks.iter().all(is_known) {
                unit.outcome = Outcome::Complete;
            } else {
                arrived.push(index);
            }
        }

        let run = self.run;
        let units = &self.units;
        let time_ms = self.time_ms;
        let reads = |some: &[usize]| {
            standby::reads(&Vec::from_iter(
                some.iter().flat_map(|unit| &units[*unit].tasks).filter_map(|task| task.standby),
            ))
        };
        let results = commit_each(&mut self.puller.local, &arrived, reads, |keys, unit| {
            let unit = &units[*unit];
            let parts = unit.tasks.iter().map(|task| complete(run, keys, task, unit.group, time_ms));
            Ok(((), Batch::of(parts.collect::<Result<Vec<_>, _>>()?).finish()))
        })?;

        for (unit, result) in arrived.into_iter().zip(results) {
            let unit = &mut self.units[unit];
            match result {
                Ok(()) => {
                    unit.outcome = Outcome::Complete;
                    run.tally().report.images += unit.tasks.len() as u64;
                }
                Err(error) => unit.fail(run, unit.first_name(), error),
            }
        }
        Ok(())
    }
}

/// One member's part of the transaction that completes its unit's point.
fn complete(
    run: &Run<'_>,
    keys: &Keys,
    task: &Task<'_>,
    group: Option<&str>,
    time_ms: u64,
) -> Result<MetaRequest, AdminError> {
    let (Some(standby), Some(snapshot), Progress::Arrived { is_unchanged, is_fresh }) =
        (task.standby, &task.snapshot, task.progress)
    else {
        return Err(AdminError::not_found("snapshot", task.member.name()));
    };

    let upstream = task.member.upstream(run);
    Standby::following(keys, standby, &upstream)?.complete(&CompletePoint {
        origin: &identity(run.remote.cluster, snapshot),
        time_ms,
        term: upstream.term,
        group,
        is_unchanged,
        is_exempt: run.is_metered,
        has_handover: task.has_handover,
        losses: is_fresh.then_some(run.losses),
    })
}
