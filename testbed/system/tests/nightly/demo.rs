//! The demonstration as `cargo install` leaves it: the program, and no fio engine.

use std::process::Command;
use system::hosts::assert_says;
use system::{binary, said};

#[test]
fn the_program_alone_shows_everything_through_nbd() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let alone = dir.path().join("drystone");
    std::fs::hard_link(binary(), &alone).unwrap();
    let output =
        Command::new(alone).args(["demo", "--seconds", "0", "--image-size", "320MiB"]).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    assert_says(&String::from_utf8_lossy(&output.stdout), "goes through NBD");
}
