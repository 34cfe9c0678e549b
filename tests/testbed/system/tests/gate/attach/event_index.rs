//! Machines with and without virtio's event index, under services that offer it or not.

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use testbed_system::nbd::{Attached, answer, spawn};
use testbed_system::{TestCluster, temp_dir};
use testbed_vhost_front::{Connection, DEPTH, Front};

/// A kind of request that the service answers by itself.
const FLUSH: u32 = 4;

/// The kicks for a full queue of requests that are sent one by one, while the service is not running.
fn kicks_for_a_full_queue(served: &Attached, front: &mut Front, connection: &Connection) -> u64 {
    let before = front.notifications().kicks;
    let service = Pid::from_child(&served.child);
    kill_process(service, Signal::STOP).unwrap();
    waitpid(Some(service), WaitOptions::UNTRACED).unwrap();
    for slot in 0..DEPTH {
        front.submit(slot, u64::from(slot) << 12, Some(7));
        front.kick().unwrap();
    }
    kill_process(service, Signal::CONT).unwrap();

    (0..DEPTH).for_each(|_| assert_eq!(answer(front, connection).1, Some(7)));
    front.notifications().kicks - before
}

/// Sends requests in bursts of all lengths, until the queue's indices have wrapped.
fn wrap_indices(front: &mut Front, connection: &Connection) {
    let mut left = u16::MAX;
    for burst in (1..=DEPTH).cycle() {
        for slot in 0..burst {
            front.submit_other(slot, FLUSH, 0, false);
            front.kick().unwrap();
        }
        (0..burst).for_each(|_| assert!(answer(front, connection).1.is_some()));

        let Some(rest) = left.checked_sub(burst) else { return };
        left = rest;
    }
}

#[test]
fn a_machine_keeps_the_event_index_under_a_service_that_does_not_offer_it() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let mut served = Attached::for_machines(&cluster);
    let mut front = Front::new().unwrap();
    let connection = served.plug(&mut front);
    assert!(front.has_event_index());
    wrap_indices(&mut front, &connection);
    assert!(kicks_for_a_full_queue(&served, &mut front, &connection) <= 1);

    // The service dies with requests in flight, and others come while there is none.
    (0..DEPTH / 2).for_each(|slot| front.submit(slot, 0, None));
    front.kick().unwrap();
    served.child.kill().unwrap();
    served.child.wait().unwrap();
    (DEPTH / 2..DEPTH).for_each(|slot| front.submit(slot, 0, None));
    front.kick().unwrap();

    served.child =
        spawn(&cluster, &served.socket, &[&format!("--vhost-user={}", served.dir.path().display())]);
    let connection = served.plug(&mut front);
    let mut answers: Vec<_> = (0..DEPTH).map(|_| answer(&mut front, &connection)).collect();
    answers.sort();
    assert_eq!(answers, (0..DEPTH).map(|slot| (slot, Some(7))).collect::<Vec<_>>());
    assert!(kicks_for_a_full_queue(&served, &mut front, &connection) <= 1);
}

#[test]
fn the_event_index_needs_the_flag_and_a_machine_that_knows_it() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let dir = temp_dir();
    let socket = dir.path().join("nbd.sock");
    let child = spawn(&cluster, &socket, &[&format!("--vhost-user={}", dir.path().display())]);
    let mut served = Attached { dir, socket, child };
    let mut front = Front::new().unwrap();
    let connection = served.plug(&mut front);
    assert!(!front.has_event_index());
    front.submit(0, 0, Some(1));
    assert_eq!(answer(&mut front, &connection), (0, Some(1)));

    assert!(served.replace(&cluster).success());
    let connection = served.plug(&mut front);
    wrap_indices(&mut front, &connection);
}
