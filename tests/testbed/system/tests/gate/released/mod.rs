//! What released builds stored opens, whole, in this one. Each folder beside this file is named after a build and holds
//! the disks and metadata of its three nodes twice (`clean`: stopped, `crashed`: killed while an image was overwritten)
//! and the checksum of every image. `opens.sh` starts the nodes with that build's flags. `files`, `stores` and `pairs` have folders of their own.
//!
//! Nothing in those folders is ever edited. `surface` lists what scripts and programs may rely on.

mod files;
mod pairs;
mod parity;
mod stores;
mod surface;
mod twins;
mod versions;
mod volumes;

use placement::Release;
use std::path::Path;
use std::process::Command;

/// For each release from 0.12 on: the folder with a cluster that it has stored, and the script that checks all but its images.
const STORED: &[(Release, &str, &str)] = &[
    (Release(0, 12), "de7768c", "tenants.sh"),
    (Release(0, 13), "9ed42ec", "tenants.sh"),
    (Release(0, 14), "ebb95a2", "backups.sh"),
    (Release(0, 15), "66ee654", "access.sh"),
];

fn opens(build: &str, state: &str) {
    opens_after(build, state, None);
}

fn opens_after(build: &str, state: &str, script: Option<&str>) {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/gate/released");
    // The metadata names its voters by the addresses they had: a network of their own has these free. Root takes no user
    // namespace, because in those all tests that run at once would share one limit of locked memory.
    let output = Command::new("unshare")
        .args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"))
        .args(["--net", "--pid", "--fork", "--mount-proc", "--kill-child", "bash"])
        .arg(tests.join("opens.sh"))
        .args([testbed_system::binary().as_os_str(), tests.join(build).as_os_str(), state.as_ref()])
        .args(script.map(|script| tests.join(script)))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(said.lines().last(), Some("whole"), "{said}");
}

#[test]
fn a_stopped_cluster_of_disk_format_1_opens_whole() {
    opens("c745cbc", "clean");
}

#[test]
fn a_killed_cluster_of_disk_format_1_opens_whole() {
    opens("c745cbc", "crashed");
}

#[test]
fn a_stopped_cluster_with_layers_opens_whole() {
    opens("27a3a16", "clean");
}

#[test]
fn a_killed_cluster_with_layers_opens_whole() {
    opens("27a3a16", "crashed");
}

#[test]
fn a_stopped_cluster_with_a_names_pool_and_encrypted_objects_opens_whole() {
    opens_after("ed3046a", "clean", Some("serves.sh"));
}

#[test]
fn a_killed_cluster_with_a_names_pool_and_encrypted_objects_opens_whole() {
    opens_after("ed3046a", "crashed", Some("serves.sh"));
}

#[test]
fn the_stopped_cluster_of_each_recent_release_opens_whole() {
    for (_, build, script) in STORED {
        opens_after(build, "clean", Some(script));
    }
}

#[test]
fn the_killed_cluster_of_each_recent_release_opens_whole() {
    for (_, build, script) in STORED {
        opens_after(build, "crashed", Some(script));
    }
}

#[test]
fn a_stored_cluster_is_closed_under_load_and_stays_whole() {
    opens_after("27a3a16", "clean", Some("closes.sh"));
}
