//! Instructions per 4 KiB write and read must not grow unnoticed.
//!
//! To measure again (after an improvement the limit should come down, too):
//! `make counts`. It prints what was counted; `MEASURED` below is the only place to change.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;
use std::process::{Command, Stdio};

/// What was counted per operation of the optimised build, all three nodes together: write, read.
const MEASURED: (u64, u64) = (56_293, 16_622);
/// More than this above `MEASURED` fails, in percent.
const MARGIN_PERCENT: u64 = 5;

/// What the same work may cost more on two cores of each node than on one, in percent.
const SECOND_CORE_PERCENT: u64 = 3;
const FEW: u64 = 1000;
const MANY: u64 = 3000;

/// Instructions of a whole run: all, and those outside the simulated devices.
fn count(dir: &Path, work: &str, layout: Option<&str>, operations: u64) -> (u64, u64) {
    let out = dir.join(format!("{work}.{operations}"));
    let run = Command::new("valgrind")
        .args(["--tool=callgrind", "--error-exitcode=99"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(env!("CARGO_BIN_EXE_instructions"))
        .args([work, &operations.to_string()])
        .args(layout)
        .stdin(Stdio::null())
        .output();
    let run = match run {
        Ok(run) => run,
        Err(error) => panic!("valgrind does not start ({error}): deploy/install-tools installs it"),
    };
    assert!(run.status.success(), "{work}: {}", String::from_utf8_lossy(&run.stderr));
    let profile =
        Command::new("callgrind_annotate").args(["--threshold=100", "--auto=no"]).arg(&out).output().unwrap();
    let profile = String::from_utf8(profile.stdout).unwrap();
    let sum = |word: &str| -> u64 {
        let lines = profile.lines().filter(|line| line.contains(word));
        lines.filter_map(|line| line.split_whitespace().next()?.replace(',', "").parse::<u64>().ok()).sum()
    };
    let (all, simulated) = (sum("PROGRAM TOTALS"), sum("sim_env::"));
    assert!(0 < simulated && simulated < all, "{profile}");
    (all, all - simulated)
}

fn per_operation(work: &str, layout: Option<&str>) -> (u64, u64) {
    let dir = tempfile::tempdir().unwrap();
    let [few, many] = [FEW, MANY].map(|operations| count(dir.path(), work, layout, operations));
    ((many.0 - few.0) / (MANY - FEW), (many.1 - few.1) / (MANY - FEW))
}

fn check(work: &str, measured: u64) {
    let (per_op, _) = per_operation(work, None);
    println!("{work}: {per_op} instructions per operation of 4 KiB, {measured} when the limit was set");
    let most = measured * (100 + MARGIN_PERCENT) / 100;
    assert!(per_op <= most, "{work}: {per_op} instructions per operation, at most {most} allowed");
}

#[test]
#[ignore = "counts what the optimised build does: `make counts` runs it"]
fn a_write_of_4_kib_takes_no_more_instructions_than_it_did() {
    check("write", MEASURED.0);
}

#[test]
#[ignore = "counts what the optimised build does: `make counts` runs it"]
fn a_read_of_4_kib_takes_no_more_instructions_than_it_did() {
    check("read", MEASURED.1);
}

#[test]
#[ignore = "counts what the optimised build does: `make counts` runs it"]
fn a_second_core_adds_hardly_any_instructions() {
    for work in ["write", "read"] {
        // Without the simulated network, which grows with the number of connections.
        let [(_, one), (_, two)] =
            ["two-slices", "two-cores"].map(|layout| per_operation(work, Some(layout)));
        println!("{work}: {one} instructions per operation on one core of each node, {two} on two");
        assert!(two * 100 <= one * (100 + SECOND_CORE_PERCENT), "{work}: {two} on two cores, {one} on one");
    }
}

#[test]
#[ignore = "counts what the optimised build does: `make counts` runs it"]
fn two_plus_one_stays_within_its_share_of_three_copies() {
    // Counted: 151 and 108.
    for (work, most_percent) in [("write", 155), ("read", 110)] {
        let [(copies, _), (coded, _)] = [None, Some("coded")].map(|layout| per_operation(work, layout));
        println!("{work}: {coded} instructions per operation of 4 KiB with 2+1, {copies} with three copies");
        assert!(coded * 100 <= copies * most_percent, "{work}: {coded} with 2+1, {copies} with three copies");
    }
}

#[test]
#[ignore = "counts what the optimised build does: `make counts` runs it"]
fn a_users_key_adds_at_most_one_percent() {
    for work in ["write", "read"] {
        let [(_, open), (_, closed)] = [None, Some("keys")].map(|layout| per_operation(work, layout));
        println!(
            "{work}: {closed} instructions per operation of 4 KiB with a user's key, {open} without keys"
        );
        assert!(closed * 100 <= open * 101, "{work}: {closed} with a key, {open} without");
    }
}
