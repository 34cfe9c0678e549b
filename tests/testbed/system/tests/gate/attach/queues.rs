//! The states of a vhost-user queue, and requests that only some drivers make. docs/internals/vhost-user.md has the rules.

use rustix::process::Signal;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use testbed_system::nbd::{Attached, answer, when_listening};
use testbed_system::{TestCluster, wait_until};
use testbed_vhost_front::{Connection, Front};

const MIB: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 4096;
/// A request that needs no cluster, and so is answered in the turn in which it is taken.
const FLUSH: u32 = 4;

fn served() -> (TestCluster, Attached, Front) {
    let cluster = TestCluster::with_image(1, 64 * MIB);
    let served = Attached::for_machines(&cluster);
    (cluster, served, Front::new().unwrap())
}

/// Connects, but neither starts nor enables the queue.
fn introduce(served: &Attached, front: &mut Front) -> Connection {
    let socket = served.dir.path().join("i.sock");
    when_listening(|| front.introduce(&socket))
}

/// Returns when the disk has looked at its queue, which it does after each message.
fn await_turn(front: &mut Front, connection: &Connection) {
    front.kick().unwrap();
    for _ in 0..2 {
        connection.size_bytes().unwrap();
    }
}

/// A disk that took the request would have answered it.
#[track_caller]
fn assert_flush_waits(front: &mut Front, connection: &Connection, slot: u16) {
    front.submit_other(slot, FLUSH, 0, false);
    await_turn(front, connection);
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
fn long_requests_take_bounded_memory() {
    const REQUESTS: usize = 16;
    const GROWTH_KIB_MAX: u64 = 256 << 10;
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);
    let peak_kib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", served.child.id())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim_end_matches("kB").trim().parse::<u64>().unwrap()
    };
    let before = peak_kib();

    // Each has 40 MiB, and needs bounce buffers.
    front.submit_repeated(0, 81, 127, None);
    (1..REQUESTS).for_each(|_| front.submit_again());
    for _ in 0..REQUESTS {
        assert_eq!(answer(&mut front, &connection), (0, Some(0)));
    }

    let growth = peak_kib() - before;
    assert!(growth < GROWTH_KIB_MAX, "it has taken {growth} KiB");
}

#[test]
fn a_request_without_a_status_stays_in_its_ring_and_qemu_is_told() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    front.submit(0, 0, Some(1));
    front.submit_without_status(1);
    assert_eq!(answer(&mut front, &connection), (0, Some(1)));

    assert_flush_waits(&mut front, &connection, 2);
    assert!(front.take_alarm());
    assert_eq!(connection.await_stop().unwrap(), 1);
}

/// What decides whether a queue is served.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Model {
    is_started: bool,
    is_enabled: bool,
    is_migrating: bool,
    has_log: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Message {
    Start,
    Stop,
    Migrating(bool),
    Log,
    Addresses,
    Enabled(bool),
}

impl Model {
    fn after(self, message: Message) -> Self {
        match message {
            Message::Start => Self { is_started: true, ..self },
            Message::Stop => Self { is_started: false, has_log: false, ..self },
            Message::Migrating(is_migrating) => Self { is_migrating, ..self },
            Message::Log => Self { has_log: true, ..self },
            Message::Addresses => self,
            Message::Enabled(is_enabled) => Self { is_enabled, ..self },
        }
    }

    fn is_served(self) -> bool {
        self.is_started && self.is_enabled && (self.has_log || !self.is_migrating)
    }
}

/// Sends random messages until each has been sent in each of this many states. A request is always waiting.
fn walk(front: &mut Front, connection: &Connection, mut model: Model, messages: &[Message], states: usize) {
    let mut random = fastrand::Rng::with_seed(1);
    let mut tried = BTreeSet::new();
    let mut answers = 0;
    let mut is_unclean = false;

    assert_flush_waits(front, connection, 0);
    // This one shows that a queue does not begin enabled.
    let mut first = Some(Message::Start);
    while tried.len() < states * messages.len() {
        let message = first.take().unwrap_or_else(|| messages[random.usize(..messages.len())]);
        let case = format!("{message:?} in {model:?}");
        let memory = front.control_memory().unwrap();
        let interrupts = front.notifications().interrupts;

        match message {
            Message::Start => front.start_queue(connection).unwrap(),
            Message::Stop => assert_eq!(connection.await_stop().unwrap(), answers, "{case}"),
            Message::Migrating(is_migrating) => front.set_migrating(connection, is_migrating).unwrap(),
            Message::Log => drop(connection.set_log().unwrap()),
            Message::Addresses => connection.set_addresses(model.is_migrating).unwrap(),
            Message::Enabled(is_enabled) => connection.set_enabled(is_enabled).unwrap(),
        }
        await_turn(front, connection);
        let before = model;
        tried.insert((before, message));
        model = before.after(message);

        is_unclean &= model.is_started && model.is_migrating;
        is_unclean |= !before.is_served() && model.is_served() && model.is_migrating;
        assert_eq!(front.is_unclean(), is_unclean, "{case}");

        if !before.is_served() && !model.is_served() {
            assert!(front.control_memory().unwrap() == memory, "{case} has written to the memory");
            assert!(model.is_started || front.notifications().interrupts == interrupts, "{case} interrupts");
            continue;
        }

        // A queue that was served has had no request, and one that was not has had one.
        if before.is_served() {
            front.submit_other(0, FLUSH, 0, false);
            await_turn(front, connection);
        }
        assert_eq!(front.answer().is_some(), model.is_served(), "{case}");
        answers += u16::from(model.is_served());
        is_unclean |= model.is_served() && model.is_migrating;
    }
}

const COMMON_MESSAGES: [Message; 6] = [
    Message::Start,
    Message::Stop,
    Message::Migrating(true),
    Message::Migrating(false),
    Message::Log,
    Message::Addresses,
];

#[test]
fn every_message_in_every_state_leaves_a_queue_served_or_not_as_the_model_says() {
    let (_cluster, served, mut front) = served();
    let connection = introduce(&served, &mut front);

    let messages = [&COMMON_MESSAGES[..], &[Message::Enabled(true), Message::Enabled(false)]].concat();
    walk(&mut front, &connection, Model::default(), &messages, 16);
}

#[test]
fn without_protocol_features_a_queue_is_enabled_at_once() {
    let (_cluster, served, mut front) = served();
    front.refuse_protocol_features();
    let connection = introduce(&served, &mut front);

    walk(&mut front, &connection, Model { is_enabled: true, ..Model::default() }, &COMMON_MESSAGES, 8);
}

#[test]
fn a_queue_starts_at_its_base_and_is_polled_without_kicks() {
    let (_cluster, served, mut front) = served();
    let connection = introduce(&served, &mut front);
    front.submit(0, 0, Some(1));
    front.kick().unwrap();

    connection.set_base(1).unwrap();
    connection.start_polling().unwrap();
    connection.set_enabled(true).unwrap();
    await_turn(&mut front, &connection);

    front.submit(1, 0, None);
    front.kick().unwrap();
    wait_until("the answer", || front.answer().inspect(|answer| assert_eq!(*answer, (1, Some(0)))).is_some());
    assert_eq!(connection.await_stop().unwrap(), 2);
}

#[test]
fn a_queue_stops_when_it_has_answered_what_it_took_and_a_new_log_has_those_answers() {
    let (cluster, served, mut front) = served();
    let connection = served.plug(&mut front);
    let old_log = connection.set_log().unwrap();
    front.set_migrating(&connection, true).unwrap();

    cluster.fleet.signal(0, Signal::STOP).unwrap();
    front.submit(0, 0, None);
    await_turn(&mut front, &connection);
    let log = connection.set_log().unwrap();
    connection.stop_queue().unwrap();
    cluster.fleet.signal(0, Signal::CONT).unwrap();

    assert_eq!(connection.await_base().unwrap(), 1);
    assert_eq!(front.answer(), Some((0, Some(0))));
    assert_eq!([old_log, log].map(|log| log.has_block(0).unwrap()), [false, true]);
}

#[test]
fn the_next_service_carries_out_exactly_the_requests_without_an_answer() {
    let (cluster, mut served, mut front) = served();
    let connection = served.plug(&mut front);

    // The second request overtakes the first, so the number of answers does not say which is open.
    cluster.fleet.signal(0, Signal::STOP).unwrap();
    front.submit(0, 0, Some(5));
    front.submit_other(1, FLUSH, 0, false);
    assert_eq!(answer(&mut front, &connection).0, 1);
    served.child.kill().unwrap();
    cluster.fleet.signal(0, Signal::CONT).unwrap();

    served.replace(&cluster);
    let connection = served.plug(&mut front);
    assert_eq!(answer(&mut front, &connection), (0, Some(5)));
    assert_eq!(connection.await_stop().unwrap(), 2);
    assert_eq!(front.answer(), None);
}

#[test]
fn what_the_cluster_does_not_carry_out_fails() {
    const DISCARD: u32 = 11;
    const WRITE_ZEROES: u32 = 13;
    const FAILED: u8 = 1;
    let (cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    cluster.run("image rm i --force");
    wait_until("reads to fail", || stamp_at(&mut front, &connection, 0).is_none());

    for blocks in [1, 127] {
        front.submit_repeated(0, 81, blocks, Some(1));
        assert_eq!(answer(&mut front, &connection), (0, None));
    }
    for kind in [DISCARD, WRITE_ZEROES] {
        front.set_data(0, [0, 8]);
        front.submit_other(0, kind, 16, false);
        answer(&mut front, &connection);
        assert_eq!(front.outcome(0).1, FAILED);
    }
}

#[test]
fn pages_and_the_used_ring_are_logged_when_that_is_asked_for() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    for (is_migrating, is_ring_logged) in [(true, false), (true, true), (false, false)] {
        front.set_migrating(&connection, false).unwrap();
        let log = connection.set_log().unwrap();
        front.set_migrating(&connection, is_migrating).unwrap();
        connection.set_addresses(is_ring_logged).unwrap();
        await_turn(&mut front, &connection);

        stamp_at(&mut front, &connection, 0);
        await_turn(&mut front, &connection);
        assert_eq!([0, 1].map(|slot| log.has_block(slot).unwrap()), [is_migrating, false]);
        assert_eq!(log.has_used_ring().unwrap(), is_ring_logged);
    }
}

#[test]
fn a_connection_amid_a_migration_logs_every_page() {
    let (_cluster, served, mut front) = served();
    front.begin_migration();
    let connection = served.plug(&mut front);
    assert!(connection.set_log().unwrap().has_block(1).unwrap(), "an earlier service may have written it");

    // The machine is paused, and continues.
    connection.await_stop().unwrap();
    front.start_queue(&connection).unwrap();
    assert!(!connection.set_log().unwrap().has_block(1).unwrap());
}

#[test]
fn a_queue_whose_memory_is_taken_away_waits_for_it() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    connection.remove_memory().unwrap();
    wait_until("the memory to be unmapped", || front.take_alarm());
    assert_flush_waits(&mut front, &connection, 0);

    front.add_memory(&connection).unwrap();
    assert_eq!(answer(&mut front, &connection).0, 0);
}

#[test]
fn a_message_that_fails_ends_the_connection_unless_it_is_a_guests_wish() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    connection.enable_write_cache().unwrap();
    connection.size_bytes().unwrap();

    let refusal = connection.set_log_in(0).err().unwrap();
    assert_eq!(refusal.kind(), ErrorKind::UnexpectedEof, "QEMU would wait for ever");
    let connection = served.plug(&mut front);
    assert_eq!(stamp_at(&mut front, &connection, 0), Some(0));
}

#[test]
fn a_service_that_stops_amid_an_exchange_does_not_reset_the_connection() {
    let (_cluster, mut served, mut front) = served();
    let connection = served.plug(&mut front);

    let error = std::thread::scope(|scope| {
        scope.spawn(|| served.end());
        std::iter::repeat_with(|| connection.size_bytes()).find_map(Result::err).unwrap()
    });
    assert_ne!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_second_machine_is_turned_away_at_once() {
    let (_cluster, served, mut front) = served();
    let connection = served.plug(&mut front);

    let refusal = Front::new().unwrap().connect(&served.dir.path().join("i.sock")).err().unwrap();
    assert_ne!(refusal.kind(), ErrorKind::WouldBlock, "it has waited");
    assert_eq!(stamp_at(&mut front, &connection, 0), Some(0));
}
