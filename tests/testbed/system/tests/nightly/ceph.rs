//! Moving in from a real Ceph, by the commands of the manual. `ceph/with-ceph` fetches and starts Debian's.

use testbed_system::TestCluster;
use testbed_system::pages::{blocks, read};
use testbed_system::sending::snapshots;

const HELPERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nightly/ceph");
/// The snapshots that the disk has before the move begins.
const HISTORY: usize = 12;

#[test]
fn every_snapshot_of_a_disk_in_ceph_arrives_exactly() {
    let cluster = TestCluster::with_image(1, 4096);
    let page = read("docs/start/move-from-ceph.md").replace("--pool ssd", "--pool p");
    let [bulk, last, compare] = blocks(&page, "sh")[..] else { panic!("the page has other commands") };

    // The identity of the cluster follows from the seed of the tests.
    let seed = cluster.fleet.cluster.to_string();
    let script = format!(
        r#"work() {{ /usr/bin/python3 {HELPERS}/work.py "$@"; }}
        work create {seed:?} {HISTORY}
        {bulk}
        work change {seed:?}
        {last}
        {compare}
        rbd snap ls rbd/vm1 --format json | jq -r '.[].name' | while IFS= read -r snapshot; do
            cmp <(rbd export --no-progress "rbd/vm1@$snapshot" -) <(drystone image export "vm1@$snapshot" -)
        done

        # Ceph writes version 2 only within this format, which is refused as a whole.
        rbd export --no-progress --export-format 2 rbd/vm1 whole
        if drystone image import whole refused; then exit 1; fi
        work split whole
        for part in part-*; do drystone image import "$part" second; done
        cmp <(drystone image export vm1 -) <(drystone image export second -)"#
    );
    std::fs::write(cluster.dir.path().join("move"), script).unwrap();
    let printed = cluster.run_script(&format!("{HELPERS}/with-ceph bash -eo pipefail move"));

    let sums = Vec::from_iter(printed.lines().filter(|line| line.ends_with("  -")));
    assert!(sums.len() == 2 && sums[0] == sums[1], "{printed}");
    assert_eq!(snapshots(&cluster, "vm1").len(), HISTORY + 2);
    assert_eq!(snapshots(&cluster, "second")[..HISTORY + 2], snapshots(&cluster, "vm1"));
}
