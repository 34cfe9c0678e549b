//! Every command that changes something has `--dry-run`, which prints a plan and changes nothing.

use clap::CommandFactory;
use serde_json::Value;
use std::collections::BTreeSet;
use testbed_system::TestCluster;
use testbed_system::api::ApiRig;

/// Commands that only read. Some write what they have read to a file, and `attach show` asks for the socket that it names.
const READS: &str = "attach show, attach socket ls, attach top, backup get, backup ls, cluster metrics-token, completion, disk info, disk ls, disk rescue, doctor, explain full, \
    explain image, explain node, explain pg, explain pool, explain slow, fs exports, fs info, fs ls, fs quota ls, \
    image children, image du, image info, image ls, image verify, key info, key ls, log, man, map ls, \
    meta backup, meta get, meta voters ls, meta watch, node ls, node tree, pg ls, pool info, pool ls, report, s3 bucket info, \
    s3 bucket ls, s3 endpoint show, s3 info, s3 key ls, s3 ls, s3 object ls, snap diff, snap ls, status, tasks, top, trash ls, usage";

/// Services and their login, helpers that the program starts itself, and measurements on scratch data.
const SERVICES: &str =
    "attach, bench, console, demo, disk note, fs mount, image receive, map watch, node, serve, start";

fn collect_without_dry_run(parent: &clap::Command, prefix: &str, found: &mut BTreeSet<String>) {
    for command in parent.get_subcommands() {
        let name = format!("{prefix}{}", command.get_name());
        collect_without_dry_run(command, &format!("{name} "), found);

        let has_flag = command.get_arguments().any(|arg| arg.get_long() == Some("dry-run"));
        if !has_flag && !command.is_subcommand_required_set() {
            found.insert(name);
        }
    }
}

#[test]
fn every_command_that_changes_something_has_a_dry_run() {
    let mut found = BTreeSet::new();
    collect_without_dry_run(&cli::cmd::Cli::command(), "", &mut found);

    let exempt: BTreeSet<_> = READS.split(", ").chain(SERVICES.split(", ")).map(str::to_owned).collect();
    let differing = Vec::from_iter(found.symmetric_difference(&exempt));
    assert!(differing.is_empty(), "these lack --dry-run, or are exempt without need: {differing:?}");
}

const SETUP: &str = "image create a -p p -s 1M
    image create old -p p -s 1M
    image create spare -p p -s 1M
    trash move old
    snap create a@s
    snap create a@kept
    snap protect a@kept
    key create k --all-images
    set noscrub
    fs create idle
    fs stop idle
    fs create home
    snap create fs/home@s
    s3 create main --port none
    s3 key create anna
    s3 key create bob
    s3 bucket create photos --owner anna
    s3 allow photos --to bob
    snap create s3/main@s";

/// Changes that ask no question, so that only a dry run shows their plan.
const CHANGES: &str = "image create b -p p -s 1M
    image clone a@s b
    image rename a b
    image label a k=v
    image set a --iops 100
    image flatten a --cancel
    image import - b --pool p
    attach admit a --host there
    snap create a@t
    snap rename a@s t
    snap protect a@s
    snap unprotect a@kept
    snap schedule a --daily 7
    trash move spare
    trash restore old
    pg scrub --pool p
    pg repair 1.0
    set noout
    unset noscrub
    meta put /notes/a 1
    cluster token
    cluster rename east
    key create other --all-images --output NEW_FILE
    key rotate k
    disk prepare NEW_FILE --create 1G --cluster-id 9f1c0a3e5b7d42689f1c0a3e5b7d4268
    fs create other
    fs set home --quota 1G
    fs rename home other
    fs clone home@s other
    fs start idle
    fs export home --to 127.0.0.1
    snap schedule fs/home --daily 7
    snap create fs/home@t
    fs quota set home --user 7 --max-files 9
    s3 create other --port none
    s3 set main --quota 1G
    s3 endpoint set --port 8000 --domain s3.example
    s3 rename main other
    s3 clone main@s other
    s3 start main
    s3 key create carl
    s3 master-key create NEW_FILE
    s3 bucket create other --owner anna
    s3 bucket set photos --owner bob
    s3 object put - photos a
    s3 allow photos/a/ --to bob
    s3 disallow photos --to bob";

/// The metadata that those changes write, with its revisions, and what they change inside volumes.
fn state(rig: &ApiRig) -> Vec<Value> {
    let prefixes = [
        "/images/",
        "/image-names/",
        "/image-options/",
        "/pool",
        "/layers/",
        "/snapshot",
        "/settings",
        "/join",
        "/keys/",
        "/notes/",
        "/name",
    ];
    let mut state = Vec::from_iter(prefixes.map(|prefix| rig.json(&format!("meta get {prefix}"))));

    for line in ["log", "fs quota ls home", "s3 key ls", "s3 bucket ls", "s3 bucket info photos"] {
        state.push(rig.json(line));
    }
    state
}

#[test]
fn a_dry_run_prints_its_plan_and_changes_nothing() {
    let rig = ApiRig::closed(1);
    for line in SETUP.lines() {
        rig.ok(line.trim());
    }
    // This waits for the file system's leader, whose start changes the metadata.
    rig.ok("fs quota ls home");
    let before = state(&rig);

    let new_file = rig.cluster.dir.path().join("new");
    for line in CHANGES.lines() {
        let line = line.trim().replace("NEW_FILE", new_file.to_str().unwrap());
        let plan = rig.json(&format!("{line} --dry-run"));
        assert!(plan["what"].is_string() && plan["effects"][0].is_string(), "{line}: {plan}");
    }

    assert_eq!(state(&rig), before);
    assert!(!new_file.exists());
}

#[test]
fn a_dry_run_refuses_the_local_files_that_a_real_run_refuses() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let dir = cluster.dir.path().to_str().unwrap();
    std::fs::write(format!("{dir}/disk"), [7; 8192]).unwrap();
    cluster.run(&format!("image import {dir}/disk j --pool p --dry-run"));
    cluster.run(&format!("image export i {dir}/disk --overwrite --dry-run"));
    assert_eq!(std::fs::read(format!("{dir}/disk")).unwrap(), [7; 8192]);

    for line in [
        format!("image import {dir}/missing j --pool p"),
        format!("image import {dir}/disk j --pool p --stream"),
        format!("image import {dir}/disk j --pool p --size 4K"),
        format!("image import {dir}/disk i --pool p"),
        format!("image import {dir}/disk nowhere/j"),
        format!("fs unmount {dir}"),
        format!("image export i {dir}/disk"),
        format!("image export i {dir}"),
        format!("image export i {dir}/missing/disk"),
    ] {
        let words = Vec::from_iter(line.split(' '));
        assert_eq!(cluster.fails(&[&words[..], &["--dry-run"]].concat()), cluster.fails(&words), "{line}");
    }
}
