//! Every kind of client reports requests that wait, and none reports a wait that is in order.

use meta::problems::ProblemKind;
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::io::Write;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::fio::fio;
use testbed_system::hosts::assert_says;
use testbed_system::nbd::{Attached, Raw, answer};
use testbed_system::s3::http_client::S3;
use testbed_system::s3::rig::S3Rig;
use testbed_system::stalled::{has_reports, wait_for_no_reports, wait_for_problem};
use testbed_system::{TestCluster, pattern, said, use_short_leases, wait_until};
use testbed_vhost_front::Front;

const NBD_WRITE: u16 = 1;
const NBD_FLUSH: u16 = 3;
/// Longer than a stall takes to be published.
const QUIET_TIME: Duration = Duration::from_secs(16);

fn run(cluster: &TestCluster, lines: &str) {
    for line in lines.split("; ") {
        cluster.ok(&Vec::from_iter(line.split(' ')));
    }
}

fn send_write(device: &mut Raw, offset: u64) {
    device.send(NBD_WRITE, offset, 4096).unwrap();
    device.stream.write_all(&pattern(1, 4096)).unwrap();
}

#[test]
#[allow(clippy::disallowed_methods, reason = "fio runs beside the test")]
fn gateways_and_fio_report_what_waits_for_a_pool() {
    use_short_leases();
    let cluster = TestCluster::start(3);
    run(&cluster, "pool create p --copies 3 --min-copies 3 --pgs 2; status --wait-clean 60");
    run(&cluster, "image create scratch --size 1M; fs create home");
    run(&cluster, "fs export home --to 127.0.0.0/8 --any-port --no-root-squash");
    let mut rig = S3Rig::on(cluster, 1, false);
    rig.leader_of("fs/home");
    let s3 = S3::new(&rig, 0, Some(&rig.key));
    rig.cluster.fleet.stop(2).unwrap();

    let _s3_request = s3.put("/box").open();
    let port = rig.services[0].nfs.port();
    let url = format!("nfs://127.0.0.1/home/copy?nfsport={port}&mountport={port}");
    let mut nfs =
        Command::new("timeout").args(["120", "nfs-cp", env!("CARGO_MANIFEST_PATH"), &url]).spawn().unwrap();
    let nodes = rig.cluster.fleet.cluster_flag();
    let fio =
        std::thread::spawn(move || fio(&nodes, &["--image=scratch", "--rw=write", "--size=4k", "--thread"]));

    let mut admin = rig.cluster.admin();
    for words in [["scratch", "fio"], ["fs/home", "leader"], ["s3/main", "leader"]] {
        wait_for_problem(&mut admin, ProblemKind::RequestsStalled, &words);
    }

    rig.cluster.start_node(2);
    assert!(nfs.wait().unwrap().success());
    assert_says(&said(&fio.join().unwrap()), "drystone: a request to scratch has waited");
    wait_for_no_reports(&mut admin);
}

#[test]
fn disks_that_wait_for_space_are_a_warning_until_there_is_some() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    run(&cluster, "image create device --size 1M; image create machine --size 1M");
    let filler = cluster.client().open("i", drystone::OpenMode::ReadWrite).unwrap();
    filler.write_at(0, &pattern(1, 2 << 20)).unwrap();
    run(&cluster, "pool set p --quota 1M --yes");
    let mut offsets = (2 << 20..).step_by(4096);
    wait_until("the quota", || filler.write_at(offsets.next().unwrap(), &pattern(1, 4096)).is_err());

    let served = Attached::for_machines(&cluster);
    let mut device = Raw::connect(&served.socket, "device");
    send_write(&mut device, 0);
    let mut front = Front::new().unwrap();
    let connection = served.plug_into(&mut front, "machine");
    front.submit(0, 0, Some(7));
    front.kick().unwrap();

    let mut admin = cluster.admin();
    wait_for_problem(&mut admin, ProblemKind::RequestsPaused, &["device, machine", "space"]);

    run(&cluster, "pool set p --quota 1G --yes");
    assert_eq!(device.reply(), 0);
    assert_eq!(answer(&mut front, &connection), (0, Some(7)));
    wait_for_no_reports(&mut admin);
}

/// Idle mounts keep long polls open.
#[test]
fn idle_mounts_a_blocked_lock_a_throttled_disk_and_a_rolling_restart_report_nothing() {
    use_short_leases();
    let mut rig = Rig::start(1);
    run(&rig.cluster, "image create slow --size 1M; image set slow --iops 1");
    let served = Attached::start(&rig.cluster);
    let mut device = Raw::connect(&served.socket, "slow");
    (0..100).for_each(|block| send_write(&mut device, block * 4096));
    device.send(NBD_FLUSH, 0, 0).unwrap();

    let [here, there] = Mounted::two(&rig.cluster);
    let held = File::options().create_new(true).write(true).open(here.at("lock")).unwrap();
    flock(&held, FlockOperation::LockExclusive).unwrap();
    let mut waiter = Command::new("flock").arg(there.at("lock")).arg("true").spawn().unwrap();

    let quiet_time = Deadline::after(QUIET_TIME);
    let mut admin = rig.cluster.admin();
    for index in 0..3 {
        rig.cluster.fleet.stop(index).unwrap();
        rig.cluster.start_node(index);
        rig.cluster.settle();
        assert!(!has_reports(&mut admin));
    }
    wait_until("time to pass", || {
        assert!(!has_reports(&mut admin));
        quiet_time.passed()
    });

    assert!(served.metric("oldest_operation_seconds{image=\"slow\"}") > Some(15.0));
    assert_eq!(waiter.try_wait().unwrap(), None);
    flock(&held, FlockOperation::Unlock).unwrap();
    assert!(waiter.wait().unwrap().success());
}
