//! Nodes below the floor. The rig's client plays them: it greets, registers and renews as they do.

use crate::core::cluster;
use crate::rig::*;
use engine_control::{ControlError, LEASE_RENEW_MS, LEASE_TTL_MS, Phase};
use placement::{Node, key};
use reactor::Framing;
use serde_json::json;
use wire::control::{Hello, MetaReply, MetaRequest, Role, Write};
use wire::frame::{FLAG_DIFFERENCES, HELLO_FLAGS};
use wire::{FrameKind, Header, NodeId, Release, SessionId, Status};

const OLDER: NodeId = NodeId(9);
const SESSION: SessionId = SessionId(99);
const NAMES_OF_0_13: &[&str] = &["suspensions", "stripe_queries"];
const NAMES_OF_0_14: &[&str] = &["suspensions", "stripe_queries", "backup_jobs"];

/// Greets node 1 as the older node. Returns the connection and the answer.
fn greet(rig: &mut Rig, flags: u8, release: Option<Release>) -> (Client, Status) {
    let hello = Hello {
        cluster: Some(CLUSTER),
        role: Role::Node(OLDER),
        session: SESSION,
        incarnation: 1,
        refused: 0,
    };
    let mut greeting = frame(FrameKind::Hello, &hello.encode());
    let header = Header { flags, argument: 0, ..greeting.header };
    greeting.header = release.map_or(header, |release| header.with_release(release));

    let mut peer = rig.client();
    peer.connect(rig, address(1), Framing::Frames);
    peer.send(rig, greeting);
    rig.until(100, "an answer", |rig| !peer.hellos(rig).is_empty());

    let status = Status::from_u8(peer.hellos(rig)[0].refused);
    (peer, status)
}

fn open(rig: &mut Rig) -> Client {
    let mut client = rig.client();
    client.open(rig, 1);
    client
}

fn renew(rig: &mut Rig, client: &mut Client) {
    let reply = client.ask(rig, MetaRequest::LeaseKeep { lease: SESSION.0, ttl_ms: LEASE_TTL_MS });
    assert!(matches!(reply, MetaReply::Lease { .. }), "{reply:?}");
}

fn put(rig: &mut Rig, client: &mut Client, write: Write) {
    let reply = client.ask(rig, MetaRequest::Txn { compares: Vec::new(), writes: vec![write] });
    assert!(matches!(reply, MetaReply::Applied { .. }), "{reply:?}");
}

fn register(rig: &mut Rig, client: &mut Client, names: &[&str]) {
    renew(rig, client);
    let value = json!({"session": SESSION, "features": names}).to_string();
    put(rig, client, Write::Put { key: key::live(OLDER), value, lease: Some(SESSION.0) });
}

#[test]
fn a_node_before_0_12_is_refused_by_its_hello() {
    let (mut rig, _) = cluster(&[1]);
    assert_eq!(greet(&mut rig, HELLO_FLAGS & !FLAG_DIFFERENCES, None).1, Status::WrongVersion);
    assert_eq!(greet(&mut rig, HELLO_FLAGS, None).1, Status::Ok);
}

#[test]
fn a_node_of_0_13_is_cut_off_when_it_registers_and_may_return_upgraded() {
    let (mut rig, nodes) = cluster(&[1]);
    let (older, _) = greet(&mut rig, HELLO_FLAGS, None);
    let mut client = open(&mut rig);

    register(&mut rig, &mut client, NAMES_OF_0_13);
    rig.until(LEASE_RENEW_MS, "it is cut off", |rig| older.is_closed(rig));
    assert!(!rig.status(nodes[0]).leading, "it must get no PG while its lease lasts");

    rig.until(3 * LEASE_TTL_MS, "the cluster is directed again", |rig| rig.status(nodes[0]).leading);
    assert_eq!(rig.status(nodes[0]).phase, Phase::Registered);
    assert_eq!(greet(&mut rig, HELLO_FLAGS, None).1, Status::WrongVersion);
    assert_eq!(greet(&mut rig, HELLO_FLAGS, Some(Release::CURRENT)).1, Status::Ok);

    // With 0.14.0 it states no release, and has to wait until the bar is over.
    rig.run(60_000);
    assert_eq!(greet(&mut rig, HELLO_FLAGS, None).1, Status::Ok);
}

#[test]
fn a_node_of_0_14_stays_and_others_register_beside_it() {
    let (mut rig, nodes) = cluster(&[1]);
    let (mut previous, _) = greet(&mut rig, HELLO_FLAGS, None);
    register(&mut rig, &mut previous, NAMES_OF_0_14);

    let newcomer = rig.start_node(2);
    for _ in 0..10 {
        rig.run(LEASE_RENEW_MS);
        renew(&mut rig, &mut previous);
    }

    assert_eq!(rig.status(newcomer).phase, Phase::Registered);
    assert!(rig.status(nodes[0]).leading && !previous.is_closed(&rig));
}

#[test]
fn a_new_node_does_not_register_beside_a_running_older_one_and_says_why() {
    let (mut rig, nodes) = cluster(&[1]);
    let mut client = open(&mut rig);
    register(&mut rig, &mut client, NAMES_OF_0_13);

    let newcomer = rig.start_node(2);
    let deadline_ms = rig.now_ms() + 60_000;
    while matches!(rig.status(newcomer).phase, Phase::Starting(_)) && rig.now_ms() < deadline_ms {
        rig.run(LEASE_RENEW_MS);
        renew(&mut rig, &mut client);
    }

    assert_eq!(rig.status(newcomer).phase, Phase::Failed(ControlError::OlderNode(OLDER)));
    assert!(!rig.core(nodes[0]).view().nodes().contains_key(&NodeId(2)));
    let text = ControlError::OlderNode(OLDER).to_string();
    assert!(text.starts_with("node 9 runs a release older than 0.14.0: stop all nodes"), "{text}");
}

#[test]
fn a_forgotten_older_node_keeps_no_node_out_of_an_upgraded_cluster() {
    let (mut rig, _) = cluster(&[1]);
    let mut config = rig.config(2);
    config.version = Release::CURRENT.to_string();
    let upgraded = rig.start(config, None);
    rig.until(5_000, "it registers", |rig| rig.status(upgraded).phase == Phase::Registered);

    let mut client = open(&mut rig);
    register(&mut rig, &mut client, NAMES_OF_0_13);

    let newcomer = rig.start_node(3);
    for _ in 0..10 {
        rig.run(LEASE_RENEW_MS);
        renew(&mut rig, &mut client);
    }
    assert_eq!(rig.status(newcomer).phase, Phase::Registered);
}

#[test]
fn what_a_stopped_older_cluster_has_left_keeps_no_node_out() {
    let (mut rig, nodes) = cluster(&[1]);
    let mut client = open(&mut rig);

    let own = rig.core(nodes[0]).view().nodes()[&NodeId(1)].clone();
    let record = Node { id: OLDER, version: "0.3.0".into(), disks: Vec::new(), ..own };
    let value = serde_json::to_string(&record).unwrap();
    put(&mut rig, &mut client, Write::Put { key: key::node(OLDER), value, lease: None });
    register(&mut rig, &mut client, &[]);

    // The key in `/live` lasts until its lease runs out.
    let newcomer = rig.start_node(2);
    rig.until(5_000, "the newcomer registers", |rig| rig.status(newcomer).phase == Phase::Registered);

    rig.kill(nodes[0]);
    rig.run(10_000);

    let config = rig.config(1);
    let restarted = rig.start(config, Some(nodes[0]));
    rig.until(5_000, "it registers and directs", |rig| {
        let status = rig.status(restarted);
        status.phase == Phase::Registered && status.leading
    });
    assert_eq!(greet(&mut rig, HELLO_FLAGS, None).1, Status::Ok);
}
