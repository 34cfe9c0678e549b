//! No command loses data, and what is gone is re-replicated.

use admin_reports::health::{ClusterStatus, Health};
use drystone::OpenMode;
use std::process::{Command, Stdio};
use testbed_system::disk_rig::wait_for_problem;
use testbed_system::{TestCluster, binary, pattern, said, use_one_disk, wait_until};
use wire::NodeId;

const IMAGE_BYTES: usize = 40 << 20;

/// With an image `i` in a pool `p`.
fn cluster(nodes: u64, voters: usize, copies: u8) -> TestCluster {
    let mut cluster = TestCluster::prepared(nodes);
    cluster.fleet.nodes.iter_mut().skip(voters).for_each(|node| node.voter = false);
    cluster.fleet.start_all().unwrap();
    run(&cluster, &format!("pool create p --copies {copies} --pgs 8"));
    cluster.settle();
    cluster.import("i", &pattern(1, IMAGE_BYTES));
    cluster
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(cluster: &TestCluster, line: &str) -> String {
    cluster.ok(&words(line))
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in: {text}");
}

fn status(cluster: &TestCluster) -> ClusterStatus {
    ClusterStatus::read(&mut cluster.admin()).unwrap()
}

fn wait_for_voters(cluster: &TestCluster, voters: &[u64]) {
    wait_until("other voters", || {
        let now = cluster.admin().voters().unwrap();
        now.settled && now.members.iter().map(|member| &member.node.0).eq(voters)
    });
}

fn kill(cluster: &mut TestCluster, node: usize) {
    cluster.fleet.kill(node - 1).unwrap();
    wait_for_problem(cluster, &[&format!("node {node} (host{node}) is down")]);
}

fn is_whole(cluster: &TestCluster) -> bool {
    cluster.export("i") == pattern(1, IMAGE_BYTES)
}

#[test]
fn a_dead_node_is_named_and_then_its_copies_and_its_vote_move() {
    let mut cluster = cluster(4, 3, 3);
    for line in ["set noout", "set out_after 2s", "set nearfull 1%", "set backfillfull 1%"] {
        run(&cluster, line);
    }
    kill(&mut cluster, 3);
    wait_for_problem(&cluster, &["voter is missing, node 3", "stops the cluster", "noout"]);
    wait_until("missing copies to be counted", || status(&cluster).pgs.missing > 0);
    wait_until("the metric", || cluster.metrics(3).contains("drystone_voter_up{voter=\"3\"} 0"));
    has(&run(&cluster, "pg scrub --pool p --deep"), "copies are missing and were not compared");
    has(&run(&cluster, "explain image i"), "drystone node rm 3");
    has(&run(&cluster, "explain node host1"), "the metadata has no majority");
    run(&cluster, "unset noout");
    wait_for_voters(&cluster, &[1, 2, 4]);
    wait_for_problem(&cluster, &["waits for space"]);
    wait_until("an explanation", || run(&cluster, "explain pg").contains("the room that clients need"));
    has(&run(&cluster, "explain full"), "put node 3 (host3) back");
    has(&run(&cluster, "explain slow"), "recovery cannot end before there is more room");
    run(&cluster, "unset backfillfull");
    cluster.settle();
    kill(&mut cluster, 2);
    assert!(is_whole(&cluster));
    cluster.start_node(2);
    wait_for_voters(&cluster, &[1, 3, 4]);
    cluster.settle();
}

#[test]
fn five_hosts_are_given_back_down_to_one_whose_configuration_names_none_that_is_left() {
    let mut cluster = cluster(5, 3, 1);
    for node in 1..=4 {
        let said = run(&cluster, &format!("node drain {node} --wait 60"));
        has(&said, if node == 3 { "still counts as a metadata voter" } else { "has given its vote away" });
        cluster.fleet.stop(node - 1).unwrap();
        wait_for_problem(&cluster, &[&format!("(host{node}) is down")]);
        run(&cluster, &format!("node rm {node}"));
    }
    cluster.fleet.stop(4).unwrap();
    cluster.start_node(4);
    assert!(is_whole(&cluster));
    assert_eq!(status(&cluster).voters, [NodeId(5)]);
}

#[test]
fn the_successor_of_a_forgotten_voter_takes_its_vote() {
    let mut cluster = cluster(3, 3, 3);
    kill(&mut cluster, 3);
    has(&run(&cluster, "node rm 3"), "no node can take its vote");
    wait_for_problem(&cluster, &["voter is missing, node 3"]);
    let disk = cluster.fleet.next_dir().join("disk");
    let index = cluster.fleet.add(support_os::ports::free_ports(1).unwrap()[0], disk, false).unwrap();
    cluster.start_node(index);
    wait_for_voters(&cluster, &[1, 2, 4]);
    wait_until("health", || status(&cluster).health == Health::Ok);
}

#[test]
fn a_node_remembers_the_last_voters_also_without_its_disks() {
    let mut cluster = cluster(3, 1, 2);
    run(&cluster, "meta voters replace 1 2");
    kill(&mut cluster, 1);
    let (memo, voter) =
        (cluster.fleet.nodes[2].dir.join("voters.json"), cluster.fleet.nodes[1].control.to_string());
    wait_until("it to be written", || std::fs::read_to_string(&memo).unwrap().contains(&voter));
    cluster.fleet.stop(2).unwrap();
    cluster.start_node(2);
    cluster.fleet.stop(2).unwrap();
    cluster.remove_disks(2);
    cluster.start_node(2);
    wait_for_problem(&cluster, &["node 3", "is not there"]);
    cluster.fleet.stop(2).unwrap();
    cluster.fleet.prepare_disk(2).unwrap();
    cluster.start_node(2);
}

#[test]
fn a_refused_disk_of_another_cluster_is_not_written_on() {
    let (mut own, mut other) = (cluster(1, 1, 1), cluster(1, 1, 1));
    own.fleet.stop_all().unwrap();
    other.fleet.stop_all().unwrap();
    own.fleet.nodes[0].disks.push(other.fleet.nodes[0].disks[0].clone());
    let belongs = || node::disks::peek(&other.fleet.nodes[0].disks[0]).unwrap().belongs;
    let before = belongs();
    own.start_node(0);
    own.settle();
    assert!(is_whole(&own));
    assert_eq!(belongs(), before);
}

#[test]
fn a_deleted_disk_file_is_evacuated_and_its_node_votes_without_it() {
    use_one_disk("the deleted file must be all that its node has");
    let mut cluster = cluster(3, 3, 1);
    let disk = cluster.only_disk(2).to_owned();
    std::fs::remove_file(&disk).unwrap();
    wait_for_problem(&cluster, &["its file was deleted"]);
    wait_until("its copies to leave", || run(&cluster, "explain node 3").contains("a member of 0 PGs"));
    kill(&mut cluster, 3);
    // Something is there, and refused.
    std::fs::write(&disk, vec![0; 1 << 20]).unwrap();
    cluster.start_node(2);
    assert!(is_whole(&cluster));
    kill(&mut cluster, 1);
    wait_for_problem(&cluster, &["node 3 (host3) has a problem"]);
}

#[test]
fn a_node_with_the_only_copy_is_forgotten_only_with_the_loss_and_the_rest_can_be_cleaned_up() {
    let mut cluster = cluster(2, 1, 1);
    cluster.import("other", &pattern(2, IMAGE_BYTES));
    kill(&mut cluster, 2);
    has(&cluster.fails(&words("node rm 2")), "Images with parts there: i, other");
    run(&cluster, "image rm other");
    has(&run(&cluster, "node rm 2 --accept-data-loss"), "LOST with it");
    cluster.settle();
    assert!(!is_whole(&cluster));
    run(&cluster, "image rm i");
    wait_until("orphans to be erased", || cluster.settle().pgs.objects == 0);
    run(&cluster, "pool rm p");
}

#[test]
fn behind_a_former_end_is_zero_also_under_a_holder_and_after_a_shrink_that_was_cut_off() {
    const END: usize = (8 << 20) + 4096;
    let cluster = cluster(3, 3, 3);
    let client = cluster.client();
    let image = client.open("i", OpenMode::Exclusive).unwrap();
    let mut wanted = pattern(1, END);
    wanted.resize(IMAGE_BYTES, 0);
    for is_cut_off in [false, true] {
        wait_until("the client to see the size", || image.write_at(END as u64, &[7; 4096]).is_ok());
        if is_cut_off {
            cluster.begin_shrink("i", END as u64);
            wait_until("the cluster to finish it", || !run(&cluster, "tasks").contains("shrink"));
        } else {
            let mut shrink = cluster
                .command(&words(&format!("image resize i --size {END} --shrink --force")))
                .spawn()
                .unwrap();
            let mut places = (END..IMAGE_BYTES).step_by(4096).cycle();
            while image.write_at(places.next().unwrap() as u64, &[7; 4096]).is_ok() {
                assert!(shrink.try_wait().unwrap().is_none_or(|end| end.success()));
            }
            assert!(shrink.wait().unwrap().success());
        }
        run(&cluster, &format!("image resize i --size {IMAGE_BYTES}"));
        assert!(cluster.export("i") == wanted);
    }
}

#[test]
fn a_dry_run_changes_nothing_and_a_terminal_is_asked() {
    use_one_disk("the disk that is retired must have copies, whatever the placement");
    let cluster = cluster(4, 3, 2);
    run(&cluster, "pool create empty");
    let (disk, new) = (cluster.only_disk(0).display(), cluster.dir.path().join("new"));
    let state = || {
        ["/guard", "/drain/", "/images/", "/pools/", "/nodes/", "/meta/"]
            .map(|prefix| cluster.admin().range(prefix).unwrap())
    };
    let before = state();
    for (line, part) in [
        ("node drain 1", "its vote goes to node 4"),
        ("node drain 1 --primaries-only --downtime 2h", "below their minimum"),
        ("node undrain 1", "no data moves"),
        ("pool set p --copies 4", "at least 3"),
        ("pool rm empty", "no images"),
        ("image rm i", "40MiB"),
        ("image resize i --size 8M --shrink", "32MiB"),
        ("meta voters replace 1 4", "nodes 2, 3, 4"),
        ("meta del /pools/ --prefix", "2 keys"),
        (&format!("disk retire {disk} --force"), "fewer complete copies than the minimum"),
        (&format!("disk replace {disk} {} --create 1G --force", new.display()), "roughly"),
        (&format!("disk add {} --create 1G --node 1", new.display()), "roughly"),
    ] {
        has(&run(&cluster, &format!("{line} --dry-run")), part);
    }
    assert!(before == state() && !new.exists());
    for (flag, answer, goes_on) in [("", "\n", false), ("", "y\n", true), ("--yes", "", true)] {
        let mut terminal = Command::new("script");
        terminal.args([
            "-qec",
            &format!("{} node drain 4 --primaries-only {flag}", binary().display()),
            "/dev/null",
        ]);
        let result = support_os::process::run_with_input(
            terminal.env("DRYSTONE_CLUSTER", cluster.fleet.cluster_flag()),
            answer.as_bytes(),
        );
        assert_eq!((result.is_ok(), status(&cluster).nodes[3].drain.is_some()), (goes_on, goes_on));
        run(&cluster, "node undrain 4");
    }
}

#[test]
fn a_drain_is_found_by_others_and_whoever_waits_hears_of_an_undrain() {
    let cluster = cluster(3, 1, 2);
    run(&cluster, "set norebalance");
    let waits = cluster.command(&words("node drain 3 --wait 100")).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("the task", || run(&cluster, "tasks").contains("copies to go"));
    wait_until("an explanation", || run(&cluster, "explain pg").contains("drystone unset norebalance"));
    run(&cluster, "node undrain 3");
    has(&said(&waits.wait_with_output().unwrap()), "it was undrained");
}

#[test]
fn votes_and_primaries_move_without_a_false_alarm() {
    let cluster = cluster(4, 3, 3);
    for round in 0..12 {
        let (old, new) = (round % 4 + 1, (round + 3) % 4 + 1);
        run(&cluster, &format!("meta voters replace {old} {new}"));
        for verb in ["drain", "undrain"] {
            run(&cluster, &format!("node {verb} {old}"));
            let said = run(&cluster, "status");
            assert!(!said.contains("ERROR"), "{said}");
        }
    }
}

#[test]
fn disks_that_are_added_at_the_same_moment_are_all_taken() {
    let cluster = cluster(1, 1, 1);
    let add = |n| {
        let line =
            format!("disk add {}/new{n} --create 1G --slices 2 --node 1", cluster.dir.path().display());
        cluster.command(&words(&line)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap()
    };
    for output in [1, 2, 3, 4, 5, 6].map(add).map(|command| command.wait_with_output().unwrap()) {
        assert!(output.status.success(), "{}", said(&output));
    }
}
