//! Kills the command or either site, or freezes the source, at moments spread over a run, a change of sites and a failback.
//!
//! A group of two disks carries one counter, so a point of half a group shows. No acknowledged write may be missing after a change.

use rustix::process::Signal;
use std::time::Duration;
use support_os::deadline::Stopwatch;
use testbed_system::sending::{MIB, script, words, write};
use testbed_system::sites::{Sites, create_job, last_point, spawn};
use testbed_system::{TestCluster, many_images, said};

const GROUP: [&str; 2] = ["data", "log"];

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillCommand,
    KillOwnSite,
    KillOtherSite,
    /// The other site answers nothing, and the command is killed before it does again.
    CutLine,
}

const FAULTS: [Fault; 4] = [Fault::KillCommand, Fault::KillOwnSite, Fault::KillOtherSite, Fault::CutLine];

fn restart(site: &mut TestCluster) {
    site.fleet.kill(0).unwrap();
    site.start_node(0);
    site.settle();
}

/// Runs a command at `own`, and has the fault strike after `delay`.
fn disturb(own: &mut TestCluster, other: &mut TestCluster, line: &str, fault: Fault, delay: Duration) {
    let mut command = spawn(own, line);
    std::thread::sleep(delay);

    match fault {
        Fault::KillCommand => {}
        Fault::KillOwnSite => restart(own),
        Fault::KillOtherSite => restart(other),
        Fault::CutLine => {
            other.fleet.signal(0, Signal::STOP).unwrap();
            std::thread::sleep(Duration::from_millis(300));
        }
    }
    command.kill().unwrap();
    command.wait().unwrap();
    other.fleet.signal(0, Signal::CONT).unwrap();
}

fn work(site: &TestCluster, seed: u64) -> [Vec<u8>; 2] {
    for image in GROUP {
        write(site, image, seed, 0, MIB);
    }
    GROUP.map(|image| site.export(image))
}

fn is_writable(site: &TestCluster) -> bool {
    let mut admin = site.admin();
    let is_promoting = admin.value::<meta::backup::Promotion>(meta::backup::PROMOTION).unwrap().is_some();
    !is_promoting && GROUP.iter().all(|image| !admin.image(image).unwrap().standby)
}

#[test]
fn no_fault_at_any_moment_loses_a_point_or_a_write() {
    let rounds: u32 = std::env::var("DRYSTONE_ROUNDS").map_or(24, |text| text.parse().unwrap());
    let Sites { first: mut active, second: mut passive } = Sites::new(&GROUP, "--keep 2");
    script(&active, "image label data backup.group=db; image label log backup.group=db");
    create_job(&active, &passive, "--keep 2");

    work(&active, 1000);
    let stopwatch = Stopwatch::start();
    passive.run("backup run j");
    let usual = stopwatch.elapsed();

    for (round, fault) in (0..rounds).zip(FAULTS.into_iter().cycle()) {
        let delay = usual * round / rounds;
        let context = format!("round {round}: {fault:?} after {delay:?}");
        let before = GROUP.map(|image| last_point(&passive, image));

        let written = work(&active, u64::from(round) * 2 + 10);
        disturb(&mut passive, &mut active, "backup run j", fault, delay);
        let after = GROUP.map(|image| last_point(&passive, image));
        assert!(after == before || after == written, "{context}: the last point is of no instant");

        let written = work(&active, u64::from(round) * 2 + 11);
        disturb(&mut active, &mut passive, "backup demote --yes --force", fault, delay / 4);
        active.run("backup demote --yes --force");

        disturb(&mut passive, &mut active, "backup promote j --yes", fault, delay * 3 / 2);
        if !is_writable(&passive) {
            let output = passive.command(&words("backup promote j --yes")).output().unwrap();
            assert!(output.status.success(), "{context}: {}", said(&output));
        }
        assert!(
            GROUP.map(|image| passive.export(image)) == written,
            "{context}: the change of sites has lost a write"
        );

        std::mem::swap(&mut active, &mut passive);
        disturb(&mut passive, &mut active, "backup run j", fault, delay);
        passive.run("backup run j");
        assert!(
            GROUP.map(|image| last_point(&passive, image)) == written,
            "{context}: the failback is wrong"
        );
    }
}

/// Prints the figures of a run over many images of which a hundredth has changed, and of their promotion.
#[test]
fn a_run_costs_little_for_each_unchanged_image() {
    const CHANGED_BYTES: u64 = MIB;
    let count: u64 = std::env::var("DRYSTONE_IMAGES").map_or(5000, |text| text.parse().unwrap());
    let large_site = || {
        let mut cluster = TestCluster::prepared_with(1, &["--meta-bytes", "256MiB"]);
        cluster.fleet.start_all().unwrap();
        cluster.run("pool create p --copies 1 --pgs 8");
        cluster.settle();
        cluster
    };
    let [first, second] = [large_site(), large_site()];
    first.run("image create i -p p -s 1M");
    let images = many_images::add(&first, count);
    create_job(&second, &first, "--keep 2");

    let timed = |line: &str| {
        let stopwatch = Stopwatch::start();
        let report = second.data(line);
        println!("{line}: {:.1} s: {report}", stopwatch.elapsed().as_secs_f64());
        (report, stopwatch.elapsed())
    };
    timed("backup run j");

    let changed = Vec::from_iter(images.iter().step_by(100).map(|image| many_images::name(*image)));
    for seed in 1..=2 {
        for name in &changed {
            write(&first, name, seed, 0, CHANGED_BYTES);
        }
        let (report, took) = timed("backup run j");
        assert!(
            report["images"] == count + 1 && report["data_bytes"] == changed.len() as u64 * CHANGED_BYTES
        );
        assert!(took < Duration::from_secs(300));
    }

    let (_, took) = timed("backup promote j --force --yes");
    assert!(took < Duration::from_secs(30));
}
