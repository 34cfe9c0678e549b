//! The rules of operations hold for a caller that is not the command line.

use admin_cluster::context::{Context, Unattended};
use admin_cluster::operation::Operation;
use admin_cluster::{Error, Failure, Kind};
use admin_operations::{disk, image, pool};
use client::OpenMode;
use meta::txn::AdminError;
use meta::txn::change::{change_settings, reads_settings};
use testbed_system::TestCluster;

fn refusal(cluster: &TestCluster, request: impl Operation) -> Error {
    request.run(&mut cluster.admin(), &Unattended).err().expect("it was carried out")
}

fn new_pool(name: &str, copies: u8) -> pool::Create {
    let settings = pool::PoolSettings { copies: Some(copies), ..Default::default() };
    pool::Create { name: name.into(), settings, ..Default::default() }
}

/// One node, with the image `i` in a pool of one copy.
fn with_image() -> TestCluster {
    let cluster = TestCluster::start(1);
    new_pool("p", 1).run(&mut cluster.admin(), &Unattended).unwrap();
    cluster.settle();
    cluster.admin().create_image("i", "p", 1 << 20).unwrap();
    cluster
}

#[test]
fn limits_hold_in_the_transaction() {
    let cluster = with_image();
    let settings = pool::PoolSettings { copies: Some(8), ..Default::default() };
    for error in [
        refusal(&cluster, new_pool("q", 8)),
        refusal(
            &cluster,
            pool::Change {
                pool: "p".into(),
                name: None,
                ec: None,
                gain_copies: false,
                spread_single_copy: false,
                settings,
                quotas: Default::default(),
            },
        ),
    ] {
        assert!(matches!(error, Error::Plan(AdminError::TooManyCopies(8))), "{error}");
    }
    // No request can hold such a value, so the transaction is called directly.
    let over_100 = |settings: &mut placement::Settings| settings.full_percent = 101;
    let error = cluster
        .admin()
        .change("the settings", &reads_settings(), |keys| change_settings(keys, over_100))
        .unwrap_err();
    assert!(matches!(error, Error::Plan(AdminError::Thresholds { .. })), "{error}");
    assert_eq!(
        refusal(&cluster, pool::Remove { name: "p".into(), keep_key_rights: false }).kind(),
        Kind::InUse
    );
}

#[test]
fn a_drain_does_not_wait_for_primaries_that_cannot_move() {
    let cluster = TestCluster::start(3);
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "12"]);
    cluster.settle();
    let told = cluster.fails(&["node", "drain", "2", "--primaries-only", "--wait", "20", "--yes"]);
    assert!(told.contains("have no copy on another node"), "{told}");
}

#[test]
fn an_open_image_is_not_removed_and_a_dry_run_removes_nothing() {
    struct DryRun;
    impl Context for DryRun {
        fn is_dry_run(&self) -> bool {
            true
        }
    }
    let cluster = with_image();
    let mut user = cluster.admin();
    user.open("i", OpenMode::ReadWrite).unwrap();
    let remove = |force| image::Remove { name: "i".into(), force, locks: Default::default() };
    assert_eq!(refusal(&cluster, remove(false)).kind(), Kind::InUse);
    assert!(remove(true).run(&mut cluster.admin(), &DryRun).unwrap().is_none());
    assert_eq!(cluster.admin().images().unwrap().len(), 1);
    assert!(remove(true).run(&mut cluster.admin(), &Unattended).unwrap().is_some());
    assert!(cluster.admin().images().unwrap().is_empty());
}

#[test]
fn the_last_copy_is_not_retired() {
    let cluster = with_image();
    let disk = cluster.settle().disks[0].disk.to_string();
    let retire = disk::Retire {
        disk,
        node: None,
        force: true,
        accept_data_loss: false,
        for_replacement: false,
        replaced_by: None,
    };
    let error = refusal(&cluster, retire);
    assert!(matches!(error, Error::Plan(AdminError::LastCopy { .. })), "{error}");
}
