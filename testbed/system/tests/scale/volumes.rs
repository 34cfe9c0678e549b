//! A thousand file systems on three services, of which 300 are in use.

use crate::{MB, prepare, report};
use admin::health::ClusterStatus;
use files_protocol::{Credentials, Files, Op};
use meta::txn::edit::Edit;
use placement::Image;
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::procfs::resident_bytes;
use testbed_system::files::rig::Rig;
use testbed_system::files::user::User;
use testbed_system::{LIMIT, raise_open_file_limit};

const FILE_SYSTEMS: usize = 1_000;
const IN_USE: usize = 300;
const SERVICES: usize = 3;
const DISK_BYTES: u64 = 4 << 30;

#[test]
fn a_thousand_file_systems_are_led_on_demand() {
    raise_open_file_limit();
    let mut cluster = prepare(3, DISK_BYTES, "64MiB");
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 1 --pgs 16");
    cluster.wait_clean();

    let mut admin = cluster.admin();
    for name in (1..FILE_SYSTEMS).map(|number| format!("claim-{number}")).chain(["home".to_owned()]) {
        let name = format!("fs/{name}");
        let pool = "p".to_owned();
        let edit = Edit::CreateFileSystem {
            pool,
            names_pool: None,
            name,
            labels: Vec::new(),
            bytes: None,
            files: None,
        };
        admin.edit::<Image>(edit).unwrap();
    }

    let mut rig = Rig::unstarted(cluster, None, SERVICES);
    (0..SERVICES).for_each(|service| rig.start_service(service));
    let is_warm = |status: &ClusterStatus| status.files.served + status.files.idle == FILE_SYSTEMS;
    ClusterStatus::wait_for(&mut admin, "the warm leaders", LIMIT, is_warm).unwrap();

    let user = User::keyless(&rig, "home");
    let caller = Credentials::default();
    let mut waits: Vec<Duration> = Vec::new();
    for number in FILE_SYSTEMS - IN_USE..FILE_SYSTEMS {
        let watch = Stopwatch::start();
        let root =
            user.gateway.block_on(LIMIT, user.gateway.open(&format!("claim-{number}"))).unwrap().unwrap();
        let lookup = user.gateway.call(&caller, root, Op::List { cookie: 0, limit: 10 });
        user.gateway.block_on(LIMIT, lookup).unwrap().unwrap();
        waits.push(watch.elapsed());
    }

    waits.sort();
    report("the first access to an idle file system, median", waits[IN_USE / 2].as_secs_f64(), "s");
    report("the longest", waits[IN_USE - 1].as_secs_f64(), "s");
    let memory = (0..SERVICES).map(|service| resident_bytes(rig.pid(service)).unwrap()).max().unwrap();
    report("a service's memory", memory as f64 / MB, "MB");

    let status = ClusterStatus::read(&mut admin).unwrap();
    assert!(status.files.served > IN_USE && is_warm(&status), "{:?}", status.files);
}
