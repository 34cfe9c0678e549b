//! A change of the cluster's secret beside a live node that cannot write its file.

use crate::rig::*;
use placement::access::{ACCESS, SECRET_CHANGE, SecretChange, SecretStep};
use serde_json::json;
use wire::access::Policy;
use wire::control::{MetaReply, MetaRequest, Write};

/// Runs while only the first two nodes write their files. Returns the step that the change has reached.
fn step_after(rig: &mut Rig, ms: u64) -> SecretStep {
    for _ in 0..ms / 100 {
        rig.keep_secrets(0);
        rig.keep_secrets(1);
        rig.run(100);
    }

    let view = rig.core(0).view();
    assert_eq!(view.live().len(), 3);
    view.access.change.unwrap().0.step
}

fn begin_change(without_missing: bool) -> Rig {
    let mut rig = Rig::new(&[1, 2, 3]);
    for id in 1..=3 {
        rig.start_node(id);
    }
    rig.run(3_000);

    let change = SecretChange { step: SecretStep::Asked, secret: None, without_missing, again: false };
    let writes = [(ACCESS, json!(Policy::default())), (SECRET_CHANGE, json!(change))]
        .map(|(key, value)| Write::Put { key: key.into(), value: value.to_string(), lease: None });

    let mut client = rig.client();
    client.open(&mut rig, 1);
    let reply = client.ask(&mut rig, MetaRequest::Txn { compares: Vec::new(), writes: writes.to_vec() });
    assert!(matches!(reply, MetaReply::Applied { .. }), "{reply:?}");
    rig
}

#[test]
fn an_ordinary_change_waits_for_a_stalled_root_disk() {
    let mut rig = begin_change(false);
    assert_eq!(step_after(&mut rig, 15_000), SecretStep::Hold);

    rig.keep_secrets(2);
    assert_eq!(step_after(&mut rig, 500), SecretStep::Call);
}

#[test]
fn a_change_without_the_missing_nodes_waits_ten_seconds_for_each_step() {
    let mut rig = begin_change(true);
    assert_eq!(step_after(&mut rig, 9_500), SecretStep::Hold);
    assert_eq!(step_after(&mut rig, 10_000), SecretStep::Call);
    assert_eq!(step_after(&mut rig, 10_000), SecretStep::Only);
    assert_eq!(step_after(&mut rig, 1_000), SecretStep::Done);
}
