//! The runs that the schedules call for, and the nights on which they fail. A night is any time at which a run is due.

use super::Year;
use super::contents::Serial;
use super::disk::State;
use super::rules::Schedule;
use crate::sending::MIB;
use crate::stepwise::Stepwise;

/// The disks that are written before a night, at most.
const WRITTEN_MAX: usize = 2;
/// How long after its time a run begins.
const DELAY_MS: u64 = 60_000;
/// How long after that the sites have to know of a run that has not happened.
const PATIENCE_MS: u64 = 20 * 60_000;
/// One in so many nightly runs is left to a service, which takes longer than `backup run`.
const SERVED_ONE_IN: usize = 4;
/// The steps that a run takes before it is killed, at most. A whole run has about as many.
const KILLED_STEPS_MAX: usize = 30;
/// An image outside the model, which fits every job and schedule, and which cannot be copied.
const MISFIT: &str = "db-misfit";
/// More than the tenth of the passive site that is then free below `backfillfull`.
const MISFIT_BYTES: u64 = 128 * MIB;

impl Year {
    /// Users write, and then the time of the next run comes. Returns the slowest schedule that is due, whose disks include the others'.
    fn begin_night(&mut self) -> Schedule {
        for _ in 0..self.rng.usize(1..=WRITTEN_MAX) {
            self.write_to_any();
        }

        let now_ms = self.calendar.now_ms();
        let schedule =
            self.job().schedules().min_by_key(|schedule| schedule.next_due_ms(now_ms)).unwrap().clone();
        self.jump_to(schedule.next_due_ms(now_ms) + DELAY_MS);

        // A site that has taken over keeps its job, which has nothing to pull.
        if let Some(job) = &self.active.job {
            self.active.run(&format!("backup run {}", job.name));
        }
        schedule
    }

    pub(super) fn pass_night(&mut self) {
        let schedule = self.begin_night();

        // `backup run` is for all disks, so only a service shows what a schedule for some of them does.
        if !schedule.prefix.is_empty() || self.rng.usize(..SERVED_ONE_IN) == 0 {
            let begin_ms = self.calendar.now_ms();
            self.passive.serve_until_run_has_ended(begin_ms);
            self.end_run(&schedule, begin_ms);
        } else {
            self.run_job();
        }
        self.demand_ok();
    }

    /// A run by hand that nothing disturbs.
    pub(super) fn run_job(&mut self) {
        self.tick();
        let begin_ms = self.calendar.now_ms();

        self.passive.run(&format!("backup run {}", self.job().name));
        self.end_run(&self.job().nightly.clone(), begin_ms);
    }

    pub(super) fn run_by_hand(&mut self) {
        self.write_to_any();
        self.run_job();
        self.demand_ok();
    }

    /// The run has given a point to each disk of its schedule, and to none that is excluded.
    fn end_run(&mut self, schedule: &Schedule, begin_ms: u64) {
        self.tally.runs += 1;
        self.judge_points();

        for serial in self.live() {
            let state = self.state(serial);
            let has_point = self.has_point_since(serial, begin_ms);
            let State { name, .. } = &state;

            assert!(has_point || !self.job().applies(schedule, &state), "the run has left {name} out");
            assert!(!has_point || self.job().covers(&state), "the run has pulled {name}, which is excluded");
        }

        for disk in self.disks.values_mut() {
            disk.listed = disk.is_live().then(|| disk.state().clone());
        }
        self.tick();
    }

    fn has_point_since(&self, serial: Serial, begin_ms: u64) -> bool {
        self.disks[&serial].points.last().is_some_and(|ms| *ms >= begin_ms)
    }

    /// The first failed run has to show at the site that has made it.
    fn fail_run(&mut self) -> String {
        let result = self.passive.attempt(&format!("backup run {}", self.job().name));
        let error = result.expect_err("the run was meant to fail");

        assert!(!self.passive.backup_problems().is_empty(), "a run has failed, and its site says ok");
        error
    }

    /// No run follows, so the next events find the disks without their points.
    fn end_failed_night(&mut self) {
        self.jump_to(self.calendar.now_ms() + PATIENCE_MS);
        self.judge_points();
        self.demand_uncovered_named();
    }

    pub(super) fn miss_night(&mut self) {
        self.begin_night();
        self.end_failed_night();
    }

    pub(super) fn remove_key_for_a_night(&mut self) {
        self.begin_night();
        self.active.run("key rm offsite");
        self.fail_run();
        self.end_failed_night();

        self.create_job_key();
        self.hand_key_over();
    }

    pub(super) fn stop_source_for_a_night(&mut self) {
        self.begin_night();
        self.active.stop_node();
        self.fail_run();

        self.active.start_node();
        self.end_failed_night();
    }

    pub(super) fn kill_run(&mut self) {
        // The model cannot tell whether a killed run has got as far as changed settings, so there are none.
        self.run_job();
        self.begin_night();
        let steps = self.rng.usize(..KILLED_STEPS_MAX);
        println!("  a run is killed after {steps} steps");

        let mut run = Stepwise::start(self.passive.cluster(), &format!("backup run {}", self.job().name));
        for _ in 0..steps {
            if !run.advance() {
                break;
            }
        }
        drop(run);

        self.end_failed_night();
    }

    /// [`MISFIT`] fails alone, and both sites name it. Then its user gives it up.
    fn fail_for_misfit(&mut self) {
        self.begin_night();
        let begin_ms = self.calendar.now_ms();

        let error = self.fail_run();
        assert!(error.contains(MISFIT), "{error}");
        self.end_run(&self.job().nightly.clone(), begin_ms);
        for site in [&self.active, &self.passive] {
            site.await_problem_about(&[MISFIT]);
        }

        self.active.run(&format!("image rm {MISFIT}"));
    }

    pub(super) fn take_name_for_a_night(&mut self) {
        for site in [&self.active, &self.passive] {
            site.run(&format!("image create {MISFIT} --pool ssd --size 1MiB"));
        }
        // After a change of sites the active one has a job too, which would fail for the same name.
        self.passive.run(&format!("image label {MISFIT} backup.exclude=true"));

        self.fail_for_misfit();
        self.passive.run(&format!("image rm {MISFIT}"));
    }

    pub(super) fn overfill_for_a_night(&mut self) {
        let file = self.active.file("import");
        std::fs::write(&file, vec![1; MISFIT_BYTES as usize]).unwrap();
        self.active.run(&format!("image import {file} {MISFIT} --pool ssd"));

        self.passive.run("set nearfull 10%");
        self.passive.run("set backfillfull 10%");
        self.fail_for_misfit();
        self.passive.run("unset backfillfull");
        self.passive.run("unset nearfull");
    }
}
