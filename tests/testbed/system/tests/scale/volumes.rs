//! A thousand file systems or stores on three services, of which 300 are in use.

use crate::{MB, prepare, report, variable};
use admin_reports::health::ClusterStatus;
use files_gateway::ClientConfig;
use files_protocol::{Credentials, Files, Op};
use meta::txn::edit::Edit;
use meta::txn::files::{FsChange, Port};
use placement::Image;
use placement::files::WARM_LEADERS;
use s3_gateway::BlockingClient;
use s3_protocol::Usage;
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
    cluster.settle();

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

#[test]
fn a_thousand_stores_are_led_on_demand() {
    let count = variable("STORES").unwrap_or(FILE_SYSTEMS);
    raise_open_file_limit();
    let mut cluster = prepare(3, DISK_BYTES, "64MiB");
    cluster.fleet.start_all().unwrap();
    cluster.run("pool create p --copies 1 --pgs 16");
    cluster.settle();

    let mut admin = cluster.admin();
    let stores = Vec::from_iter((0..count).map(|number| {
        let quota = FsChange::Quota { bytes: None, files: None };
        let port = FsChange::Store { port: Some(Port::FirstFree), domains: None, keep_deleted_s: None };
        let changes = Box::new([quota, port]);
        let name = format!("s3/store-{number}");
        let pool = "p".to_owned();
        let edit = Edit::CreateStore { pool, names_pool: None, name, labels: Vec::new(), changes };
        admin.edit::<Image>(edit).unwrap().id
    }));

    let mut rig = Rig::unstarted(cluster, None, SERVICES);
    for service in 0..SERVICES {
        rig.services[service].flags =
            vec![format!("--s3=127.86.0.{}", service + 1), "--s3-threads=1".to_owned()];
        rig.services[service].flags.push(format!("--warm-leaders={}", WARM_LEADERS * count / FILE_SYSTEMS));
        rig.start_service(service);
    }
    let is_warm = |status: &ClusterStatus| status.files.stores_served + status.files.stores_idle == count;
    ClusterStatus::wait_for(&mut admin, "the warm leaders", LIMIT, is_warm).unwrap();

    // The services are still visiting the stores from the other end.
    let setup = ClientConfig::new(rig.cluster.fleet.controls(), "test");
    let mut waits = Vec::from_iter(stores.iter().rev().take(count * IN_USE / FILE_SYSTEMS).map(|store| {
        let watch = Stopwatch::start();
        BlockingClient::connect(&setup, *store).unwrap().call::<Usage>(s3_protocol::Op::Usage).unwrap();
        watch.elapsed()
    }));

    waits.sort();
    report("the first request to an idle store, median", waits[waits.len() / 2].as_secs_f64(), "s");
    report("the longest", waits[waits.len() - 1].as_secs_f64(), "s");
    let memory = (0..SERVICES).map(|service| resident_bytes(rig.pid(service)).unwrap()).max().unwrap();
    report("a service's memory", memory as f64 / MB, "MB");

    let status = ClusterStatus::read(&mut admin).unwrap();
    assert!(status.files.stores_served >= waits.len() && status.files.stores_idle > 0, "{:?}", status.files);
}
