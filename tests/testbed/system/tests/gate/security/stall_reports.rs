//! What a restricted key can and cannot do with reports of stalled requests.

use super::crowd::Crowd;
use super::tenants::Tenants;
use admin_reports::health::ClusterStatus;
use meta::problems::{ProblemKind, Severity};
use placement::stalls::{Blocker, StallReport, StalledRequests, client_stalls_key};
use reactor::frames;
use serde_json::json;
use testbed_system::stalled::{wait_for_no_reports, wait_for_problem};
use wire::control::{ControlMsg, MetaRequest, Write};
use wire::{ImageId, NodeId};

/// Each connection claims another host, and that it misses another node.
fn report(crowd: &mut Crowd, images: &[ImageId]) {
    crowd.core.with(|sessions, env| {
        for (number, conn) in (1..).zip(sessions.links.keys()) {
            let blocker = Blocker::UnreachableNode { node: NodeId(number) };
            let stalls =
                images.iter().map(|image| StalledRequests::new(*image, blocker, 1, 10_000)).collect();
            let introduction =
                json!({"host": format!("hv{number}"), "pid": 1, "program": "a\nb", "images": []});

            for message in
                [introduction, json!({"stalls": 7}), json!(StallReport { stalls, misses: Vec::new() })]
            {
                env.send(*conn, frames::control(&ControlMsg::Stats { json: message.to_string() }).unwrap())
                    .unwrap();
            }
        }
    });
    crowd.ask(|_| MetaRequest::Voters);
}

#[test]
fn a_keys_reports_are_warnings_in_its_name_and_displace_nobody_even_with_full_metadata() {
    let tenants = Tenants::single();
    tenants.ok("root", "image create anna-vm --size 1M; image create bob-vm --size 1M");
    let mut admin = tenants.admin("root");
    let [annas, bobs] = ["anna-vm", "bob-vm"].map(|name| admin.image(name).unwrap().id);
    let mut anna = Crowd::of(&tenants, "anna", 60);
    let mut bob = Crowd::of(&tenants, "bob", 1);
    let mut root = Crowd::of(&tenants, "root", 1);

    let put = |key, bytes| vec![Write::Put { key, value: "1".repeat(bytes), lease: None }];
    assert!(tenants.admin("anna").txn(Vec::new(), put(client_stalls_key(NodeId(1)), 1)).is_err());

    report(&mut anna, &[annas, bobs]);
    let problem =
        wait_for_problem(&mut admin, ProblemKind::KeyRequestsStalled, &["key anna", "anna-vm", "a?b"]);
    assert_eq!(problem.subject.name, "anna");
    for problem in ClusterStatus::read(&mut admin).unwrap().problem_list {
        assert!(problem.severity < Severity::Error && !problem.sentence.contains("bob-vm"), "{problem:?}");
    }
    assert!(
        !testbed_system::stalled::has_reports(&mut tenants.admin("bob")),
        "a tenant sees another's report"
    );

    drop(anna);
    wait_for_no_reports(&mut admin);
    for bytes in [60_000, 2_000, 1] {
        let is_refused =
            |index| admin.txn(Vec::new(), put(format!("/filler/{bytes}/{index}"), bytes)).is_err();
        assert!((0..1_000).any(is_refused));
    }

    let mut anna = Crowd::of(&tenants, "anna", 60);
    report(&mut anna, &[annas]);
    report(&mut bob, &[bobs]);
    report(&mut root, &[bobs]);
    wait_for_problem(&mut admin, ProblemKind::RequestsStalled, &["host hv1", "a request to bob-vm "]);
    wait_for_problem(&mut admin, ProblemKind::KeyRequestsStalled, &["key bob"]);
    wait_for_problem(&mut admin, ProblemKind::StallsOmitted, &["52"]);
}
