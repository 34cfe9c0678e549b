//! The states of a vhost-user queue, and requests that only some drivers make.

use std::time::Duration;
use testbed_system::TestCluster;
use testbed_system::nbd::{Attached, answer};
use testbed_vhost_front::{Connection, Front};

const MIB: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 4096;
/// A queue that is served answers many times faster.
const SILENCE: Duration = Duration::from_millis(300);

fn served() -> (TestCluster, Attached, Front) {
    let cluster = TestCluster::with_image(1, 64 * MIB);
    let served = Attached::for_machines(&cluster);
    (cluster, served, Front::new().unwrap())
}

#[track_caller]
fn assert_unanswered(front: &mut Front, connection: &Connection) {
    front.kick().unwrap();
    connection.size_bytes().unwrap();
    #[allow(clippy::disallowed_methods, reason = "nothing is to happen")]
    std::thread::sleep(SILENCE);
    assert_eq!(front.answer(), None);
}

fn stamp_at(front: &mut Front, connection: &Connection, offset: u64) -> Option<u64> {
    front.submit(0, offset, None);
    answer(front, connection).1
}

#[test]
fn requests_may_have_as_many_buffers_and_bytes_as_with_qemus_own_disk() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    for (stamp, count, blocks) in [(7, 1022, 1), (8, 81, 127)] {
        let buffer_bytes = blocks as u64 * BLOCK_BYTES;
        front.submit_repeated(0, count, blocks, Some(stamp));
        assert_eq!(answer(&mut front, &connection), (0, Some(stamp)));
        for nth in [0, 64, 65, count as u64 - 1] {
            assert_eq!(stamp_at(&mut front, &connection, nth * buffer_bytes), Some(stamp));
        }

        // The last buffer is what a read leaves.
        front.submit(0, (count as u64 - 1) * buffer_bytes, Some(9));
        answer(&mut front, &connection);
        front.submit_repeated(0, count, blocks, None);
        assert_eq!(answer(&mut front, &connection), (0, Some(9)));
    }

    front.submit_repeated(31 * MIB, 81, 127, Some(10));
    assert_eq!(answer(&mut front, &connection), (0, None));
    assert_ne!(stamp_at(&mut front, &connection, 31 * MIB), Some(10), "a part of it was written");

    front.submit_repeated(0, 0, 0, Some(11));
    assert_eq!(answer(&mut front, &connection), (0, Some(11)), "an empty write succeeds");
}

#[test]
fn a_request_without_a_status_is_never_answered_and_its_queue_can_still_be_stopped() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    front.submit(0, 0, Some(1));
    front.submit_without_status(1);
    front.submit(2, 0, None);
    assert_eq!(answer(&mut front, &connection), (0, Some(1)));

    front.submit(3, 0, None);
    assert_unanswered(&mut front, &connection);
    connection.await_stop().unwrap();
}

#[test]
fn a_disabled_queue_takes_nothing() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    connection.set_enabled(false).unwrap();
    connection.size_bytes().unwrap();
    front.submit(0, 0, None);
    assert_unanswered(&mut front, &connection);

    connection.set_enabled(true).unwrap();
    assert_eq!(answer(&mut front, &connection), (0, Some(0)));
}

#[test]
fn during_a_migration_no_page_is_written_without_a_log() {
    let (_cluster, served, mut front) = served();
    front.begin_migration();
    front.submit(0, 0, None);
    let connection = served.plug(&mut front);
    assert_unanswered(&mut front, &connection);

    let log = connection.set_log().unwrap();
    answer(&mut front, &connection);
    assert!(log.has_block(1).unwrap(), "an earlier service may have written any page");

    // The machine is paused, and continues.
    connection.await_stop().unwrap();
    front.submit(0, 0, None);
    front.start_queue(&connection).unwrap();
    assert_unanswered(&mut front, &connection);

    let log = connection.set_log().unwrap();
    answer(&mut front, &connection);
    assert_eq!([0, 1].map(|slot| log.has_block(slot).unwrap()), [true, false]);
}

#[test]
fn a_second_machine_is_turned_away_at_once() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    let refusal = Front::new().unwrap().connect(&served.dir.path().join("i.sock")).err().unwrap();
    assert_ne!(refusal.kind(), std::io::ErrorKind::WouldBlock, "it has waited");
    assert_eq!(stamp_at(&mut front, &connection, 0), Some(0));
}
