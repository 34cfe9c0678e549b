//! Blocks decay on a disk, and `status` says so.

use crate::TestCluster;
use crate::trees::{BLOCK, becomes};
use meta::problems::ProblemKind;
use serde_json::{Value, json};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The offsets at which a disk's file has a block that is this but for its first byte.
pub fn places_of(disk: &Path, contents: &[u8]) -> Vec<u64> {
    let places = find_places(disk, contents);
    assert!(!places.is_empty(), "the block is not on {}", disk.display());
    places
}

pub(crate) fn find_places(disk: &Path, contents: &[u8]) -> Vec<u64> {
    let file = std::fs::OpenOptions::new().read(true).open(disk).unwrap();
    let mut block = vec![0; BLOCK];
    let mut places = Vec::new();
    let mut at = 0;
    while let Ok(data) = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(at)) {
        file.read_exact_at(&mut block, data).unwrap();
        if block[1..] == contents[1..BLOCK] {
            places.push(data);
        }
        at = data + BLOCK as u64;
    }
    places
}

/// Flips a bit in each of them. Twice undoes it.
pub fn flip(disk: &Path, contents: &[u8]) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(disk).unwrap();
    for at in places_of(disk, contents) {
        let mut first = [0];
        file.read_exact_at(&mut first, at).unwrap();
        file.write_all_at(&[first[0] ^ 1], at).unwrap();
    }
}

/// Undoes a flip on the nodes that still have the block. One that got the object with a mark for the loss has freed it.
pub fn flip_back(cluster: &TestCluster, contents: &[u8]) {
    let mut disks: Vec<_> = cluster.fleet.nodes.iter().map(|node| &node.disk).collect();
    disks.retain(|disk| !find_places(disk, contents).is_empty());
    assert!(!disks.is_empty(), "no node has the block");

    for disk in disks {
        flip(disk, contents);
    }
}

/// Spoils the only copy of the block that these bytes begin with.
pub fn spoil(cluster: &TestCluster, contents: &[u8]) {
    let mut disks = cluster.fleet.nodes[0].disks();
    let holder = disks.find(|disk| !find_places(disk, contents).is_empty());

    flip(holder.expect("a disk with the block"), contents);
}

/// The entries of `status` that are about images, in the order of their kinds.
pub fn problems_of_images(cluster: &TestCluster) -> Value {
    let mut problems = cluster.data("status")["problem_list"].as_array().unwrap().clone();
    problems.retain(|problem| problem["subject"]["scope"] == "image");
    problems.sort_by_key(|problem| ProblemKind::ALL.iter().position(|kind| problem["kind"] == kind.name()));
    Value::Array(problems)
}

/// Waits until `status` lists just these kinds of problems of these images; returns the problems.
pub fn await_problems(cluster: &TestCluster, wanted: &[(&str, &str)]) -> Value {
    let mut all = Value::Null;
    becomes("the problems", &json!(wanted), || {
        all = problems_of_images(cluster);
        let problems = all.as_array().unwrap().iter();
        problems.map(|problem| json!([problem["kind"], problem["subject"]["name"]])).collect()
    });
    all
}

/// Spoils each block of a disk that is a leaf of a SQLite index, or of a table without row ids, and has this text.
pub fn spoil_page_of_names(disk: &Path, text: &str) {
    const INDEX_LEAF: u8 = 10;

    spoil_pages(disk, &[INDEX_LEAF], text);
}

/// Spoils each block of a disk that begins with `header` and has this text.
pub fn spoil_pages(disk: &Path, header: &[u8], text: &str) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(disk).unwrap();
    let mut block = vec![0; BLOCK];
    let mut spoiled = 0;
    let mut at = 0;
    while let Ok(data) = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(at)) {
        file.read_exact_at(&mut block, data).unwrap();
        if block.starts_with(header) && block.windows(text.len()).any(|window| window == text.as_bytes()) {
            file.write_all_at(&[!block[0]], data).unwrap();
            spoiled += 1;
        }
        at = data + BLOCK as u64;
    }
    assert!(spoiled > 0, "no page on {} has {text}", disk.display());
}
