//! A switch that drops large packets between hosts with jumbo frames.

use std::process::Command;
use testbed_system::{binary, said, temp_dir};

fn is_named_until_repaired(when: &str) {
    let dir = temp_dir();
    let output = Command::new("unshare")
        .args(["--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child", "sh"])
        .args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nightly/black_hole.sh"), when])
        .arg(binary())
        .current_dir(dir.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", said(&output));
}

#[test]
fn writes_find_a_path_that_has_lost_its_jumbo_frames() {
    is_named_until_repaired("writing");
}

#[test]
fn pings_find_a_narrow_path_before_anybody_writes() {
    is_named_until_repaired("idle");
}
