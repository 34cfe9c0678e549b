//! `image import` of the differences that Ceph's `rbd export-diff` writes. A nightly test has those of a real Ceph.

use std::io::Write;
use std::process::{Child, Stdio};
use testbed_system::hosts::assert_says;
use testbed_system::sending::{resume_point, snapshots, words, write};
use testbed_system::{TestCluster, pattern, said, wait_until};

const MIB: usize = 1 << 20;

/// A disk in Ceph, which records its changes since the last snapshot.
#[derive(Clone, Default)]
struct RbdImage {
    bytes: Vec<u8>,
    last_snapshot: Option<String>,
    records: Vec<(u8, Vec<u8>)>,
}

fn numbers(values: &[usize]) -> Vec<u8> {
    values.iter().flat_map(|value| (*value as u64).to_le_bytes()).collect()
}

impl RbdImage {
    fn resize(&mut self, size: usize) -> &mut Self {
        self.bytes.resize(size, 0);
        self
    }

    fn write(&mut self, offset: usize, data: &[u8]) -> &mut Self {
        self.bytes[offset..][..data.len()].copy_from_slice(data);
        self.records.push((b'w', [&numbers(&[offset, data.len()]), data].concat()));
        self
    }

    fn discard(&mut self, offset: usize, len: usize) -> &mut Self {
        self.bytes[offset..][..len].fill(0);
        self.records.push((b'z', numbers(&[offset, len])));
        self
    }

    /// Takes a snapshot, and returns its difference from the last one. Without a name it is that of the image itself.
    fn diff(&mut self, version: u8, snapshot: Option<&str>) -> Vec<u8> {
        let name = |name: &str| [&(name.len() as u32).to_le_bytes(), name.as_bytes()].concat();
        let mut records = Vec::from_iter(self.last_snapshot.take().map(|from| (b'f', name(&from))));
        records.extend(snapshot.map(|to| (b't', name(to))));
        records.push((b's', numbers(&[self.bytes.len()])));
        records.append(&mut self.records);
        self.last_snapshot = snapshot.map(str::to_owned);

        let mut diff = format!("rbd diff v{version}\n").into_bytes();
        for (tag, body) in records {
            diff.push(tag);
            if version == 2 {
                diff.extend(numbers(&[body.len()]));
            }
            diff.extend(body);
        }
        diff.push(b'e');
        diff
    }
}

/// An import that has been given these bytes, and waits for more.
fn feed(cluster: &TestCluster, image: &str, bytes: &[u8]) -> Child {
    let mut command = cluster.command(&["image", "import", "-", image]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // One that refuses does not read to the end.
    let _ = child.stdin.as_mut().unwrap().write_all(bytes);
    child
}

fn import(cluster: &TestCluster, image: &str, bytes: &[u8]) -> Result<(), String> {
    let output = feed(cluster, image, bytes).wait_with_output().unwrap();
    if output.status.success() { Ok(()) } else { Err(said(&output)) }
}

/// A disk of 4 MiB of data, whose snapshot `a` has been imported as `vm`.
fn moved_in() -> (TestCluster, RbdImage) {
    let cluster = TestCluster::with_image(1, 4096);
    let mut rbd = RbdImage::default();
    let full = rbd.resize(4 * MIB).write(0, &pattern(1, 4 * MIB)).diff(1, Some("a"));
    import(&cluster, "vm", &full).unwrap();
    (cluster, rbd)
}

#[test]
fn a_difference_that_is_skipped_repeated_or_for_another_disk_is_refused() {
    let (cluster, mut rbd) = moved_in();
    let mut other = rbd.clone();
    let second = rbd.write(0, &[2; 4096]).diff(2, Some("b"));
    let at_b = rbd.bytes.clone();
    let third = rbd.write(MIB, &[3; 4096]).diff(1, Some("c"));
    let refused =
        |image: &str, diff: &[u8], why: &str| assert_says(&import(&cluster, image, diff).unwrap_err(), why);

    refused("vm", &third, "--from-snap a");
    import(&cluster, "vm", &second).unwrap();
    refused("vm", &second, "imported already");
    refused("vm", &other.write(0, &[9; 512]).diff(1, Some("x")), r#"imported last is "b""#);
    refused("vm", &RbdImage::default().resize(MIB).diff(1, Some("y")), "exists");
    refused("i", &third, "which the target does not have");
    refused("new", &third, "which the target does not have");

    write(&cluster, "vm", 5, 0, 4096);
    refused("vm", &third, r#"has changed since snapshot "b""#);
    cluster.run("snap rollback vm@b --yes");
    import(&cluster, "vm", &third).unwrap();
    assert!(cluster.export("vm") == rbd.bytes && cluster.export("vm@b") == at_b);
    assert_eq!(snapshots(&cluster, "vm"), ["a", "b", "c"]);

    // As with `rbd import-diff`, the base may be a snapshot of a raw import, and the end need not be a snapshot.
    cluster.import("raw", &rbd.bytes);
    cluster.run("snap create raw@c");
    import(&cluster, "raw", &rbd.write(0, &[4; 4096]).diff(1, None)).unwrap();
    assert!(cluster.export("raw") == rbd.bytes);
}

#[test]
fn a_difference_that_is_cut_off_is_rolled_back_and_never_resumed() {
    let (cluster, mut rbd) = moved_in();
    let before = rbd.bytes.clone();
    let diff = rbd.write(0, &pattern(2, 4 * MIB)).diff(1, Some("b"));
    let full = RbdImage::default().resize(4 * MIB).write(0, &rbd.bytes).diff(2, Some("b"));

    for (image, bytes) in [("vm", &diff), ("new", &full)] {
        assert_says(
            &import(&cluster, image, &bytes[..bytes.len() - 1]).unwrap_err(),
            "rbd diff is truncated",
        );
    }
    assert!(cluster.export("vm") == before);
    assert_eq!(snapshots(&cluster, "vm"), ["a"]);
    assert_eq!(cluster.names("image ls"), ["i", "vm"]);

    // What a killed import has written does not show in the next one, which has other ranges.
    let mut sparse = RbdImage { bytes: before, last_snapshot: Some("a".into()), records: Vec::new() };
    let mut empty = RbdImage::default();
    for (image, killed, next) in [("vm", &diff, &mut sparse), ("new", &full, empty.resize(4 * MIB))] {
        let mut importer = feed(&cluster, image, &killed[..3 * MIB]);
        wait_until("the claim", || cluster.admin().image(image).is_ok_and(|image| image.importing));
        importer.kill().and_then(|()| importer.wait()).unwrap();
        assert_eq!(resume_point(&cluster, image), 0);

        import(&cluster, image, &next.write(3 * MIB, &[7; 4096]).diff(1, Some("b"))).unwrap();
        assert!(cluster.export(image) == next.bytes, "{image}");
    }
}

#[test]
fn ranges_that_are_not_whole_blocks_change_exactly_their_bytes() {
    let (cluster, mut rbd) = moved_in();
    rbd.write(1, &[2; 3]).write(5, &[3; 5000]).write(3 * 4096 + 512, &[4; 1024]);
    rbd.write(MIB - 7, &pattern(5, MIB + 100)).discard(MIB + 1, 4094).discard(2 * MIB + 512, 512);
    rbd.discard(3 * MIB - 1, 3 * 4096 + 2).write(3 * MIB + 100, &[6; 1]).write(4 * MIB - 8192, &[0; 8192]);

    import(&cluster, "vm", &rbd.diff(1, Some("b"))).unwrap();
    assert!(cluster.export("vm@b") == rbd.bytes);
    assert!(cluster.export("vm@a") == pattern(1, 4 * MIB));
}

#[test]
fn data_past_the_end_of_a_shrunk_image_does_not_return_when_it_grows() {
    let (cluster, mut rbd) = moved_in();
    for (snapshot, size) in [("b", MIB + 512), ("c", 6 * MIB), ("d", 1000), ("e", 2 * MIB)] {
        import(&cluster, "vm", &rbd.resize(size).diff(2, Some(snapshot))).unwrap();

        // An image ends with a whole sector, or else with a whole block.
        let padded = if size % 512 == 0 { size } else { size.next_multiple_of(4096) };
        assert!(cluster.export("vm") == rbd.clone().resize(padded).bytes, "{snapshot}");
    }
}

#[test]
fn damaged_and_foreign_files_are_refused_by_name_and_change_nothing() {
    let (cluster, mut rbd) = moved_in();
    let sound = rbd.write(0, &[2; 8192]).diff(1, Some("b"));
    let altered = |at: usize, byte: u8| {
        let mut bytes = sound.clone();
        bytes[at] = byte;
        bytes
    };
    let padded = |start: &[u8]| [start, &[0; 4096]].concat();
    let write_at = sound.iter().position(|byte| *byte == b'w').unwrap();

    let file = cluster.dir.path().join("file");
    let before = cluster.records();
    for (bytes, why) in [
        (altered(10, b'3'), "rbd diff has a damaged banner"),
        (altered(0, b'R'), "rbd diff has a damaged banner"),
        (sound[..5].to_vec(), "rbd diff is truncated"),
        (sound[..5000].to_vec(), "rbd diff is truncated"),
        (altered(write_at, b'x'), "rbd diff has an invalid record"),
        (altered(write_at + 5, 1), "rbd diff has a range beyond"),
        (sound.repeat(2), "more after the rbd diff's end"),
        (padded(b"rbd image v2\n"), "rbd export --export-format 2"),
        (padded(b"VMA\0\0\0\0\x01"), "VMA backup"),
    ] {
        std::fs::write(&file, bytes).unwrap();
        for image in ["vm", "new"] {
            assert_says(&cluster.fails(&words(&format!("image import {} {image}", file.display()))), why);
        }
    }

    std::fs::write(&file, &sound).unwrap();
    cluster.run(&format!("image import {} vm --dry-run", file.display()));
    assert_eq!(cluster.records(), before);
}
