//! The shares of a key that take thousands of connections or volumes to reach.

#![allow(dead_code, reason = "the gate uses more of the modules that it shares")]

#[path = "../gate/security/crowd.rs"]
mod crowd;
#[path = "../gate/security/tenants.rs"]
mod tenants;

use crowd::Crowd;
use drystone::OpenMode;
use meta::txn::edit::Edit;
use placement::{Image, Node, key};
use reactor::frames;
use reactor::session::Refusal;
use tenants::Tenants;
use testbed_system::pattern;
use wire::Status;
use wire::control::{ControlMsg, Write};

fn allow_many_files() {
    testbed_system::raise_open_file_limit();
}

#[test]
fn one_key_cannot_use_up_the_connections_of_a_core_or_a_leader() {
    allow_many_files();
    let tenants = Tenants::single();
    tenants.ok("bob", "image create bob --size 1M");
    let node: Node = tenants.admin("root").list(key::NODES).unwrap().remove(0);

    let _service = tenants.serve();
    tenants.ok("anna", "fs create anna; fs quota ls anna");
    let mut root = tenants.admin("root");
    let leader_key = placement::files::leader_key(root.image("fs/anna").unwrap().id);
    let leader: placement::files::Leader = root.value(&leader_key).unwrap().unwrap();

    for (at, share) in [(node.control, 2_688), (node.cores[0], 4_032), (leader.address, 2_688)] {
        let mut anna = Crowd::of(&tenants, "anna", 0);
        let (count, refusal) = (0..=share).find_map(|count| Some((count, anna.connect(at).err()?))).unwrap();
        assert!(count > share - 88 && refusal == Refusal::Refused(Status::Busy), "{count}: {refusal:?}");
        tenants.open("bob", "bob", OpenMode::ReadWrite).write_at(0, &pattern(1, 4096)).unwrap();
        tenants.ok("root", "fs quota ls anna");
    }
}

#[test]
fn one_key_cannot_watch_without_bound() {
    allow_many_files();
    let tenants = Tenants::single();

    // Every user sees what begins like the service address. Short records keep the test's memory small.
    let prefix = format!("{}/x", placement::files::ADDRESS);
    for batch in 0..16 {
        let put =
            |number| Write::Put { key: format!("{prefix}{batch}-{number}"), value: "1".into(), lease: None };
        tenants.admin("root").txn(Vec::new(), (0..512).map(put).collect()).unwrap();
    }

    let subscribe = ControlMsg::Subscribe { prefixes: vec![prefix] };
    let answered = |crowd: &mut Crowd| {
        for (index, conn) in
            Vec::from_iter(crowd.core.service().links.keys().copied()).into_iter().enumerate()
        {
            crowd.core.with(|_, env| env.send(conn, frames::control(&subscribe).unwrap()).unwrap());
            crowd.until(|sessions| sessions.subscriptions.len() > index);
        }
        crowd.core.service().subscriptions.iter().filter(|is_answered| **is_answered).count()
    };

    let mut anna = Crowd::of(&tenants, "anna", 520);
    assert_eq!(answered(&mut anna), 513);
    assert_eq!(answered(&mut Crowd::of(&tenants, "bob", 1)), 1);
}

#[test]
fn one_key_cannot_hoard_volumes_in_the_trash() {
    let tenants = Tenants::single();
    let mut anna = tenants.admin("anna");
    for _ in 0..meta::usage::DEFAULT_VOLUMES_MAX {
        let create = Edit::CreateFileSystem {
            pool: "p".into(),
            names_pool: None,
            name: "fs/anna".into(),
            labels: Vec::new(),
            bytes: None,
            files: None,
        };
        let image = anna.edit::<Image>(create).unwrap().id;
        anna.edit::<()>(Edit::Trash { image, since_ms: 0, expires_ms: None }).unwrap();
    }

    tenants.refuses("anna", "s3 create anna --port none", "share of file systems and stores");
    tenants.ok("bob", "s3 create bob --port none");
}
