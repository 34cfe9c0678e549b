//! Streams of images that hold more than one window of objects. Small windows stand in for terabytes.

use admin_cluster::context::Unattended;
use admin_cluster::operation::Operation;
use admin_transfer::operations::export::Export;
use admin_transfer::operations::import::Import;
use admin_transfer::stream::diff;
use drystone::OpenMode;
use testbed_system::sending::script;
use testbed_system::trees::{BLOCK, MIB};
use testbed_system::{TestCluster, pattern};

#[test]
fn streams_and_differences_are_the_same_in_small_windows() {
    let cluster = &TestCluster::with_image(1, 16 * MIB as u64);
    let scatter = |name: &str, step_blocks: usize| {
        let image = cluster.client().open(name, OpenMode::ReadWrite).unwrap();
        for at in (0..15 * MIB).step_by(step_blocks * BLOCK) {
            image.write_at(at as u64, &pattern((at + step_blocks) as u64, 9 * BLOCK)).unwrap();
        }
        image.discard((step_blocks * BLOCK) as u64, MIB as u64).unwrap();
    };
    scatter("i", 250);
    script(cluster, "snap create i@s; image clone i@s c");
    scatter("c", 333);
    script(cluster, "snap create c@1");
    scatter("c", 411);
    script(cluster, "snap create c@2; image resize c --size 5M --shrink; snap create c@3");
    script(cluster, "image resize c --size 16M; snap create c@4");

    let window_objects = 3;
    let mut admin = cluster.admin();
    admin.window_objects = window_objects;
    let copy = "copy".to_owned();
    let file = cluster.dir.path().join(&copy);

    for (snapshot, since) in [("2", None), ("1", Some("2")), ("3", Some("1")), ("4", Some("3"))] {
        let name = format!("c@{snapshot}");
        let export = Export {
            name: name.clone(),
            target: Some(file.clone()),
            stream: true,
            since: since.map(str::to_owned),
            resume: None,
            force: true,
            skip_lost: false,
            depth: 4,
        };
        export.run(&mut admin, &Unattended).unwrap();
        let import = Import {
            source: file.clone(),
            names_pool: None,
            name: copy.clone(),
            pool: Some("p".into()),
            stream: true,
            size: None,
            expect: None,
            raw: false,
            again: false,
            depth: 4,
        };
        import.run(&mut admin, &Unattended).unwrap();
        assert!(cluster.export(&copy) == cluster.export(&name), "{name}");
    }

    let at_once = diff::between(&mut cluster.admin(), "c@2", Some("1")).unwrap();
    assert!(at_once.len() > window_objects);
    assert_eq!(diff::between(&mut admin, "c@2", Some("1")).unwrap(), at_once);
}
