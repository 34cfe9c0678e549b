//! Disks and machines that are put back to an earlier state.

use testbed_system::put_back::{IMAGE_BYTES, Part, back_up, cut_power, fill, others, put_back};
use testbed_system::{TestCluster, use_short_leases};

#[test]
fn one_machine_put_back_during_a_power_cut_brings_no_old_data() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, IMAGE_BYTES);
    fill(&cluster, 1);
    let backup = back_up(&cluster, 0, Part::Machine);
    fill(&cluster, 2);
    cut_power(&mut cluster);
    put_back(&cluster, &backup);
    cluster.fleet.start_all().unwrap();
    cluster.settle();
    assert_eq!(others(&cluster, 2), 0);
}
