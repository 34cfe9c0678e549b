//! The leader keeps the audit log within its bound.

use crate::rig::*;
use engine_control::Phase;
use wire::control::{MetaReply, MetaRequest, Write};

#[test]
fn the_leader_trims_the_log_to_what_its_region_allows() {
    let mut rig = Rig::new(&[1]);
    let node = rig.start_node(1);
    rig.until(3000, "registered", |rig| rig.status(node).phase == Phase::Registered);
    let mut client = rig.client();
    client.open(&mut rig, 1);
    for nth in 0..300 {
        let writes = vec![Write::Delete { key: format!("/notes/{nth}") }];
        let reply = client.ask(&mut rig, MetaRequest::Txn { compares: Vec::new(), writes });
        assert!(matches!(reply, MetaReply::Applied { .. }), "{reply:?}");
    }
    rig.run(1_500);
    let request = MetaRequest::Range { prefix: meta::audit::LOG.into(), limit: 1000 };
    let MetaReply::Range { items, .. } = client.ask(&mut rig, request) else { panic!("no range") };
    assert_eq!(items.len(), 256, "for a region of 8 MiB");
    assert!(items[0].value.contains(r#""/notes/44""#) && items[255].value.contains(r#""/notes/299""#));
}
