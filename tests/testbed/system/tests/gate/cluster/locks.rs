//! The lock of streams and repairs.

use admin_cluster::Error;
use admin_cluster::cluster_lock::ClusterLock;
use meta::txn::edit::sending_key;
use testbed_system::{TestCluster, use_short_leases, wait_until};
use wire::control::MetaRequest;

#[test]
fn a_lock_that_has_lapsed_is_taken_again_or_reported_as_lost() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(1, 1 << 20);
    let mut admin = cluster.admin();
    let image = admin.image("i").unwrap().id;
    let key = sending_key(image, "job");
    let contact = admin.contact.clone();
    let acquire =
        || ClusterLock::acquire(&contact, image, "job", |holder| Error::refused("lock", holder)).unwrap();

    // The outage lasts as long as the lease.
    let first = acquire();
    cluster.fleet.stop_all().unwrap();
    admin.pause(std::time::Duration::from_secs(3)).unwrap();
    cluster.fleet.start_all().unwrap();
    wait_until("the lock to be taken again", || admin.range(&key).is_ok_and(|items| items.len() == 1));
    first.check(&mut admin).unwrap();

    let lease = admin.range(&key).unwrap()[0].lease.unwrap();
    admin.attempt(MetaRequest::LeaseRevoke { lease }).unwrap();
    let second = acquire();
    let lost = first.check(&mut admin).unwrap_err().to_string();
    assert!(lost.contains(&format!("process {}", std::process::id())), "{lost}");

    drop(first);
    second.check(&mut admin).unwrap();
    assert_eq!(admin.range(&key).unwrap().len(), 1);
    drop(second);
    assert_eq!(admin.range(&key).unwrap().len(), 0);
}
