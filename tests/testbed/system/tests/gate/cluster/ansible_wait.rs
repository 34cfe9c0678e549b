//! How long the Ansible role waits for a node. Its script runs with a `systemctl` that plays back statuses, one for each `sleep`.

use engine_control::Awaited;
use std::process::Command;

const SCRIPT: &str = include_str!("../../../../../../deploy/ansible/roles/drystone/files/await");
const MOCKS: &str = r#"
second=1
sleep() { second=$((second + 1)); echo slept; }
systemctl() {
    status=$(echo "$STATUSES" | sed -n "${second}p")
    case "$*:$status" in
        *StatusText*) echo "$status" ;;
        *:serving*) echo active ;;
        *) echo activating ;;
    esac
}
"#;
const WAIT_SECONDS: &str = "3";

/// Whether the role continues, and after how many seconds it decides, if a node reports these percentages and then serves.
fn wait_through(percentages: &[u8]) -> (bool, usize) {
    let opening =
        percentages.iter().map(|&percent| format!("{}\n", Awaited::Slices { open: 0, all: 8, percent }));
    let statuses = opening.collect::<String>() + "serving";

    let mut command = Command::new("sh");
    command.args(["-c", &format!("{MOCKS}{SCRIPT}"), "await", WAIT_SECONDS]).env("STATUSES", statuses);
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stdout).lines().count())
}

#[test]
fn the_role_waits_for_a_node_as_long_as_it_gets_further_with_its_slices() {
    assert_eq!(wait_through(&[0, 0, 5, 5, 5, 40, 40, 40, 99, 99, 100]), (true, 11));
    assert_eq!(wait_through(&[5, 40, 40, 40, 40, 40]), (false, 4), "it hangs");
    assert_eq!(wait_through(&[5, 40, 5, 40, 5, 40, 5]), (false, 4), "it starts over and over");
}
