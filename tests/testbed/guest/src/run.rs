//! One run: builds what the guest needs, boots it as often as the tests want, and follows what it says.
//!
//! The host knows which tests there are. Each of them must have said "ok": a guest that says nothing has failed.

use crate::boot::{BootPlan, Guest, Processors};
use crate::drives::{Bus, Cache, Drive, DrivePlan};
use crate::error::GuestError;
use crate::follow::Lines;
use crate::manifest::{ACKED, Ack, EXIT, LOG, Manifest, Phase, TestProgram};
use crate::prepare::{Tools, install, recreate_dir, with_old_kernel};
use crate::programs::{self, Built};
use crate::served::Served;
use crate::{inside, luks, program, uefi};
use cli_output as output;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::Stop;
use support_os::deadline::{Deadline, Stopwatch};

/// A whole run, all boots together.
///
/// Processors differ by a factor of three in how fast they emulate another, and two threads of one core take over an hour.
const RUN_LIMIT: Duration = Duration::from_secs(120 * 60);
/// From the start of QEMU to the first line of the guest's program.
const BOOT_LIMIT: Duration = Duration::from_secs(600);
/// How often the guest's file is looked at: it comes over 9p, which announces nothing.
const LOOK: Duration = Duration::from_millis(50);
/// How long a guest may take to switch off.
const OFF_LIMIT: Duration = Duration::from_secs(60);
/// The program of `tests/testbed/consistency`. The names of the tests that run it begin with its name.
const CHECKER: &str = "consistency";
/// Sizes of partitions.
const NODE_DISK: u64 = 512 << 20;
const NODE_FILES: u64 = 512 << 20;

/// Drives of the ordinary tests: two without partitions, one with them, one with sectors of 4 KiB to be pulled out, one with
/// zones, and one for the loop's own disks: two of the conformance suite's sizes, and one to measure on.
/// `fast` and `idle` are SSDs in front of others, to be pulled out, too. `worn` warns of its spare capacity and its reliability.
const TEST_DRIVES: [DrivePlan; 9] = [
    DrivePlan { bytes: NODE_DISK, partitions: &[], ..PLAIN },
    DrivePlan { serial: "whole", bytes: NODE_DISK, partitions: &[], ..PLAIN },
    DrivePlan {
        serial: "parts",
        atomic_4k: true,
        partitions: &[NODE_DISK, NODE_DISK, NODE_DISK, NODE_FILES],
        ..PLAIN
    },
    DrivePlan { serial: "large", sector_bytes: 4096, atomic_4k: true, ..PLAIN },
    DrivePlan { serial: "loop", partitions: &[4 << 20, 8 << 20, 64 << 20], ..PLAIN },
    DrivePlan { serial: "zoned", zoned: true, bytes: NODE_DISK, partitions: &[], ..PLAIN },
    DrivePlan { serial: "fast", partitions: &[128 << 20], ..PLAIN },
    DrivePlan { serial: "idle", partitions: &[128 << 20], ..PLAIN },
    DrivePlan { serial: "worn", critical_warning: 0b101, ..PLAIN },
];

const PLAIN: DrivePlan = DrivePlan {
    serial: "blank",
    bus: Bus::Nvme,
    cache: Cache::Volatile,
    sector_bytes: 512,
    atomic_4k: false,
    zoned: false,
    critical_warning: 0,
    partitions: &[NODE_DISK],
    bytes: 0,
};

/// Cuts of the power of one cluster.
struct CutPlan {
    /// What its boots are called after.
    name: &'static str,
    bus: Bus,
    cache: Cache,
    /// Each cut happens after this many acknowledged writes, while the nodes with these indices run without io_uring.
    cuts: &'static [(u64, &'static [usize])],
}

const CUT_PLANS: [CutPlan; 3] = [
    CutPlan { name: "volatile", bus: Bus::Scsi, cache: Cache::Volatile, cuts: &[(400, &[])] },
    CutPlan { name: "nvme", bus: Bus::Nvme, cache: Cache::WriteThrough, cuts: &[(300, &[]), (300, &[])] },
    CutPlan {
        name: "epoll",
        bus: Bus::Scsi,
        cache: Cache::Volatile,
        cuts: &[(300, &[0, 1, 2]), (300, &[0, 2])],
    },
];

/// What a short run tests in the boot that ends with its one power cut.
const SHORT: [&str; 4] = [
    "disks_pass_the_conformance_suite",
    "net_rdma_passes_the_conformance_suite",
    "net_rdma_encrypts_short_streams",
    "a_machine_is_served_over_rdma",
];
/// The drive on which the loop's own disks are.
const LOOP: &str = "loop";

/// Drives of the power-cut tests: one for each node, so that no node's flush covers another's write; one for the
/// nodes' files; one in front of the third node's; and one that is written beside all flushes.
const CUT_SERIALS: [&str; 6] = ["cut1", "cut2", "cut3", "fast", "files", "lossy"];

/// Which tests run.
#[derive(Clone, Copy, Debug)]
pub enum TestSelection<'a> {
    /// All but those that have to be named.
    All,
    /// Those with one of these parts, separated by commas, in their names.
    Named(&'a str),
    /// The conformance suites, a machine over RDMA, and a power cut: the form for every change.
    Short,
}

impl TestSelection<'_> {
    /// Whether it has a test of this name, provided that the test need not be named.
    fn has(self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Named(parts) => parts.split(',').any(|part| name.contains(part)),
            Self::Short => SHORT.contains(&name),
        }
    }
}

/// A run.
pub struct Run<'a> {
    tools: &'a Tools,
    /// What is kept between runs.
    cache: PathBuf,
    /// Everything of this run: images, the shared directory, the console's output.
    dir: PathBuf,
    drystone: PathBuf,
    /// fio's engine.
    engine: PathBuf,
    /// This program, as the guest runs it.
    own: PathBuf,
    test_programs: Vec<TestProgram>,
    wanted: TestSelection<'a>,
    deadline: Deadline,
    stop: Stop,
    /// During the boot for NFS.
    served: Option<Served>,
    passed: usize,
    failed: Vec<String>,
}

/// A boot.
struct Boot<'a> {
    /// Its directory's name.
    name: String,
    tools: &'a Tools,
    processors: Processors,
    drives: &'a [Drive],
    /// Power cuts before it.
    cuts: u32,
    /// The indices of the nodes that run without io_uring.
    epoll_nodes: &'static [usize],
    /// What it runs.
    tests: Vec<String>,
}

impl<'a> Run<'a> {
    /// Makes its directory, in place of the last run's, and builds the programs.
    pub fn new(tools: &'a Tools, cache: &Path, wanted: TestSelection<'a>) -> Result<Self, GuestError> {
        let dir = cache.join("run");
        recreate_dir(&dir)?;
        let bin = dir.join("bin");
        recreate_dir(&bin)?;
        let built = Built::all(tools)?;
        if !tests_of(Some(Phase::Long), wanted).is_empty() {
            install(cache, &[("pg_ctlcluster", "postgresql")])?;
        }
        if !tests_of(Some(Phase::Kubernetes), wanted).is_empty() {
            let missing = || GuestError::Missing("the CSI driver: run `make kubernetes-test`".into());
            for name in [inside::csi::DRIVER, inside::csi::TESTS] {
                programs::keep(&tools.programs.as_ref().ok_or_else(missing)?.join(name), &bin)?;
            }
        }
        let nfs_tests = tests_of(Some(Phase::Nfs), wanted);
        if !nfs_tests.is_empty() {
            install(
                cache,
                &[("mount.nfs", "nfs-common"), ("rsync", "rsync"), ("sqlite3", "sqlite3"), ("git", "git")],
            )?;
        }
        if nfs_tests.iter().any(|test| test.starts_with(CHECKER)) {
            programs::keep(&built.program(CHECKER)?, &bin)?;
        }
        for name in ["pjdfstest", "fsx"] {
            if nfs_tests.iter().any(|test| test.ends_with(name)) {
                let missing = || GuestError::Missing(format!("{name} (`cargo install {name}`)"));
                programs::keep(&program::find(name).ok_or_else(missing)?, &bin)?;
            }
        }
        let (drystone, engine) = built.drystone(&bin)?;
        let own = std::env::current_exe().map_err(GuestError::io("find this program"))?;
        Ok(Self {
            tools,
            cache: cache.into(),
            dir,
            drystone,
            engine,
            own: programs::keep(&own, &bin)?,
            test_programs: built.tests(&tests_of(None, wanted), &bin)?,
            wanted,
            deadline: Deadline::after(RUN_LIMIT),
            stop: cli_output::stop_on_signals().map_err(GuestError::io("catch signals"))?,
            served: None,
            passed: 0,
            failed: Vec::new(),
        })
    }

    /// All boots. True when every test has passed.
    pub fn all(mut self) -> Result<bool, GuestError> {
        let watch = Stopwatch::start();
        if let TestSelection::Short = self.wanted {
            let [plan, ..] = &CUT_PLANS;
            self.power_cuts(plan, &SHORT)?;
        } else {
            self.chosen()?;
        }
        let seconds = watch.elapsed().as_secs();
        output::line(&format!("guest: {seconds} s; logs in {}", self.dir.display()))?;
        for name in &self.failed {
            output::line(&format!("guest: FAILED {name}"))?;
        }
        output::line(&format!("guest: {} passed, {} failed", self.passed, self.failed.len()))?;
        Ok(self.failed.is_empty())
    }

    /// A boot for each kind of test that is wanted.
    fn chosen(&mut self) -> Result<(), GuestError> {
        let cuts = [Phase::FirstCut, Phase::Cut, Phase::AfterCut];
        // Power cuts are one story: its parts make no sense apart.
        let with_cuts = cuts.iter().any(|phase| !tests_of(Some(*phase), self.wanted).is_empty());
        let with_uefi = self.wanted.has(uefi::NAME);
        let with_luks = self.wanted.has(luks::NAME);
        if tests_of(None, self.wanted).is_empty() && !with_uefi && !with_luks {
            return Err(GuestError::Demand("no test has such a name; `guest ls` lists them".into()));
        }
        for (name, phase) in [("tests", Phase::Tests), ("old-kernel", Phase::OldKernel)] {
            let tests = tests_of(Some(phase), self.wanted);
            if tests.is_empty() {
                continue;
            }

            let old =
                (phase == Phase::OldKernel).then(|| with_old_kernel(self.tools, &self.cache)).transpose()?;
            let dir = self.dir.join(name);
            recreate_dir(&dir)?;
            self.orderly(&Boot {
                name: name.into(),
                tools: old.as_ref().unwrap_or(self.tools),
                processors: Processors::Two,
                drives: &make(&TEST_DRIVES, &dir)?,
                cuts: 0,
                epoll_nodes: &[],
                tests,
            })?;
            if self.failed.is_empty() {
                remove_images(&dir);
            }
        }
        for (name, phase, processors) in [
            ("counted", Phase::Counted, Processors::Counted),
            ("long", Phase::Long, Processors::Two),
            ("nfs", Phase::Nfs, Processors::Two),
            ("kubernetes", Phase::Kubernetes, Processors::Two),
            ("figures", Phase::Figures, Processors::Counted),
        ] {
            let tests = tests_of(Some(phase), self.wanted);
            if !tests.is_empty() {
                let serve = || Served::start(&self.drystone, &self.dir.join(name));
                self.served = (phase == Phase::Nfs).then(serve).transpose()?;
                self.orderly(&Boot {
                    name: name.into(),
                    tools: self.tools,
                    processors,
                    drives: &[],
                    cuts: 0,
                    epoll_nodes: &[],
                    tests,
                })?;
                self.served = None;
            }
        }
        for plan in CUT_PLANS.iter().filter(|_| with_cuts) {
            self.power_cuts(plan, &[])?;
        }
        if with_uefi {
            self.apart(uefi::NAME, "uefi", |run, dir| uefi::run(run.tools, dir, || run.go_on()))?;
        }
        if with_luks {
            self.apart(luks::NAME, "luks", |run, dir| {
                luks::run(run.tools, &run.cache, dir, &run.drystone, || run.go_on())
            })?;
        }
        Ok(())
    }

    /// Runs a test that has a machine of its own, with its files in the directory of that `boot`.
    fn apart(
        &mut self,
        name: &str,
        boot: &str,
        test: impl FnOnce(&Self, &Path) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        let dir = self.dir.join(boot);
        let watch = Stopwatch::start();
        match test(self, &dir) {
            Ok(()) => {
                self.passed += 1;
                remove_images(&dir);
                Ok(output::line(&format!("ok {name} ({} ms)", watch.elapsed().as_millis()))?)
            }
            Err(error) => {
                self.failed.push(format!("{name} (boot '{boot}')"));
                Ok(output::line(&format!("FAILED {name}: {error}"))?)
            }
        }
    }

    /// Fails when the run is interrupted, or has taken too long.
    fn go_on(&self) -> Result<(), GuestError> {
        self.stop.check()?;
        match self.deadline.passed() {
            true => {
                Err(GuestError::TimedOut { what: "all tests to end".into(), seconds: RUN_LIMIT.as_secs() })
            }
            false => Ok(()),
        }
    }

    /// Boots for tests that come to an end; each of them must have passed.
    fn orderly(&mut self, boot: &Boot<'_>) -> Result<(), GuestError> {
        let mut guest = self.boot(boot)?;
        let said = self.follow(&mut guest, &self.share(boot)?, || false)?;
        if guest.ended(OFF_LIMIT)?.is_none() {
            let (what, seconds) = ("the guest to switch off".into(), OFF_LIMIT.as_secs());
            return Err(GuestError::TimedOut { what, seconds });
        }
        self.account(boot, &said);
        Ok(())
    }

    /// Every boot but the last ends when enough writes are acknowledged; the next one looks for them. The first runs some
    /// `other` tests before.
    fn power_cuts(&mut self, plan: &CutPlan, other: &[&str]) -> Result<(), GuestError> {
        let dir = self.dir.join(plan.name);
        std::fs::create_dir_all(&dir).map_err(GuestError::io(format!("make {}", dir.display())))?;
        let drive = |serial: &&'static str| DrivePlan { serial, bus: plan.bus, cache: plan.cache, ..PLAIN };
        let beside = TEST_DRIVES.iter().filter(|drive| drive.serial == LOOP && !other.is_empty());
        let mut drives =
            make(&CUT_SERIALS.iter().map(drive).chain(beside.copied()).collect::<Vec<_>>(), &dir)?;
        let mut acked = Vec::new();
        for (cuts, (writes, epoll_nodes)) in plan.cuts.iter().enumerate() {
            lay_over(&mut drives, &dir, cuts)?;
            let phase = if cuts == 0 { Phase::FirstCut } else { Phase::Cut };
            let other = other.iter().filter(|_| cuts == 0).map(ToString::to_string);
            let tests = other.chain(tests_of(Some(phase), TestSelection::All)).collect();
            let name = format!("{}/cut{}", plan.name, cuts + 1);
            let processors = Processors::Two;
            let boot = Boot {
                name,
                tools: self.tools,
                processors,
                drives: &drives,
                cuts: cuts as u32,
                epoll_nodes,
                tests,
            };
            acked = self.cut(&boot, acked, *writes)?;
        }
        let cuts = plan.cuts.len();
        lay_over(&mut drives, &dir, cuts)?;
        let tests = tests_of(Some(Phase::AfterCut), TestSelection::All);
        let name = format!("{}/after", plan.name);
        let processors = Processors::Two;
        let boot = Boot {
            name,
            tools: self.tools,
            processors,
            drives: &drives,
            cuts: cuts as u32,
            epoll_nodes: &[],
            tests,
        };
        write_acked(&self.share(&boot)?, &acked)?;
        self.orderly(&boot)?;
        if self.failed.is_empty() {
            remove_images(&dir);
        }
        Ok(())
    }

    /// Boots, waits for this many acknowledged writes more than there were, and cuts the power. Returns the list of
    /// all acknowledged writes.
    fn cut(&mut self, boot: &Boot<'_>, before: Vec<u8>, writes: u64) -> Result<Vec<u8>, GuestError> {
        let share = self.share(boot)?;
        let file = write_acked(&share, &before)?;
        let enough = before.len() as u64 + writes * Ack::BYTES as u64;
        let mut guest = self.boot(boot)?;
        let watch = Stopwatch::start();
        let reached = || std::fs::metadata(&file).is_ok_and(|meta| meta.len() >= enough);
        let mut said = self.follow(&mut guest, &share, reached)?;
        if reached() {
            guest.cut_power()?;
            output::line(&format!("ok {} ({} ms)", inside::UNTIL_THE_CUT, watch.elapsed().as_millis()))?;
            said.push(inside::UNTIL_THE_CUT.to_owned());
        }
        self.account(boot, &said);
        let acked = std::fs::read(&file).map_err(GuestError::io(format!("read {}", file.display())))?;
        let count = Ack::decode_all(&acked).len();
        eprintln!("guest: the power is off; {count} writes have been acknowledged in all");
        Ok(acked)
    }

    fn share(&self, boot: &Boot<'_>) -> Result<PathBuf, GuestError> {
        let share = self.dir.join(&boot.name).join("share");
        std::fs::create_dir_all(&share).map_err(GuestError::io(format!("make {}", share.display())))?;
        Ok(share)
    }

    fn boot(&self, boot: &Boot<'_>) -> Result<Guest, GuestError> {
        let share = self.share(boot)?;
        let nfs_ports = self.served.as_ref().map(Served::ports).unwrap_or_default();
        let networks = nfs_ports.len();
        Manifest {
            nfs_ports,
            drystone: self.drystone.clone(),
            engine: self.engine.clone(),
            unpacked: self.tools.unpacked.clone(),
            test_programs: self.test_programs.clone(),
            volatile: boot.drives.iter().any(Drive::is_volatile),
            cuts: boot.cuts,
            epoll_nodes: boot.epoll_nodes.to_vec(),
            tests: boot.tests.clone(),
        }
        .write(&share)?;
        let program = Some(vec![self.own.clone().into(), "inside".into(), share.clone().into()]);
        eprintln!("guest: boot '{}'", boot.name);
        let tools = boot.tools;
        let drives = boot.drives;
        let processors = boot.processors;
        Guest::boot(&BootPlan {
            tools,
            share: &share,
            processors,
            drives,
            networks,
            qemu_options: "",
            program,
        })
    }

    /// Prints the guest's lines as they come, until it is done or `enough`. Returns the tests that have passed.
    fn follow(
        &mut self,
        guest: &mut Guest,
        share: &Path,
        enough: impl Fn() -> bool,
    ) -> Result<Vec<String>, GuestError> {
        let mut lines = Lines::of(&share.join(LOG));
        let (mut passed, mut any) = (Vec::new(), false);
        let begun = Deadline::after(BOOT_LIMIT);
        loop {
            // Looked at before the lines: what was said before the end is read after it.
            let over = share.join(EXIT).exists() || guest.ended(LOOK)?.is_some() || enough();
            for line in lines.new_ones()? {
                any = true;
                output::line(&line)?;
                let name = line.strip_prefix("ok ").and_then(|rest| rest.split(' ').next());
                passed.extend(name.map(str::to_owned));
            }
            if over {
                return Ok(passed);
            }
            self.go_on()?;
            self.served.iter_mut().try_for_each(|served| served.obey(share))?;
            if !any && begun.passed() {
                let what = "the guest's first line (see its console)".into();
                return Err(GuestError::TimedOut { what, seconds: BOOT_LIMIT.as_secs() });
            }
        }
    }

    fn account(&mut self, boot: &Boot<'_>, passed: &[String]) {
        for test in &boot.tests {
            if passed.contains(test) {
                self.passed += 1;
            } else {
                self.failed.push(format!("{test} (boot '{}')", boot.name));
            }
        }
    }
}

/// The tests that are wanted, in one kind of boot or in all.
fn tests_of(phase: Option<Phase>, wanted: TestSelection<'_>) -> Vec<String> {
    let fits = |test: &&inside::Test| match wanted {
        TestSelection::All => {
            !matches!(test.phases, [Phase::Long | Phase::Nfs | Phase::Figures | Phase::Kubernetes])
        }
        TestSelection::Named(_) | TestSelection::Short => wanted.has(test.name),
    };
    let of = inside::TESTS.iter().filter(|test| phase.is_none_or(|phase| test.phases.contains(&phase)));
    of.filter(fits).map(|test| test.name.to_owned()).collect()
}

/// Images are large; those of a failure may explain it.
fn remove_images(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        if path.extension().is_some_and(|kind| kind == "raw" || kind == "qcow2") {
            let _ = std::fs::remove_file(path);
        }
    }
}

fn lay_over(drives: &mut [Drive], dir: &Path, number: usize) -> Result<(), GuestError> {
    drives.iter_mut().try_for_each(|drive| drive.lay_over(dir, number))
}

/// Hands the next boot the list of acknowledged writes.
fn write_acked(share: &Path, acked: &[u8]) -> Result<PathBuf, GuestError> {
    let file = share.join(ACKED);
    std::fs::write(&file, acked).map_err(GuestError::io(format!("write {}", file.display())))?;
    Ok(file)
}

fn make(plans: &[DrivePlan], dir: &Path) -> Result<Vec<Drive>, GuestError> {
    plans.iter().map(|plan| Drive::raw(*plan, dir)).collect()
}

/// A guest with the drives of the ordinary tests and a shell at this terminal.
pub fn shell(tools: &Tools, cache: &Path) -> Result<(), GuestError> {
    let dir = cache.join("shell");
    recreate_dir(&dir)?;
    let share = dir.join("share");
    std::fs::create_dir_all(&share).map_err(GuestError::io(format!("make {}", share.display())))?;
    let drives = make(&TEST_DRIVES, &dir)?;
    output::line(&format!("guest: files for both sides in {}", share.display()))?;
    let processors = Processors::Two;
    Guest::boot(&BootPlan {
        tools,
        share: &share,
        processors,
        drives: &drives,
        networks: 0,
        qemu_options: "",
        program: None,
    })?
    .wait()?;
    Ok(())
}

/// A guest without drives that runs one program, for a test that brings its own cluster and devices. True when that succeeds.
pub fn exec(
    tools: &Tools,
    share: &Path,
    qemu_options: &str,
    program: Vec<OsString>,
) -> Result<bool, GuestError> {
    let plan = BootPlan {
        tools,
        share,
        processors: Processors::Two,
        drives: &[],
        networks: 0,
        qemu_options,
        program: Some(program),
    };
    Ok(Guest::boot(&plan)?.wait()?.success())
}
