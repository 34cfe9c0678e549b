//! Images that are in use, or half imported.

use drystone::OpenMode;
use serde_json::Value;
use std::io::Write;
use std::process::Stdio;
use testbed_system::{TestCluster, pattern, wait_until};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn an_image_stays_while_it_is_used_and_half_an_import_is_no_image() {
    let cluster = TestCluster::with_image(1, 16 << 20);
    an_image_in_use_is_not_removed(&cluster);
    an_import_that_is_killed_leaves_nothing_that_looks_whole(&cluster);
}

fn an_image_in_use_is_not_removed(cluster: &TestCluster) {
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &pattern(1, 4096)).unwrap();
    let refused = cluster.fails(&["image", "rm", "i"]);
    let me = format!("process {} on ", std::process::id());
    assert!(refused.contains(&me) && refused.contains("--force"), "{refused}");
    let listed = json(&cluster.ok(&["image", "ls", "--json"]));
    assert_eq!(listed[0]["users"][0]["pid"], std::process::id(), "{listed}");
    image.write_at(0, &pattern(2, 4096)).unwrap();
    drop(image);
    cluster.ok(&["image", "rm", "i"]);
}

fn an_import_that_is_killed_leaves_nothing_that_looks_whole(cluster: &TestCluster) {
    let data = pattern(3, 3 << 20);
    let import = ["image", "import", "-", "half", "--pool", "p"];
    let mut cut_off = cluster.command(&import).stdin(Stdio::piped()).spawn().unwrap();
    cut_off.stdin.as_mut().unwrap().write_all(&data[..2 << 20]).unwrap();
    let state = || json(&cluster.ok(&["image", "ls", "--json"]))[0]["state"].clone();
    wait_until("the import to begin", || !state().is_null());
    cut_off.kill().unwrap();
    cut_off.wait().unwrap();
    assert_eq!(state(), "importing");
    let refused = cluster.client().open("half", OpenMode::ReadOnly).err().map(|error| error.to_string());
    assert!(refused.as_ref().is_some_and(|why| why.contains("import was cut off")), "{refused:?}");

    let mut again = cluster.command(&import);
    let mut again = again.args(["--again", "--expect", "3MiB"]).stdin(Stdio::piped()).spawn().unwrap();
    again.stdin.take().unwrap().write_all(&data).unwrap();
    assert!(again.wait().unwrap().success());
    assert_eq!(state(), "ready");
    let mut read = vec![0; data.len()];
    cluster.client().open("half", OpenMode::ReadOnly).unwrap().read_at(0, &mut read).unwrap();
    assert!(read == data, "the bytes changed");
}
