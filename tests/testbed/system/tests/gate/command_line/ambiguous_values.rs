//! A value with two readings is refused, and the message has a spelling for each.

use testbed_system::{TestCluster, said};

#[test]
fn an_ambiguous_value_is_refused_with_both_spellings() {
    let cluster = TestCluster::with_image(1, 1 << 20);

    for (line, one, other) in [
        ("image resize i --size 500 --shrink", "500G", "500B"),
        ("image create big --size 1.500GB", "1.5GB", "1500GB"),
        ("image create big --size 2.125G", "2176M", "2125G"),
        ("image resize i --size +20", "+20G", "+20B"),
        ("pool set p --quota 500", "500G", "500B"),
        ("set recovery_rate 1Gb/s", "1GB/s", "119.2MiB/s"),
        ("image set i --bandwidth 100Mb/s", "100MB/s", "11.92MiB/s"),
        ("cluster token --expires 20310405", "2031-04-05", "20310405s"),
        ("log --since 20270105", "2027-01-05", "20270105s"),
    ] {
        let output = cluster.command(&Vec::from_iter(line.split(' '))).output().unwrap();
        let said = said(&output);
        assert!(!output.status.success() && said.contains(one) && said.contains(other), "{line}: {said}");
    }

    assert_eq!(cluster.data("image info i")["size_bytes"], 1 << 20);
    assert_eq!(cluster.data("image create tiny --size 512B")["exact_bytes"], 512);
    assert_eq!(cluster.data("image create plain --size 1073741824")["size_bytes"], 1 << 30);
}

#[test]
fn a_number_in_json_is_bytes_however_small() {
    use admin_cluster::operation::fields::OrNone;
    use admin_cluster::units::ByteSize;

    let read = |json| serde_json::from_str::<OrNone<ByteSize>>(json).ok().and_then(|size| size.0);
    assert_eq!([read("500"), read("\"500\"")], [Some(ByteSize(500)), None]);
}
