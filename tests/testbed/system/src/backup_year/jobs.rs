//! What administrators do to the passive site's job.

use super::Year;
use super::rules::{Job, Retention, Schedule};
use meta::date::{DAY_S, HOUR_S};

const ALL_DISKS: &[&str] = &[""];
/// A narrowed job leaves the disks `vm…` out.
const SOME_DISKS: &[&str] = &["db", "web", "mail"];
/// The periods of the databases' schedule. Each divides a day.
const FREQUENT_HOURS: [u64; 3] = [1, 6, 12];

/// The number in a plan's "the new rules remove 12 points of 3 images".
fn announced_loss(plan: &str) -> usize {
    let Some((_, rest)) = plan.split_once("the new rules remove ") else { return 0 };
    rest.split(' ').next().unwrap().parse().unwrap()
}

impl Year {
    pub(super) fn source_flags(&self) -> String {
        format!("--from {} --from-key-file {}", self.active.address(), self.job_key_file())
    }

    fn any_retention(&mut self) -> Retention {
        Retention {
            newest: self.rng.usize(0..=4),
            daily: self.rng.usize(2..=5),
            weekly: self.rng.usize(0..=2),
            monthly: self.rng.usize(0..=3),
        }
    }

    fn create_job_with(&mut self, retention: Retention) {
        let name = self.active.name;
        self.passive.run(&format!("backup create {name} {} {}", self.source_flags(), retention.flags()));

        let nightly = Schedule { every_s: DAY_S, prefix: "", retention, since_ms: self.calendar.now_ms() };
        self.passive.job = Some(Job { name, prefixes: ALL_DISKS, nightly, frequent: None });
    }

    pub(super) fn create_job(&mut self) {
        self.create_job_key();
        let retention = self.any_retention();
        self.create_job_with(retention);
    }

    /// The new job continues the copies, with their points.
    pub(super) fn recreate_job(&mut self) {
        self.passive.run(&format!("backup rm {}", self.job().name));
        self.create_job_with(self.job().nightly.retention);
        self.run_by_hand();
    }

    pub(super) fn set_job(&self, flags: &str) -> String {
        self.passive.run(&format!("backup set {} {flags}", self.job().name))
    }

    /// Changes the job as `change` does the model, and runs it. No more points go because of that than the plan has said.
    fn change_rules(&mut self, flags: &str, change: impl FnOnce(&mut Job)) {
        let former = self.job().clone();
        let announced = announced_loss(&self.set_job(flags));
        change(self.job_mut());

        // What the new rules promise now may still be pushed out by the run's own point.
        let mut doomed = Vec::new();
        for serial in self.live() {
            let disk = &self.disks[&serial];
            let kept = self.job().promised(disk.state(), &disk.points);
            let formerly_kept = former.promised(disk.state(), &disk.points);
            if disk.copy_name.is_some() {
                doomed.extend(formerly_kept.difference(&kept).map(|ms| (serial, *ms)));
            }
        }

        self.run_job();
        let lost = doomed.iter().filter(|(serial, ms)| !self.disks[serial].points.contains(ms)).count();
        assert!(lost <= announced, "the plan has said that {announced} points go, but {lost} have gone");
    }

    pub(super) fn change_retention(&mut self) {
        let former = self.job().nightly.retention;
        let mut retention = former;
        while retention == former {
            retention = self.any_retention();
        }

        self.change_rules(&retention.flags_since(former), |job| job.nightly.retention = retention);
    }

    pub(super) fn toggle_patterns(&mut self) {
        let prefixes = if self.job().prefixes == ALL_DISKS { SOME_DISKS } else { ALL_DISKS };
        let flags = Vec::from_iter(prefixes.iter().map(|prefix| format!("--image {prefix}*")));
        self.set_job(&flags.join(" "));

        let now_ms = self.calendar.now_ms();
        let job = self.job_mut();
        job.prefixes = prefixes;
        job.nightly.since_ms = now_ms;
    }

    /// The administrator first tries a second job, which is the habit of other products, and has to be told the way.
    pub(super) fn toggle_frequent_schedule(&mut self) {
        if self.job().frequent.is_some() {
            return self.change_rules("--remove-schedule databases", |job| job.frequent = None);
        }

        let hours = self.rng.choice(FREQUENT_HOURS).unwrap();
        let retention = Retention { newest: self.rng.usize(2..=6), ..Retention::default() };
        let flags = format!("--image db* --every {hours}h {}", retention.flags());

        let mut states = self.live().into_iter().map(|serial| self.state(serial));
        if states.any(|state| state.name.starts_with("db") && self.job().covers(&state)) {
            let line = format!("backup create databases {} {flags}", self.source_flags());
            let refusal = self.passive.attempt(&line).expect_err("two jobs cannot keep one copy");
            assert!(refusal.contains("--schedule"), "{refusal}");
        }

        self.set_job(&format!("--schedule databases {flags}"));
        let since_ms = self.calendar.now_ms();
        self.job_mut().frequent =
            Some(Schedule { every_s: hours * HOUR_S, prefix: "db", retention, since_ms });
    }
}
