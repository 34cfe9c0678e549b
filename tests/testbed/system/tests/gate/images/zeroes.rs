//! The label `detect-zeroes`.

use serde_json::Value;
use testbed_system::nbd::{Attached, run};
use testbed_system::{TestCluster, wait_until};

const MIB: usize = 1 << 20;

#[test]
fn writes_of_zeroes_take_no_space_while_they_are_detected() {
    let cluster = TestCluster::with_image(1, 4 * MIB as u64);
    let attached = Attached::start(&cluster);
    let write = |name: &str, words: &str| {
        run("qemu-io", &["-fraw", "-c", &format!("write -P {words}"), &attached.uri(name)]);
    };
    // An opening does not wait for the label, so the write is repeated.
    let write_until_space_is = |words: &str, bytes: usize| {
        wait_until("the image's space", || {
            write("i", words);
            let info: Value = cluster.ok(&["--json", "image", "info", "i"]).parse().unwrap();
            info["space"]["used_bytes"] == bytes
        });
    };

    write("i", "7 0 3M");
    cluster.ok(&["image", "label", "i", "detect-zeroes=on"]);
    write("i", "0 512 512");
    write("i", "8 4k 4k");
    write_until_space_is("0 1M 3M", MIB);

    let mut expected = vec![0; 4 * MIB];
    expected[..MIB].fill(7);
    expected[512..1024].fill(0);
    expected[4096..8192].fill(8);
    assert!(cluster.export("i") == expected);

    cluster.ok(&["image", "label", "i", "--remove", "detect-zeroes"]);
    write_until_space_is("0 1M 1M", 2 * MIB);

    // The zeroes hide what a clone inherits.
    cluster.ok(&["snap", "create", "i@s"]);
    cluster.ok(&["image", "clone", "i@s", "clone"]);
    cluster.ok(&["image", "label", "clone", "detect-zeroes=on"]);
    write("clone", "0 0 8k");
    expected[..8192].fill(0);
    assert!(cluster.export("clone") == expected);
}
