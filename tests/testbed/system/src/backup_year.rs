//! A year of two sites, of which the *passive* one backs the *active* one up. It is drawn from a seed.
//!
//! Real nodes and commands live it by a clock that jumps from run to run. Between the runs come [`EVENTS`], which are dealt like
//! cards: in random order, and each once before any is repeated. A model follows every disk, and `judge` compares it with the sites
//! after each step. The log has every command, so a failure can be typed again by hand.

mod calendar;
mod contents;
mod disk;
mod drills;
mod images;
mod jobs;
mod judge;
mod keys;
mod nights;
mod restores;
mod rules;
mod site;
mod takeovers;

use crate::{TestDir, temp_dir};
use calendar::Calendar;
use contents::Serial;
use disk::{Disk, Fate, State};
use meta::date::{DAY_S, date, day_begin_ms};
use rules::Job;
use site::Site;
use std::collections::BTreeMap;

/// The most events between two runs.
const EVENTS_IN_A_ROW_MAX: usize = 4;
/// Times are typed in whole seconds, so no two steps share one.
const STEP_MS: u64 = 2_000;

/// Something that happens between two runs, with its name in the log.
pub type Event = (&'static str, fn(&mut Year));

pub const EVENTS: &[Event] = &[
    ("create a disk", Year::create),
    ("import a disk", Year::import),
    ("discard blocks", Year::discard),
    ("resize a disk", Year::resize),
    ("take a snapshot", Year::take_snapshot),
    ("remove a snapshot", Year::remove_snapshot),
    ("roll back", Year::roll_back),
    ("clone a snapshot", Year::clone_snapshot),
    ("copy a disk", Year::copy),
    ("rename a disk", Year::rename),
    ("swap two names", Year::swap_names),
    ("move a disk to the other pool", Year::move_to_other_pool),
    ("join or leave the group", Year::regroup),
    ("change a disk's settings", Year::change_settings),
    ("exclude or include a disk", Year::toggle_exclusion),
    ("remove a disk", Year::remove),
    ("replace a disk", Year::replace),
    ("move a disk to the trash", Year::trash),
    ("take a disk out of the trash", Year::take_out_of_trash),
    ("remove a disk from the trash", Year::remove_from_trash),
    ("run by hand", Year::run_by_hand),
    ("change the retention", Year::change_retention),
    ("narrow or widen the job", Year::toggle_patterns),
    ("add or remove the databases' schedule", Year::toggle_frequent_schedule),
    ("remove the job and create it again", Year::recreate_job),
    ("replace a client's key", Year::replace_client_key),
    ("rotate the job's key", Year::rotate_job_key),
    ("a night without a run", Year::miss_night),
    ("a night without the job's key", Year::remove_key_for_a_night),
    ("a night on which a name is taken", Year::take_name_for_a_night),
    ("restore beside the original", Year::restore_beside),
    ("restore over the original", Year::restore_over),
    ("restore a disk that is gone", Year::restore_gone),
    ("restore a machine that is gone", Year::restore_machine),
    ("drill", Year::drill),
    ("send a drill's clone back", Year::send_drill_back),
    ("change sites", Year::change_sites),
    ("take over by force", Year::take_over_by_force),
];

/// These take seconds each: they wait for a timeout or a lease, or write much.
pub const SLOW_EVENTS: &[Event] = &[
    ("a night without the source", Year::stop_source_for_a_night),
    ("a night on which the run is killed", Year::kill_run),
    ("a night on which a disk does not fit", Year::overfill_for_a_night),
    ("restore every point", Year::restore_all_beside),
];

/// How long a test lives.
#[derive(Clone, Copy)]
pub enum Span {
    EachEventOnce,
    Days(u64),
}

/// What a year has done and checked.
#[derive(Debug, Default)]
struct Tally {
    steps: u64,
    /// The steps after which a disk lacked a point, so that the sites had to say so.
    steps_uncovered: u64,
    runs: u64,
    points_read: u64,
    /// By `backup restore`.
    points_restored: u64,
}

pub struct Year {
    rng: fastrand::Rng,
    active: Site,
    passive: Site,
    /// It is dropped after the sites, whose programs read its file.
    calendar: Calendar,
    disks: BTreeMap<Serial, Disk>,
    /// The names of the clients' keys, the oldest first. All but the last have been removed.
    client_keys: Vec<String>,
    client_key_dir: TestDir,
    /// When the last forced takeover was over.
    forced_ms: u64,
    last_number: u64,
    tally: Tally,
}

/// Lives with these events, and panics at the first step after which a promise is broken.
pub fn live(seed: u64, events: &[Event], span: Span) {
    println!("seed {seed}");
    let mut year = Year::begin(seed);
    let begin_ms = year.calendar.now_ms();

    loop {
        year.play(events);

        let days = (year.calendar.now_ms() - begin_ms) / (DAY_S * 1000);
        if !matches!(span, Span::Days(wanted) if days < wanted) {
            println!("seed {seed} has passed after {days} days: {:?}", year.tally);
            return year.end();
        }
    }
}

impl Year {
    fn begin(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let noon_ms = day_begin_ms(2031, rng.u8(1..=12), rng.u8(20..=28)).unwrap() + DAY_S / 2 * 1000;
        let calendar = Calendar::starting_at(noon_ms);

        let mut year = Self {
            rng,
            active: Site::start("east", &calendar),
            passive: Site::start("west", &calendar),
            calendar,
            disks: BTreeMap::new(),
            client_keys: Vec::new(),
            client_key_dir: temp_dir(),
            forced_ms: 0,
            last_number: 0,
            tally: Tally::default(),
        };

        for name in ["db", "db-log", "web", "mail"] {
            year.create_named(name);
        }
        year.take_snapshot();

        year.create_job();
        year.step(("the first run", Year::run_job));
        year
    }

    /// Plays each event once, in random order, with runs between them.
    fn play(&mut self, events: &[Event]) {
        let mut deck = events.to_vec();
        self.rng.shuffle(&mut deck);

        while !deck.is_empty() {
            let count = self.rng.usize(1..=EVENTS_IN_A_ROW_MAX).min(deck.len());
            for event in deck.drain(..count) {
                self.step(event);
            }
            self.step(("the next run", Self::pass_night));
        }

        for serial in self.live() {
            self.compare_with_model(serial);
        }
    }

    fn step(&mut self, (name, play): Event) {
        self.tick();
        println!("{}: {name}", date(self.calendar.now_ms()));
        play(self);
        self.judge();
    }

    fn end(mut self) {
        // libfaketime leaves files behind if its program is killed.
        for site in [&mut self.active, &mut self.passive] {
            site.stop_node();
        }
    }

    fn tick(&mut self) {
        self.calendar.advance_by(STEP_MS);
    }

    fn jump_to(&mut self, date_ms: u64) {
        println!("  the clock jumps to {}", date(date_ms));
        self.calendar.advance_to(date_ms);
        for site in [&mut self.active, &mut self.passive] {
            site.await_date(&self.calendar);
        }
    }

    /// A number that has not been used in this year.
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// The job that backs the active site up.
    fn job(&self) -> &Job {
        self.passive.job.as_ref().unwrap()
    }

    fn job_mut(&mut self) -> &mut Job {
        self.passive.job.as_mut().unwrap()
    }

    fn live(&self) -> Vec<Serial> {
        self.disks.iter().filter(|(_, disk)| disk.is_live()).map(|(serial, _)| *serial).collect()
    }

    fn any_disk_that(&mut self, is_fit: impl Fn(&Disk) -> bool) -> Option<Serial> {
        let mut fit = self.live();
        fit.retain(|serial| is_fit(&self.disks[serial]));
        self.rng.choice(fit)
    }

    fn any_disk(&mut self) -> Serial {
        self.any_disk_that(|_| true).unwrap()
    }

    fn state(&self, serial: Serial) -> State {
        self.disks[&serial].state().clone()
    }

    fn name(&self, serial: Serial) -> String {
        self.disks[&serial].state().name.clone()
    }

    fn change(&mut self, serial: Serial, change: impl FnOnce(&mut State)) {
        self.disks.get_mut(&serial).unwrap().change(self.calendar.now_ms(), change);
    }

    fn set_fate(&mut self, serial: Serial, fate: Fate) {
        let disk = self.disks.get_mut(&serial).unwrap();
        if fate == Fate::Live {
            disk.copy_name = None;
        }
        disk.fate = fate;
        disk.since_ms = self.calendar.now_ms();
    }
}
