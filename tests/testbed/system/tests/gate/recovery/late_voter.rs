//! One voter is away, one forgets its last seconds at a power cut, and the third boots late.

use super::damage::{assert_has, read_block};
use testbed_system::put_back::{Part, back_up, put_back};
use testbed_system::restoring::confirm;
use testbed_system::trees::{BLOCK, MIB};
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const AWAY: usize = 0;
const FORGETFUL: usize = 1;
const LATE: usize = 2;
/// It has no vote, and keeps its power.
const SURVIVOR: usize = 3;

#[test]
fn forgotten_changes_are_kept_and_reported_and_all_nodes_go_on() {
    use_short_leases();
    let mut cluster = TestCluster::with_three_voters(4);
    cluster.fleet.start_all().unwrap();
    // After a start of everything, a voter that replays its log shows its node an old state, which has lost nothing.
    for node in [AWAY, FORGETFUL, LATE, SURVIVOR] {
        cluster.fleet.kill(node).unwrap();
    }
    cluster.fleet.start_all().unwrap();
    cluster.make_image(MIB as u64);

    cluster.fleet.kill(AWAY).unwrap();
    let older = back_up(&cluster, FORGETFUL, Part::Machine);
    cluster.write("i", 0, &pattern(1, BLOCK));
    cluster.run("image create lost --size 1MiB --pool p");
    cluster.run("meta put /notes/forgotten 1");
    // A voter stores that an entry is committed together with a later one.
    cluster.run("meta put /notes/later 1");

    cluster.fleet.kill(FORGETFUL).unwrap();
    cluster.fleet.kill(LATE).unwrap();
    put_back(&cluster, &older);
    cluster.fleet.spawn(AWAY).unwrap();
    cluster.start_node(FORGETFUL);

    wait_until("the node that has seen more to end", || cluster.fleet.ended(SURVIVOR).is_some());
    cluster.start_node(SURVIVOR);
    cluster.start_node(LATE);
    cluster.settle();
    assert!(read_block(&cluster, "i", 0) == Ok(pattern(1, BLOCK)));

    let backups = std::fs::read_dir(cluster.fleet.nodes[LATE].dir.join("backups")).unwrap();
    let mut paths = backups.map(|entry| entry.unwrap().path().display().to_string());
    let file = paths.find(|path| path.contains("/diverged-")).unwrap();
    assert_has(&std::fs::read_to_string(&file).unwrap(), "/notes/forgotten");
    assert!(cluster.admin().range("/notes/").unwrap().is_empty());

    let names_image = || cluster.data("status").to_string().contains("the creation of image number 2");
    wait_until("the forgotten image's report", names_image);
    confirm(&cluster);
    wait_until("that report to end", || !names_image());

    let is_reported = || cluster.data("status").to_string().contains(&file);
    wait_until("the report", is_reported);
    std::fs::remove_file(&file).unwrap();
    wait_until("the report to end", || !is_reported());
}
