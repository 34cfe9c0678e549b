//! Each fault before each step of a command: a step is a transaction at either site, or the write of a stream's record.
//!
//! Two disks form a group, and every round of work changes both, so half a point shows. After the fault the last point must restore
//! exactly, the repeated command must succeed, and each write must be in an image or in a kept snapshot.
//!
//! `DRYSTONE_STEP_STRIDE=8` tries only every eighth step, and `DRYSTONE_FAULTS=CutLine,Fill` only those faults.

use drystone::OpenMode;
use meta::backup::{PROMOTION, Promotion};
use reactor::backend::DiskFile;
use testbed_system::hosts::isolated;
use testbed_system::sending::{MIB, script, snapshots};
use testbed_system::sites::{create_job, points, site};
use testbed_system::stepwise::Stepwise;
use testbed_system::{TestCluster, pattern, wait_until};

const GROUP: [&str; 2] = ["db-data", "db-log"];
const JOB_FLAGS: &str = "--keep 2 --image db-*";
const RUN: &str = "backup run j";
const DEMOTE: &str = "backup demote --yes --force --image db-*";
const PROMOTE: &str = "backup promote j --yes";
const FORCE: &str = "backup promote j --yes --force";
/// More than the hundredth of a disk at which a filled site counts as full.
const BALLAST_BYTES: usize = 24 << 20;

type Contents = [Vec<u8>; 2];

/// The command that the faults strike.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    FirstRun,
    Run,
    Demotion,
    Promotion,
    ForcedPromotion,
    Failback,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    KillCommand,
    /// The node dies together with the command.
    KillOwnSite,
    /// The node dies and starts again, while the command continues.
    KillOtherSite,
    CutLine,
    /// The pool of the command's site becomes full.
    Fill,
}

/// A demotion and a forced promotion never ask the other site.
fn faults_of(phase: Phase, is_full: bool) -> Vec<Fault> {
    let mut faults = vec![Fault::KillCommand, Fault::KillOwnSite];
    if !matches!(phase, Phase::Demotion | Phase::ForcedPromotion) {
        faults.extend([Fault::KillOtherSite, Fault::CutLine]);
    }
    if !is_full {
        faults.push(Fault::Fill);
    }

    if let Ok(chosen) = std::env::var("DRYSTONE_FAULTS") {
        faults.retain(|fault| chosen.split(',').any(|name| name == format!("{fault:?}")));
    }
    faults
}

/// Waits until the metadata and the data cores agree on whether the pool is full. Each may lag behind the other.
fn await_fullness(site: &TestCluster, is_full: bool) {
    let mut admin = site.admin();
    let pool = admin.pools().unwrap()[0].id;
    let ballast = site.client().open("ballast", OpenMode::ReadWrite).unwrap();
    let data = pattern(0, 2 * MIB as usize);

    wait_until("the pool's state", || {
        // A full pool still takes overwrites.
        ballast.discard(0, 2 * MIB).unwrap();
        ballast.write_at(0, &data).is_err() == is_full && admin.is_full(pool).unwrap() == is_full
    });
}

fn fill(site: &TestCluster) {
    script(site, "set nearfull 1%; set backfillfull 1%; set full 1%");
    await_fullness(site, true);
}

fn make_room(site: &TestCluster) {
    script(site, "unset full; unset backfillfull; unset nearfull");
    await_fullness(site, false);
}

/// Starts a node that was killed. Beside all these clusters the kernel may keep its disks locked for longer than a start waits, which
/// systemd would then repeat.
fn restart(site: &mut TestCluster) {
    for disk in &site.fleet.nodes[0].disks {
        wait_until("the disk's lock", || DiskFile::open(disk).is_ok());
    }
    site.start_node(0);
}

fn contents(site: &TestCluster) -> Contents {
    GROUP.map(|image| site.export(image))
}

/// What the snapshots of the last demotion hold.
fn kept_by_demotion(site: &TestCluster) -> Contents {
    GROUP.map(|image| site.export(&demotion_snapshot(site, image)))
}

fn demotion_snapshot(site: &TestCluster, image: &str) -> String {
    let name = snapshots(site, image).into_iter().rfind(|name| name.starts_with("demoted-"));
    format!("{image}@{}", name.expect("the snapshot of the demotion"))
}

/// For each member, whether it is not a standby.
fn writable(site: &TestCluster) -> [bool; 2] {
    let mut admin = site.admin();
    GROUP.map(|image| !admin.image(image).unwrap().standby)
}

/// Restores the last point into `spare`, and returns what arrives. `None` if the group has no point yet.
fn restored(site: &TestCluster, spare: &TestCluster) -> Option<Contents> {
    let counts = GROUP.map(|image| points(site, image).len());
    if counts == [0, 0] {
        return None;
    }

    site.run(&format!("backup restore j db-* --yes --to {}", spare.fleet.cluster_flag()));
    let restored = contents(spare);
    for image in GROUP {
        spare.run(&format!("image rm {image} --yes"));
    }
    Some(restored)
}

/// Two sites that pull from each other, and the fault that one phase meets.
struct Trial {
    /// The site at which the group is writable.
    active: TestCluster,
    passive: TestCluster,
    /// Where points are restored.
    spare: TestCluster,
    phase: Phase,
    fault: Fault,
    /// The command's site is full when the phase begins.
    is_full: bool,
    /// The fault comes before this step, counted from 1.
    step: u32,
    /// The last command of the phase has had that many steps.
    has_struck: bool,
    seed: u64,
}

impl Trial {
    fn new(phase: Phase, fault: Fault, is_full: bool) -> Self {
        let [active, passive, spare] = [(); 3].map(|()| site());
        for (own, other) in [(&active, &passive), (&passive, &active)] {
            own.import("ballast", &pattern(0, BALLAST_BYTES));
            create_job(own, other, JOB_FLAGS);
        }

        let mut trial =
            Self { active, passive, spare, phase, fault, is_full, step: 0, has_struck: false, seed: 0 };
        trial.create_group();
        // From now on each run prunes.
        for _ in 0..2 {
            trial.work();
            trial.passive.run(RUN);
        }
        trial
    }

    fn create_group(&self) {
        for image in GROUP {
            self.active.run(&format!("image create {image} -p p -s 4M --label backup.group=db"));
        }
    }

    /// Overwrites two ranges of each member, and returns the contents.
    fn work(&mut self) -> Contents {
        for image in GROUP {
            let open = self.active.client().open(image, OpenMode::ReadWrite).unwrap();
            for offset in [0, 2 * MIB] {
                self.seed += 1;
                let data = pattern(self.seed, MIB as usize / 2);

                // A core remembers for three seconds that another core's slice was full, and the probe of `make_room` has asked only some.
                wait_until("room for a write", || {
                    open.write_at(offset + self.seed % 16 * 4096, &data).is_ok()
                });
            }
        }
        contents(&self.active)
    }

    fn swap_roles(&mut self) {
        std::mem::swap(&mut self.active, &mut self.passive);
    }

    /// Runs the command of a phase. If that is the trial's, it meets the fault, and `check` judges its site and the spare one during and
    /// after that. Returns whether the command has succeeded.
    fn attempt(&mut self, phase: Phase, line: &str, check: impl Fn(&TestCluster, &TestCluster)) -> bool {
        let Self { active, passive, spare, .. } = self;
        let (own, other) = if phase == Phase::Demotion { (active, passive) } else { (passive, active) };
        if phase != self.phase {
            own.run(line);
            return true;
        }

        if self.is_full {
            fill(own);
        }
        let mut command = Stepwise::start_in_own_group(own, line);
        self.has_struck = (0..self.step).all(|_| command.advance());

        let has_succeeded = match self.fault {
            _ if !self.has_struck => command.finish(),
            Fault::KillCommand => {
                drop(command);
                false
            }
            Fault::KillOwnSite => {
                own.fleet.kill(0).unwrap();
                drop(command);
                restart(own);
                own.settle();
                false
            }
            Fault::KillOtherSite => {
                other.fleet.kill(0).unwrap();
                command.resume();
                restart(other);
                let has_succeeded = command.finish();
                other.settle();
                has_succeeded
            }
            Fault::CutLine => {
                command.cut_off_from(other, || check(own, spare));
                command.finish()
            }
            Fault::Fill => {
                fill(own);
                command.finish()
            }
        };
        check(own, spare);

        // Taking over must not need any room.
        if phase != Phase::ForcedPromotion {
            make_room(own);
        }
        has_succeeded
    }

    /// A run that brings `new`. Until it has, the last point is `old`.
    fn pull(&mut self, phase: Phase, old: Option<&Contents>, new: &Contents) {
        let check = |site: &TestCluster, spare: &TestCluster| {
            let point = restored(site, spare);
            // A demoted image is the job's only from its first run on. Until then its snapshot alone keeps it.
            let is_unclaimed = phase == Phase::Failback && point.is_none();
            let is_of_instant = point.as_ref() == old || point.as_ref() == Some(new);
            assert!(is_of_instant || is_unclaimed, "the last point is of no instant");
            if phase == Phase::Failback {
                assert!(Some(&kept_by_demotion(site)) == old, "the unsent writes are gone");
            }
        };
        if !self.attempt(phase, RUN, check) {
            self.passive.run(RUN);
        }
        assert!(
            restored(&self.passive, &self.spare).as_ref() == Some(new),
            "the run has not brought the last writes"
        );
    }

    /// A promotion that opens `expected`.
    fn promote(&mut self, phase: Phase, line: &str, expected: &Contents) {
        let check = |site: &TestCluster, _: &TestCluster| {
            for (index, is_writable) in writable(site).into_iter().enumerate() {
                assert!(
                    !is_writable || site.export(GROUP[index]) == expected[index],
                    "a member has opened too early"
                );
            }
        };
        let has_succeeded = self.attempt(phase, line, check);

        let is_on_record = self.passive.admin().value::<Promotion>(PROMOTION).unwrap().is_some();
        if !has_succeeded && (is_on_record || writable(&self.passive) != [true; 2]) {
            self.passive.run(line);
        }
        assert!(contents(&self.passive) == *expected, "the promotion has opened other contents");

        make_room(&self.passive);
        self.swap_roles();
    }

    /// The group is replaced by a new one, so the run also moves the former standbys to the trash.
    fn first_run(&mut self) {
        let former = contents(&self.active);
        for image in GROUP {
            self.active.run(&format!("image rm {image} --yes"));
        }
        self.create_group();
        let written = self.work();

        let check = |site: &TestCluster, spare: &TestCluster| {
            let has_points = GROUP.map(|image| !points(site, image).is_empty());
            if has_points == [true; 2] {
                let point = restored(site, spare).unwrap();
                assert!(point == former || point == written, "the last point is of no instant");
            }
        };
        if !self.attempt(Phase::FirstRun, RUN, check) {
            self.passive.run(RUN);
        }
        assert!(
            restored(&self.passive, &self.spare) == Some(written),
            "the run has not brought the new group"
        );

        for (image, former) in GROUP.iter().zip(former) {
            self.passive.run(&format!("trash restore {image} former"));
            assert!(self.passive.export("former") == former, "the backup of a removed image is wrong");
            self.passive.run("image rm former --yes");
        }
    }

    fn later_run(&mut self) {
        let old = contents(&self.active);
        let new = self.work();
        self.pull(Phase::Run, Some(&old), &new);
    }

    fn planned_change(&mut self) {
        let written = self.work();
        let check = |site: &TestCluster, _: &TestCluster| {
            let [first, second] = writable(site);
            assert_eq!(first, second, "half of the group is demoted");
        };
        if !self.attempt(Phase::Demotion, DEMOTE, check) {
            self.active.run(DEMOTE);
        }

        self.promote(Phase::Promotion, PROMOTE, &written);
        let new = self.work();
        self.pull(Phase::Run, None, &new);
    }

    /// Leaves the first member with its new snapshot, and the second with a part of its stream.
    fn lose_site_during_run(&self) {
        let mut admin = self.passive.admin();
        let second = admin.image(GROUP[1]).unwrap().id;
        let mut run = Stepwise::start(&self.passive, RUN);
        let mut is_receiving = || {
            let claim = admin.options(second).unwrap().receiving;
            claim.is_some_and(|claim| matches!(claim.stage, placement::layers::Stage::Changing(_)))
        };
        while !is_receiving() {
            assert!(run.advance());
        }
        assert!(run.advance());
    }

    fn disaster(&mut self) {
        let point = contents(&self.active);
        let unsent = self.work();
        self.lose_site_during_run();
        self.promote(Phase::ForcedPromotion, FORCE, &point);

        let new = self.work();
        self.passive.run(DEMOTE);
        self.pull(Phase::Failback, Some(&unsent), &new);
        assert!(kept_by_demotion(&self.passive) == unsent, "the unsent writes are gone");

        for snapshot in GROUP.map(|image| demotion_snapshot(&self.passive, image)) {
            script(&self.passive, &format!("snap unprotect {snapshot} --yes; snap rm {snapshot} --yes"));
        }
    }

    /// Returns the number of faults.
    fn at_each_step(&mut self, stride: usize) -> usize {
        let mut count = 0;
        for step in (1..).step_by(stride) {
            self.step = step;
            println!("{:?}: {:?} before step {step}", self.phase, self.fault);
            match self.phase {
                Phase::FirstRun => self.first_run(),
                Phase::Run => self.later_run(),
                Phase::Demotion | Phase::Promotion => self.planned_change(),
                Phase::ForcedPromotion | Phase::Failback => self.disaster(),
            }

            if !self.has_struck {
                break;
            }
            count += 1;
        }
        count
    }
}

fn strike(phase: Phase, is_full: bool) {
    let stride = std::env::var("DRYSTONE_STEP_STRIDE").map_or(1, |text| text.parse().unwrap());
    let at_each_step = |fault: Fault| {
        let count = Trial::new(phase, fault, is_full).at_each_step(stride);
        assert!(count > 0, "the command does not stop before its steps");
        eprintln!("{phase:?}{}: {count} times {fault:?}", if is_full { " with a full target" } else { "" });
    };

    // The trials mostly wait for leases and restarts.
    isolated(|| {
        std::thread::scope(|scope| {
            for fault in faults_of(phase, is_full) {
                let thread = std::thread::Builder::new().name(format!("{fault:?}"));
                thread.spawn_scoped(scope, move || at_each_step(fault)).unwrap();
            }
        });
    });
}

macro_rules! trials {
    ($($name:ident: $phase:ident, $is_full:literal;)+) => {$(
        #[test]
        #[ignore = "it takes minutes, and needs root"]
        fn $name() {
            strike(Phase::$phase, $is_full);
        }
    )+};
}

trials! {
    a_first_run_survives_each_fault: FirstRun, false;
    a_later_run_survives_each_fault: Run, false;
    a_demotion_survives_each_fault: Demotion, false;
    a_planned_promotion_survives_each_fault: Promotion, false;
    a_forced_promotion_survives_each_fault: ForcedPromotion, false;
    a_failback_survives_each_fault: Failback, false;
    a_run_into_a_full_target_survives_each_fault: Run, true;
    a_planned_promotion_of_a_full_target_survives_each_fault: Promotion, true;
    a_forced_promotion_of_a_full_target_survives_each_fault: ForcedPromotion, true;
    a_failback_into_a_full_target_survives_each_fault: Failback, true;
}
