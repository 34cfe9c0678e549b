//! Nodes, services and mounts of 0.7.0, the last release whose volumes had only one format, and of ed3046a, the last build that
//! called itself so. That one has the formats of 0.8.0, and announces its features by flags. And those of 0.12.0.

use crate::old_layouts::install;
use client::OpenMode;
use std::cell::RefCell;
use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use testbed_system::disk_rig::Load;
use testbed_system::files::caches::Case;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;
use testbed_system::s3::http_client::S3;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{TestCluster, binary, pattern, temp_dir, wait_until};
use volume_client::{ClientConfig, EventLoop, ImageDevice};

/// Longer than the restart of a service takes.
const MIGRATE_SOON: &str = "--migrate-after=15s";

/// The formats of the file system and the store, in new snapshots of this name.
fn formats(cluster: &TestCluster, snapshot: &str) -> [u32; 2] {
    [(1, "fs", "home"), (2, "s3", "main")].map(|(kind, group, name)| {
        cluster.run(&format!("{group} snap create {name}@{snapshot}"));
        let mut station = EventLoop::start(&ClientConfig::new(cluster.fleet.controls(), "test")).unwrap();
        let image =
            station.open(&format!("{group}/{name}@{snapshot}"), OpenMode::ReadOnly, &|| true).unwrap();

        let device = ImageDevice::boxed(&Rc::new(RefCell::new(station)), image, || true);
        let contents = volume::Contents { name, kind, migrations: &[], schema: "", vital_tables: &[] };
        volume::Database::open_snapshot(device, &contents).unwrap().format()
    })
}

fn old_program(variable: &str) -> PathBuf {
    PathBuf::from(std::env::var_os(variable).unwrap()).join("drystone")
}

/// Three nodes with a pool `p`. They run whatever is installed when they start, and at first that is the old program.
fn old_cluster(old: &Path, installed: &Path) -> TestCluster {
    install(old, installed);
    let mut cluster = TestCluster::prepared_as(installed.to_owned(), 3, &[]);
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 3 --pgs 8");
    cluster
}

/// An old mount and a new one. The old one keeps a log open and locked throughout.
struct Clients {
    log: File,
    mounts: [Mounted; 2],
    rounds: u64,
}

impl Clients {
    fn mount(rig: &S3Rig, old: &Path) -> Self {
        let command = rig.cluster.command_of(old, &[]);
        let old_mount = Mounted::by(command, "home", rig.cluster.dir.path().join("old"), &[]);
        let log = File::options().create(true).append(true).open(old_mount.at("log")).unwrap();
        log.lock().unwrap();

        let new_mount = Mounted::new(&rig.cluster, "home", "new", WRITE_BACK);
        Self { log, mounts: [old_mount, new_mount], rounds: 0 }
    }

    /// Each mount and gateway writes, and the other one reads all that it has ever written.
    fn work(&mut self, rig: &S3Rig) {
        self.rounds += 1;
        self.log.write_all(b"x").unwrap();
        let same_log = File::options().write(true).open(self.mounts[1].at("log")).unwrap();
        assert_eq!(same_log.metadata().unwrap().len(), self.rounds);
        assert!(matches!(same_log.try_lock(), Err(TryLockError::WouldBlock)));

        let gateways = [0, 1].map(|service| S3::new(rig, service, Some(&rig.key)));
        let contents = |round: u64| pattern(round, 300_000);
        for (writer, reader) in [(0, 1), (1, 0)] {
            let name = |round: u64| format!("{writer}-{round}");
            fs::write(self.mounts[writer].at(name(self.rounds)), contents(self.rounds)).unwrap();
            gateways[writer].put(&format!("/box/{}", name(self.rounds))).body(contents(self.rounds)).ok();

            for round in 1..=self.rounds {
                assert!(fs::read(self.mounts[reader].at(name(round))).unwrap() == contents(round));
                assert!(gateways[reader].get(&format!("/box/{}", name(round))).ok().body == contents(round));
            }
        }
    }
}

#[test]
#[ignore = "needs the program of 0.7.0 in OLD_PROGRAMS_0_7: `make upgrade-test` builds it and runs this"]
fn an_old_mount_works_through_a_rolling_upgrade_and_its_migrations() {
    let old = old_program("OLD_PROGRAMS_0_7");
    let dir = temp_dir();
    let installed = dir.path().join("drystone");
    let cluster = old_cluster(&old, &installed);
    cluster.run("fs create home --pool p");

    let mut rig = S3Rig::of_program(installed.clone(), cluster, 2, false);
    S3::new(&rig, 0, Some(&rig.key)).put("/box").ok();
    let mut clients = Clients::mount(&rig, &old);
    clients.work(&rig);

    install(&binary(), &installed);
    for node in 0..3 {
        rig.cluster.refuses("pool set p --quota 1GiB", "old_node", &format!("node {}", node + 1));
        rig.cluster.fleet.stop(node).unwrap();
        clients.work(&rig);
        rig.cluster.start_node(node);
        rig.cluster.settle();
    }

    let restart = |rig: &mut S3Rig, clients: &mut Clients, service: usize, program: &PathBuf| {
        install(program, &installed);
        rig.stop(service);
        assert_eq!([rig.leader_of("fs/home"), rig.leader("main")], [1 - service; 2]);
        let flags = &mut rig.services[service].flags;
        flags.retain(|flag| flag != MIGRATE_SOON);
        flags.extend((*program != old).then(|| MIGRATE_SOON.to_owned()));
        rig.start_service(service);
        clients.work(rig);
    };
    // An old leader with a new gateway, and then a new leader with an old gateway.
    restart(&mut rig, &mut clients, 0, &binary());
    restart(&mut rig, &mut clients, 1, &old);
    assert_eq!(formats(&rig.cluster, "before"), [1, 1]);

    restart(&mut rig, &mut clients, 1, &binary());
    let mut looks = 0;
    wait_until("the migrations", || {
        looks += 1;
        clients.work(&rig);
        formats(&rig.cluster, &format!("after-{looks}")) == [files::FORMAT, s3::FORMAT]
    });

    // The migrations are compatible and no ACL is set, so an old service can still lead.
    restart(&mut rig, &mut clients, 1, &old);
    restart(&mut rig, &mut clients, 0, &binary());
    restart(&mut rig, &mut clients, 1, &binary());
    for snapshot in ["before", &format!("after-{looks}")] {
        for mount in &clients.mounts {
            assert!(fs::read(mount.at(format!(".snapshots/{snapshot}/log"))).unwrap().starts_with(b"xxxxxx"));
        }
    }
    for line in ["fs check home", "fs check home@before", "s3 check main", "s3 check main@before"] {
        rig.cluster.run(line);
    }
}

#[test]
#[ignore = "needs the program of 0.7.0 in OLD_PROGRAMS_0_7: `make upgrade-test` builds it and runs this"]
fn an_old_mount_recalls_the_leases_of_new_ones() {
    let program = old_program("OLD_PROGRAMS_0_7");
    for flags in [&[], WRITE_BACK] {
        let rig = Rig::small(1);
        let old = Mounted::by(
            rig.cluster.command_of(&program, &[]),
            "home",
            rig.cluster.dir.path().join("old"),
            &[],
        );
        let new = Mounted::new(&rig.cluster, "home", "new", flags);

        // 0.7.0 has no ACLs.
        for case in Case::all().unwrap().iter().filter(|case| !case.change.0.starts_with("acl")) {
            case.create(&new.path).unwrap();
            let observer = case.observer(&new.path).unwrap();
            assert_eq!(observer.look(), case.before, "{} {flags:?}", case.name);
            case.apply(&old.path).unwrap();
            assert_eq!(observer.look(), case.after, "{} {flags:?}", case.name);
        }

        let mut unclosed = File::create_new(new.at("unclosed")).unwrap();
        unclosed.write_all(b"buffered").unwrap();
        assert_eq!(fs::read(old.at("unclosed")).unwrap(), b"buffered");
        rig.cluster.run("fs check home");
    }
}

#[test]
#[ignore = "needs the program of ed3046a in OLD_PROGRAMS_ED3046A: `make upgrade-test` builds it and runs this"]
fn names_pools_and_quotas_work_through_a_rolling_upgrade_that_status_shows() {
    let old = old_program("OLD_PROGRAMS_ED3046A");
    let dir = temp_dir();
    let installed = dir.path().join("drystone");
    let cluster = old_cluster(&old, &installed);
    cluster.run("pool create names --copies 3 --pgs 4");
    cluster.run("fs create home --pool p --names-pool names");

    let mut rig = S3Rig::of_program(installed.clone(), cluster, 2, false);
    S3::new(&rig, 0, Some(&rig.key)).put("/box").ok();
    let mut clients = Clients::mount(&rig, &old);
    clients.work(&rig);

    let is_half_done = |rig: &S3Rig| rig.cluster.run("status").contains("versions are mixed (0.7.0 on ");
    assert!(!is_half_done(&rig));

    install(&binary(), &installed);
    for node in 0..3 {
        rig.cluster.fleet.stop(node).unwrap();
        clients.work(&rig);
        rig.cluster.start_node(node);
        rig.cluster.settle();
        assert!(is_half_done(&rig));

        // The commands of both builds recognise the features of both builds' nodes.
        for (number, program) in [(1, &old), (2, &binary())] {
            let create = format!("fs create made-{node}-{number} --pool p --names-pool names");
            for line in [create, format!("pool set p --quota {number}TiB")] {
                let words: Vec<&str> = line.split(' ').collect();
                let output = rig.cluster.command_of(program, &words).output().unwrap();
                assert!(output.status.success(), "{line}: {output:?}");
            }
        }
    }

    for service in 0..2 {
        assert!(is_half_done(&rig));
        rig.stop(service);
        rig.start_service(service);
        clients.work(&rig);
    }
    wait_until("the upgrade to be complete", || !is_half_done(&rig));
    rig.cluster.run("fs check home");
    rig.cluster.run("s3 check main");
}

#[test]
#[ignore = "needs the program of 0.12.0 in OLD_PROGRAMS_0_12: `make upgrade-test` builds it and runs this"]
fn disks_files_and_objects_work_through_a_rolling_upgrade_from_0_12() {
    let old = old_program("OLD_PROGRAMS_0_12");
    let dir = temp_dir();
    let installed = dir.path().join("drystone");
    let cluster = old_cluster(&old, &installed);
    let run_old = |cluster: &TestCluster, line: &str| {
        let output = cluster.command_of(&old, &Vec::from_iter(line.split(' '))).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    };
    run_old(&cluster, "pool create coded --ec 2+1 --pgs 4");
    run_old(&cluster, "image create i --pool p --size 32MiB");
    run_old(&cluster, "fs create home --pool coded --names-pool p");

    let mut rig = S3Rig::of_program(installed.clone(), cluster, 2, false);
    S3::new(&rig, 0, Some(&rig.key)).put("/box").ok();
    let mut clients = Clients::mount(&rig, &old);
    let load = Load::start(&rig.cluster);
    clients.work(&rig);

    install(&binary(), &installed);
    for node in 0..3 {
        rig.cluster.fleet.stop(node).unwrap();
        load.more(200);
        clients.work(&rig);

        rig.cluster.start_node(node);
        run_old(&rig.cluster, &format!("snap create i@old-{node}"));
        load.more(200);
        rig.cluster.run(&format!("snap create i@new-{node}"));
        rig.cluster.settle();
    }

    for service in 0..2 {
        rig.stop(service);
        rig.start_service(service);
        clients.work(&rig);
    }
    load.finish(&rig.cluster);
    for line in ["fs check home", "s3 check main"] {
        rig.cluster.run(line);
    }
}
