//! Zero-copy sends, on real nodes.

use admin_cluster::scrape::data_core_sum;
use drystone::OpenMode;
use testbed_system::{TestCluster, pattern, use_short_leases, wait_until};

const BYTES: usize = 8 << 20;
const SENDS: &str = "drystone_tcp_zero_copy_sends_total";

#[test]
fn copies_and_reads_that_are_sent_without_a_copy_are_right() {
    use_short_leases();
    let mut cluster = TestCluster::prepared_with(3, &["--zero-copy", "always"]);
    cluster.fleet.start_all().unwrap();
    cluster.make_image(BYTES as u64);
    let sum = |family| (0..3).map(|node| data_core_sum(&cluster.metrics(node), family)).sum::<f64>();

    let data = pattern(1, BYTES);
    let image = cluster.client().open("i", OpenMode::ReadWrite).unwrap();
    image.write_at(0, &data).unwrap();
    wait_until("all buffers are released", || sum("drystone_tcp_zero_copy_pinned_bytes") == 0.0);
    let to_members = sum(SENDS);
    assert!(to_members > 0.0);

    assert!(cluster.export("i") == data);
    wait_until("answers count as sent that way, too", || sum(SENDS) > to_members);

    // Members become primaries, and answer with what they have been sent.
    cluster.fleet.kill(0).unwrap();
    assert!(cluster.export("i") == data);
}
