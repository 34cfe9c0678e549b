//! The demonstration as `cargo install` leaves it, without a fio engine, and a kept one that is used and harmed.

use rustix::process::{Pid, Signal, kill_process};
use std::process::Command;
use testbed_system::hosts::assert_says;
use testbed_system::kept_demo::{KeptDemo, nothing_is_left};
use testbed_system::{binary, said, temp_dir};

#[test]
fn the_program_alone_shows_everything_through_nbd() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let alone = dir.path().join("drystone");
    std::fs::hard_link(binary(), &alone).unwrap();
    let output =
        Command::new(alone).args(["demo", "--duration", "0s", "--image-size", "320MiB"]).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    assert_says(&String::from_utf8_lossy(&output.stdout), "goes through NBD");
}

#[test]
fn a_kept_cluster_is_used_as_printed_a_dead_node_is_told_and_ctrl_c_clears_it_away() {
    let dir = temp_dir();
    let mut kept = KeptDemo::start(dir.path());
    let commands = kept.commands();
    assert!(commands.contains("drystone status") && commands.contains("fio "), "{commands}");
    let shell = Command::new("sh").args(["-e", "-c", &commands]).current_dir(dir.path()).output().unwrap();
    let said = String::from_utf8_lossy(&shell.stdout);
    assert!(shell.status.success(), "{commands}\n{said}{}", String::from_utf8_lossy(&shell.stderr));
    assert!(said.contains("disk1") && said.contains("err= 0"), "{said}");

    let node = kept.said.iter().find(|line| line.starts_with("node 2: process ")).unwrap();
    let pid: i32 = node.split([' ', ',']).nth(3).unwrap().parse().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    let told = kept.until("has ended by itself");
    assert!(told.contains("node 2") && told.contains("SIGKILL"), "{told}");
    let (code, last) = kept.interrupt();
    assert_eq!(code, Some(1), "{last}");
    assert!(last.starts_with("demo: FAILED: node 2 cannot run: it has ended by itself"), "{last}");
    nothing_is_left(dir.path());
}
