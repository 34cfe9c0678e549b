//! `disk rescue` on the disks of a cluster that was killed.

use drystone::OpenMode;
use node::disks::Device;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Output;
use testbed_system::restoring::{lose_catalogues, lose_journal, lose_metadata, run, wait_for_catalogues_of};
use testbed_system::{TestCluster, pattern, use_one_disk, use_short_leases, wait_until};

const MIB: usize = 1 << 20;

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

/// `disk rescue` on the disks of some nodes, without a cluster.
fn rescue(cluster: &TestCluster, nodes: &[usize], args: &[&str]) -> Output {
    let mut command = cluster.command(&["disk", "rescue"]);
    command.env_remove("DRYSTONE_CLUSTER").current_dir(cluster.dir.path());
    command.args(nodes.iter().flat_map(|node| &cluster.fleet.nodes[*node].disks)).args(args).output().unwrap()
}

fn exported(cluster: &TestCluster, nodes: &[usize], image: &str) -> (Output, Vec<u8>) {
    let (output, file) =
        (rescue(cluster, nodes, &["--image", image, "--to", "out"]), cluster.dir.path().join("out"));
    let bytes = std::fs::read(&file).unwrap_or_else(|_| panic!("{}", said(&output)));
    assert!(std::fs::metadata(&file).unwrap().blocks() * 512 < 16 * MIB as u64, "the file is sparse");
    std::fs::remove_file(file).unwrap();
    (output, bytes)
}

#[test]
fn the_disks_of_a_killed_cluster_give_back_what_was_acknowledged() {
    const ALL: [usize; 6] = [0, 1, 2, 3, 4, 5];
    use_short_leases();
    let mut cluster = TestCluster::prepared(6);
    cluster.fleet.nodes[3..].iter_mut().for_each(|node| node.voter = false);
    cluster.fleet.start_all().unwrap();
    run(&cluster, "pool create p --ec 4+2 --pgs 4");
    run(&cluster, "pool create r --copies 3 --pgs 4");
    cluster.settle();
    run(&cluster, "image create a --pool p --size 32MiB");
    let client = cluster.client();
    let write = |name: &str, bytes: &mut Vec<u8>, writes: &[(usize, usize)]| {
        let image = client.open(name, OpenMode::ReadWrite).unwrap();
        for &(offset, len) in writes {
            bytes[offset..offset + len].copy_from_slice(&pattern((offset + len) as u64, len));
            image.write_at(offset as u64, &bytes[offset..offset + len]).unwrap();
        }
    };
    let mut then = vec![0; 32 * MIB];
    write("a", &mut then, &[(0, 5 * MIB), (9 * MIB + 512, 70_144), (32 * MIB - 4096, 4096)]);
    run(&cluster, "snap create a@then");
    run(&cluster, "image clone a@then b --pool r");
    wait_for_catalogues_of(&cluster, 0..6);
    let refused = rescue(&cluster, &ALL, &[]);
    assert!(!refused.status.success() && said(&refused).contains("in use"), "{}", said(&refused));
    let (mut a, mut b) = (then.clone(), then.clone());
    write("b", &mut b, &[(MIB, 8192), (20 * MIB, MIB)]);
    write("a", &mut a, &[(4096, 4096), (2 * MIB + 8192, MIB), (17 * MIB, 512), (12_288, 4096)]);
    ALL.into_iter().for_each(|node| cluster.fleet.kill(node).unwrap());
    ALL.into_iter()
        .filter(|node| cluster.fleet.nodes[*node].voter)
        .for_each(|node| lose_metadata(&cluster, node));

    let disks = || cluster.fleet.nodes.iter().flat_map(|node| &node.disks);
    let changed = || disks().map(|disk| disk.metadata().unwrap().modified().unwrap());
    let before: Vec<_> = changed().collect();
    for nodes in [&ALL[..], &[0, 2, 3, 5], &[1, 2, 4, 5]] {
        let listed = said(&rescue(&cluster, nodes, &[]));
        assert_eq!(
            (listed.matches("whole").count(), listed.matches("missing").count()),
            (3, 6 - nodes.len()),
            "{listed}"
        );
        for (name, expected) in [("a", &a), ("a@then", &then), ("b", &b)] {
            let (output, bytes) = exported(&cluster, nodes, name);
            assert!(
                output.status.success() && bytes == *expected,
                "{name} from {nodes:?}: {}",
                said(&output)
            );
        }
    }

    // Three of six: what is not right is named.
    let (output, bytes) = exported(&cluster, &[0, 1, 2], "a");
    let mut rest = a.clone();
    for line in said(&output).lines().filter_map(|line| line.strip_prefix("lost: bytes ")) {
        let (first, last) = line.split_once(" to ").unwrap();
        rest[first.parse().unwrap()..=last.parse().unwrap()].fill(0);
    }
    assert!(output.status.code() == Some(1) && bytes == rest && rest != a, "{}", said(&output));
    assert!(said(&rescue(&cluster, &[0, 1, 2], &[])).contains("lacks"));

    let disk = cluster.fleet.nodes[0].disks[0].to_str().unwrap();
    for (image, to, why) in [("a", disk, "exists"), ("nothing", "out", "no image or snapshot")] {
        let refused = rescue(&cluster, &ALL, &["--image", image, "--to", to]);
        assert!(!refused.status.success() && said(&refused).contains(why), "{}", said(&refused));
    }
    assert!(changed().eq(before) && !cluster.dir.path().join("out").exists());

    let listed: serde_json::Value =
        serde_json::from_slice(&rescue(&cluster, &ALL, &["--json"]).stdout).unwrap();
    for node in &cluster.fleet.nodes {
        lose_catalogues(node);
    }
    let (output, bytes) = exported(&cluster, &[0, 1, 4, 5], &listed["images"][0]["id"].to_string());
    assert!(bytes == a && said(&output).contains("no disk has a catalogue"), "{}", said(&output));
}

#[test]
fn a_disk_without_its_first_mib_is_rescued_by_name_and_repaired() {
    use_short_leases();
    use_one_disk("the name must come from the spare catalogue of the damaged disk");
    let mut cluster = TestCluster::prepared(1);
    cluster.fleet.start_all().unwrap();
    run(&cluster, "pool create p --copies 1 --pgs 4");
    cluster.settle();
    run(&cluster, "image create kept --pool p --size 4MiB");
    let bytes = pattern(1, 4 * MIB);
    cluster.client().open("kept", OpenMode::ReadWrite).unwrap().write_at(0, &bytes).unwrap();

    let path = cluster.only_disk(0).to_owned();
    let disk = Device(std::fs::File::options().read(true).write(true).open(&path).unwrap());
    wait_until("the spare catalogue has the image", || {
        let spare = engine_store::check::spare_catalog(&disk, path.metadata().unwrap().len());
        let backup = spare.and_then(|spare| node::metadata_backup::unpack(&spare.contents));
        backup.is_some_and(|backup| backup.below(placement::key::IMAGES).next().is_some())
    });
    cluster.fleet.stop_all().unwrap();
    lose_journal(&path);
    disk.0.write_all_at(&vec![0; MIB], 0).unwrap();
    assert!(exported(&cluster, &[0], "kept").1 == bytes);

    run(&cluster, &format!("disk check --repair {}", path.display()));
    assert!(node::metadata_backup::read_catalogue(&path).unwrap().is_some());
    cluster.fleet.start_all().unwrap();
    cluster.settle();
}
