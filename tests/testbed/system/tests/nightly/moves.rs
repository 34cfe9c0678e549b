//! `image move` killed at each of its steps, held up, and with more snapshots than one transaction takes.

use meta::txn::edit::Edit;
use meta::txn::edit::claim::ClaimedImage;
use serde_json::json;
use testbed_system::damage::{await_problems, spoil};
use testbed_system::moving::{Belongings, kill_move, pool_name, two_pools};
use testbed_system::pattern;
use testbed_system::sending::{script, write};
use testbed_system::trees::{BLOCK, MIB, becomes};

const MOVE: &str = "image move i --pool cold";

#[test]
fn a_move_is_killed_at_any_moment() {
    let cluster = &two_pools();
    script(cluster, "snap protect i@s; image label i k=v");
    let before = Belongings::of(cluster);
    for resumes in [true, false] {
        for nth in 1.. {
            let other = if pool_name(cluster) == "p" { "cold" } else { "p" };
            let was_killed = kill_move(cluster, other, nth);
            if resumes {
                assert_eq!(cluster.data(&format!("image move i --pool {other}"))["pool_name"], other);
            } else {
                cluster.run("image move i --cancel");
            }

            assert_eq!(Belongings::of(cluster), before, "killed at change {nth}");
            assert_eq!(cluster.names("image ls --all"), ["i"]);
            if !was_killed {
                break;
            }
        }
    }
}

#[test]
fn many_snapshots_move() {
    let cluster = &two_pools();
    for nth in 0..100 {
        write(cluster, "i", nth, nth * 4096, 8192);
        cluster.run(&format!("snap create i@{nth:0>250}"));
    }
    let before = Belongings::of(cluster);
    assert_eq!(cluster.data("image move i --pool cold")["pool_name"], "cold");
    assert_eq!(Belongings::of(cluster), before);
}

#[test]
fn a_move_stops_at_a_lost_block_and_at_backfillfull_and_says_so() {
    let mut cluster = two_pools();
    let before = Belongings::of(&cluster);
    let last_block = &pattern(1, 3 * MIB)[3 * MIB - BLOCK..];
    spoil(&cluster, last_block);
    cluster.refuses(MOVE, "failed", "--cancel i");
    cluster.refuses("image move i --pool p", "invalid", "unfinished");
    cluster.refuses("image move i-moving-1 --pool p", "busy", "i-moving-1");

    // The block reads again, as after a cable was replaced.
    cluster.fleet.stop(0).unwrap();
    spoil(&cluster, last_block);
    cluster.start_node(0);
    let problems = await_problems(&cluster, &[("import_stalled", "i-moving-1")]);
    assert!(problems[0]["remedy"].as_str().unwrap().contains("`drystone image move --pool=cold i`"));

    cluster.import("ballast", &pattern(4, 16 * MIB));
    script(&cluster, "set nearfull 1%; set backfillfull 1%");
    becomes("the room", &json!(0), || cluster.data(&format!("{MOVE} --dry-run"))["fits_bytes"].take());
    cluster.refuses(MOVE, "full", "backfillfull");
    script(&cluster, "unset backfillfull; unset nearfull");

    // What a run leaves that is killed just before its end.
    let image = cluster.admin().image("i").unwrap().id;
    cluster.admin().edit::<ClaimedImage>(Edit::Claim { image, name: "i".into(), owner: 1 }).unwrap();
    cluster.run(MOVE);
    assert_eq!(Belongings::of(&cluster), before);
    await_problems(&cluster, &[]);
}
