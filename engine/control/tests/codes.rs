//! Programs that know no erasure codes, in a cluster that has a coded pool. The rig's client greets as they do.

use crate::core::{cluster, create_pool};
use crate::rig::*;
use engine_control::txn::change::{PoolChange, change_pool};
use engine_control::txn::{self, AdminError, Keys, PoolSpec, disks};
use placement::{FailureDomain, Feature, Node, Retired, Unsupported, key};
use reactor::Framing;
use wire::control::{Hello, MetaReply, MetaRequest, Role, Write};
use wire::frame::{FLAG_CODES, FLAG_LAYERS};
use wire::shard::Code;
use wire::{FrameKind, NodeId, SessionId, Status};

fn spec() -> PoolSpec {
    PoolSpec {
        name: "cold".into(),
        copies: 3,
        min_copies: None,
        code: Code::new(2, 1).ok(),
        pg_count: Some(4),
        failure_domain: FailureDomain::Host,
        scrub: Default::default(),
    }
}

fn with_a_coded_pool() -> (Rig, Client, Keys) {
    let (mut rig, _) = cluster(&[1, 2, 3]);
    let mut client = rig.client();
    client.open(&mut rig, 1);
    create_pool(&mut rig, &mut client, "p", 3, FailureDomain::Host);
    let (_, create) = txn::create_pool(&client.read(&mut rig, &txn::reads_create_pool()), &spec()).unwrap();
    assert!(matches!(client.ask(&mut rig, create), MetaReply::Applied { .. }));
    rig.run(1500);
    let keys = client.read(&mut rig, &txn::reads_map());
    (rig, client, keys)
}

#[test]
fn an_older_client_cannot_change_a_coded_pool_or_give_up_disks() {
    let (mut rig, mut client, keys) = with_a_coded_pool();
    let change = PoolChange { deep_scrub_secs: Some(1), ..PoolChange::default() };
    let disk = keys.view().unwrap().disks_of(NodeId(2)).next().unwrap();
    let how = Retired { loss_accepted: true, ..Retired::default() };
    for request in
        [change_pool(&keys, "cold", &change).unwrap().1, disks::retire_disk(&keys, disk, &how).unwrap().1]
    {
        assert_eq!(client.ask(&mut rig, request), MetaReply::failed(Status::WrongVersion));
    }
    let replicated = change_pool(&keys, "p", &change).unwrap().1;
    assert!(matches!(client.ask(&mut rig, replicated), MetaReply::Applied { .. }));
}

#[test]
fn an_older_node_prevents_a_coded_pool_and_stays_out_once_there_is_one() {
    let (mut rig, client, keys) = with_a_coded_pool();
    let view = keys.view().unwrap();
    let old = Node { version: "0.3.0".into(), ..view.nodes()[&NodeId(2)].clone() };
    let writes =
        vec![Write::Put { key: key::node(old.id), value: serde_json::to_string(&old).unwrap(), lease: None }];
    let with_old = keys.after(&MetaRequest::Txn { compares: Vec::new(), writes });
    let refused = txn::create_pool(&with_old, &PoolSpec { name: "other".into(), ..spec() });
    assert!(
        matches!(
            refused,
            Err(AdminError::Unsupported(Unsupported { feature: Feature::ErasureCodes, node: NodeId(2), .. }))
        ),
        "{refused:?}"
    );

    for (flags, status) in [(FLAG_LAYERS, Status::WrongVersion), (FLAG_LAYERS | FLAG_CODES, Status::Ok)] {
        let (cluster, role) = (client.hellos(&rig)[0].cluster, Role::Node(NodeId(9)));
        let hello = Hello { cluster, role, session: SessionId(9), incarnation: 1, refused: 0 };
        let (mut node, mut greeting) = (rig.client(), frame(FrameKind::Hello, &hello.encode()));
        greeting.header.flags = flags;
        node.connect(&mut rig, address(1), Framing::Frames);
        node.send(&mut rig, greeting);
        rig.until(100, "an answer", |rig| !node.hellos(rig).is_empty());
        assert_eq!(node.hellos(&rig)[0].refused, status as u8);
    }
}
