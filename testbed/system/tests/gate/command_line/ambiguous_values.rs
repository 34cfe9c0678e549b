//! A value with two readings keeps the one that it has always had, and the command names the other on standard error.

use testbed_system::{TestCluster, said};

/// Runs a command that must succeed. Returns its standard error.
fn warnings(cluster: &TestCluster, line: &str) -> String {
    let output = cluster.command(&Vec::from_iter(line.split(' '))).output().unwrap();
    assert!(output.status.success(), "{line}: {}", said(&output));
    said(&output)
}

#[test]
fn an_ambiguous_value_keeps_its_meaning_and_gets_a_warning() {
    let cluster = TestCluster::with_image(1, 1 << 20);

    let told = warnings(&cluster, "image create big --size 1.000GB");
    assert!(told.contains("write 1000GB"), "{told}");
    assert_eq!(cluster.data("image info big")["size_bytes"], 1 << 30);

    let told = warnings(&cluster, "set recovery_rate 1Gb/s");
    assert!(told.contains("If you meant bits, write 119.2MiB/s"), "{told}");
    assert!(cluster.run("set").contains("1GiB/s"));

    let told = warnings(&cluster, "cluster token --expires 20310405 --uses none");
    assert!(told.contains("235 d") && told.contains("write 2031-04-05"), "{told}");

    // Programs read standard error for the JSON of a failure.
    assert_eq!(warnings(&cluster, "--json image resize big --size 2.000GB"), "");
}
