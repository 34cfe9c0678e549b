//! An admission serves one migration: it ends when that has failed, and never before it has succeeded.

use super::fencing::{can_write, spawn_apart};
use super::reconnecting::{assert_refused, connect};
use super::sockets::{kill, machine, transfer};
use attach_service::control;
use attach_service::map::export;
use placement::key;
use serde_json::Value;
use testbed_system::api::ApiRig;
use testbed_system::nbd::{Attached, Raw, serving};
use testbed_system::{TestCluster, said, temp_dir, wait_until};
use testbed_vhost_front::Front;

const MIB: u64 = 1 << 20;
const IN_USE: &str = "in use by";

fn admission(cluster: &TestCluster, image: &str) -> Option<Value> {
    let mut admin = cluster.admin();
    let id = admin.image(image).unwrap().id;
    admin.value(&key::successor(id)).unwrap()
}

fn wait_for_stage(cluster: &TestCluster, image: &str, stage: &str) {
    wait_until(&format!("the admission to {image} to be {stage}"), || {
        admission(cluster, image).is_some_and(|record| {
            let noted = &record["progress"]["stage"];
            noted == stage || noted.get(stage).is_some()
        })
    });
}

fn admit(cluster: &TestCluster, image: &str) {
    cluster.run(&format!("attach admit {image} --host elsewhere"));
}

/// Connects as `drystone map` does.
fn device(served: &Attached, image: &str) -> export::Export {
    export::open(export::connect(&served.socket).unwrap(), &served.socket, image).unwrap()
}

/// They share one wait for the cluster's countdown.
#[test]
fn an_admission_ends_with_a_failed_migration_and_with_nothing_else() {
    let failed = ["nbd", "vhost", "device"];
    let going_on = ["probed", "repeated", "unopened"];
    let cluster = TestCluster::with_image(1, MIB);
    let [here, there] = [Attached::start(&cluster), Attached::elsewhere(&cluster)];
    let mut sources = Vec::new();
    for image in [failed, going_on].concat() {
        cluster.run(&format!("image create {image} --pool p --size 1M"));
        sources.push(Raw::connect(&here.socket, image));
        admit(&cluster, image);
    }

    // A probe comes before the machine.
    drop(connect(&there.socket, "probed").unwrap());
    wait_for_stage(&cluster, "probed", "closed");
    let mut probed = Raw::connect(&there.socket, "probed");

    // The migration is repeated before the first destination has gone.
    let first = connect(&there.socket, "repeated").unwrap();
    wait_for_stage(&cluster, "repeated", "open");
    admit(&cluster, "repeated");
    drop(first);

    // A device on demand goes idle before its machine starts.
    let _unopened = device(&there, "unopened");
    wait_for_stage(&cluster, "unopened", "open");
    export::note_unused(&there.socket, "unopened").unwrap();
    export::release(&there.socket, "unopened").unwrap();
    wait_for_stage(&cluster, "unopened", "unopened");

    let socket = control::add(&there.socket, "vhost").unwrap();
    drop((connect(&there.socket, "nbd").unwrap(), machine(&socket)));
    let _device = device(&there, "device");
    export::release(&there.socket, "device").unwrap();

    for (image, source) in failed.into_iter().zip(&mut sources) {
        wait_until("the admission to end", || admission(&cluster, image).is_none());
        assert_refused(connect(&there.socket, image), IN_USE);
        source.write(0, &[1; 512]).unwrap();
    }
    assert!(testbed_vhost_front::Front::new().unwrap().connect(&socket).is_err());

    assert!(admission(&cluster, "probed").is_some());
    probed.write(0, &[2; 512]).unwrap();
    for image in ["repeated", "unopened"] {
        Raw::connect(&there.socket, image).write(0, &[2; 512]).unwrap();
    }
    let log = cluster.run("log");
    assert_eq!(log.matches("admitted").count(), sources.len() + 1, "{log}");
}

#[test]
fn a_destination_whose_service_was_away_comes_back_and_no_other_machine_does() {
    for crashes in [false, true] {
        let cluster = TestCluster::with_image(1, MIB);
        cluster.run("image create vhost --pool p --size 1M");
        let [here, mut there] = [Attached::start(&cluster), Attached::elsewhere(&cluster)];
        let mut sources = ["i", "vhost"].map(|image| Raw::connect(&here.socket, image));
        admit(&cluster, "i");
        admit(&cluster, "vhost");

        let _before = connect(&there.socket, "i").unwrap();
        let socket = control::add(&there.socket, "vhost").unwrap();
        let mut guest = machine(&socket);
        wait_for_stage(&cluster, "i", "open");
        wait_for_stage(&cluster, "vhost", "open");

        if crashes {
            kill(&mut there);
        } else {
            there.end();
        }
        there.child = spawn_apart(&cluster, &there.socket, &["--uts"], "hostname elsewhere");
        assert!(!can_write(&there));
        for (image, source) in ["i", "vhost"].into_iter().zip(&mut sources) {
            assert!(control::add_checked(&there.socket, image).is_err());
            assert_eq!(admission(&cluster, image).unwrap()["lasts_ms"], 3_600_000);
            source.write(0, &[1; 512]).unwrap();
        }

        // This service knows both by their process.
        let mut back = Raw::connect(&there.socket, "i");
        back.write(0, &[2; 512]).unwrap();
        guest.1 = guest.0.connect(&socket).unwrap();
        assert!(transfer(&mut guest, Some(2)).is_some());
        assert!(sources.iter_mut().all(|source| source.write(0, &[3; 512]).is_err()));
    }
}

#[test]
fn a_destination_takes_nothing_from_a_source_whose_service_has_been_away_for_long() {
    let cluster = TestCluster::with_image(1, MIB);
    let [mut here, there] = [Attached::for_machines(&cluster), Attached::elsewhere(&cluster)];
    let mut source = Front::new().unwrap();
    let _lost = here.plug(&mut source);
    admit(&cluster, "i");

    kill(&mut here);
    let mut admin = cluster.admin();
    let sign_of_life = key::holder_alive(admin.image("i").unwrap().id);
    wait_until("the source's lease to end", || admin.range(&sign_of_life).unwrap().is_empty());
    let _destination = machine(control::add(&there.socket, "i").unwrap());

    here.replace(&cluster);
    let connection =
        source.connect(&control::add(&here.socket, "i").unwrap()).expect("the source is not fenced");
    assert!(transfer(&mut (source, connection), Some(1)).is_some());
}

#[test]
fn a_machine_that_has_arrived_keeps_other_programs_of_its_host_out_before_its_first_write() {
    let cluster = TestCluster::with_image(1, MIB);
    let [here, there] = [Attached::start(&cluster), Attached::elsewhere(&cluster)];
    let mut source = Raw::connect(&here.socket, "i");
    admit(&cluster, "i");
    let mut destination = machine(control::add(&there.socket, "i").unwrap());

    assert_refused(connect(&there.socket, "i"), "the destination of a migration");
    source.write(0, &[1; 512]).unwrap();

    drop(source);
    assert_refused(connect(&there.socket, "i"), "the destination of a migration");
    assert!(transfer(&mut destination, Some(2)).is_some());
}

#[test]
fn a_destination_that_has_rebooted_admits_nobody() {
    let cluster = TestCluster::with_image(1, MIB);
    let [here, there] = [Attached::start(&cluster), Attached::elsewhere(&cluster)];
    let mut source = Raw::connect(&here.socket, "i");
    admit(&cluster, "i");
    let _destination = connect(&there.socket, "i").unwrap();
    wait_for_stage(&cluster, "i", "open");

    // The first service continues running, as another process may have its ID after a reboot.
    let dir = temp_dir();
    let socket = dir.path().join("nbd.sock");
    let boot_id = dir.path().join("boot_id");
    std::fs::write(&boot_id, "another").unwrap();
    let setup =
        format!("hostname elsewhere && mount --bind {} /proc/sys/kernel/random/boot_id", boot_id.display());
    let rebooted =
        Attached { child: spawn_apart(&cluster, &socket, &["--uts", "--mount"], &setup), socket, dir };

    assert!(!can_write(&rebooted));
    source.write(0, &[1; 512]).unwrap();
    admit(&cluster, "i");
    assert!(can_write(&rebooted));
}

#[test]
fn a_service_with_a_users_key_ends_admissions_too() {
    let rig = ApiRig::closed(1);
    let keys = temp_dir();
    let key = keys.path().join("key");
    rig.ok("image create mine --pool p --size 1M");
    rig.ok(&format!("key create host --pool p --output {}", key.display()));
    let [here, there] = [(); 2].map(|()| {
        let dir = temp_dir();
        let socket = dir.path().join("nbd.sock");
        let child = serving(
            rig.command(&format!("attach --socket {}", socket.display())).env("DRYSTONE_KEY_FILE", &key),
        );
        Attached { dir, socket, child }
    });

    let _source = connect(&here.socket, "mine").unwrap();
    rig.ok("attach admit mine");
    drop(connect(&there.socket, "mine").unwrap());
    wait_until("the admission to end", || control::add_checked(&there.socket, "mine").is_err());
    assert_refused(connect(&there.socket, "mine"), IN_USE);
}

#[test]
fn admit_finds_the_cluster_in_the_settings_of_the_service() {
    let cluster = TestCluster::with_image(1, MIB);
    let root = temp_dir();
    let settings = root.path().join("etc/drystone");
    std::fs::create_dir_all(&settings).unwrap();
    std::fs::write(
        settings.join("attach.env"),
        format!("DRYSTONE_CLUSTER={}\n", cluster.fleet.cluster_flag()),
    )
    .unwrap();

    let mut admit = std::process::Command::new(testbed_system::binary());
    admit.args(["attach", "admit", "i"]).env_remove("DRYSTONE_CLUSTER").env("DRYSTONE_MAP_ROOT", root.path());
    let output = admit.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    assert_eq!(admission(&cluster, "i").unwrap()["host"], support_os::host_name());
}
