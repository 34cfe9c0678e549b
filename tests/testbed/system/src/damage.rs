//! Blocks decay on a disk, and `status` says so.

use crate::TestCluster;
use crate::trees::{BLOCK, becomes};
use demo::fleet::FleetNode;
use meta::problems::ProblemKind;
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// Where a block lies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    pub disk: PathBuf,
    offset: u64,
}

impl Place {
    /// Overwrites the start of the block.
    pub fn overwrite(&self, bytes: &[u8]) {
        let file = File::options().write(true).open(&self.disk).unwrap();
        file.write_all_at(bytes, self.offset).unwrap();
    }

    fn first_byte(&self) -> u8 {
        let file = File::options().read(true).open(&self.disk).unwrap();
        let mut first = [0];
        file.read_exact_at(&mut first, self.offset).unwrap();
        first[0]
    }
}

/// The wanted blocks on all of these disks.
fn find_blocks(disks: &[PathBuf], is_wanted: impl Fn(&[u8]) -> bool) -> Vec<Place> {
    let mut block = vec![0; BLOCK];
    let mut places = Vec::new();

    for disk in disks {
        let file = File::options().read(true).open(disk).unwrap();
        let mut from = 0;
        while let Ok(offset) = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(from)) {
            file.read_exact_at(&mut block, offset).unwrap();
            if is_wanted(&block) {
                places.push(Place { disk: disk.clone(), offset });
            }
            from = offset + BLOCK as u64;
        }
    }
    places
}

/// The places at which a node has a block that is this but for its first byte. There must be one.
pub fn places_of(node: &FleetNode, contents: &[u8]) -> Vec<Place> {
    let places = find_places(node, contents);
    assert!(!places.is_empty(), "the block is not on node {}", node.id);
    places
}

pub(crate) fn find_places(node: &FleetNode, contents: &[u8]) -> Vec<Place> {
    find_blocks(&node.disks, |block| block[1..] == contents[1..BLOCK])
}

/// Flips a bit in each of them. Twice undoes it.
pub fn flip(node: &FleetNode, contents: &[u8]) {
    for place in places_of(node, contents) {
        place.overwrite(&[place.first_byte() ^ 1]);
    }
}

/// Undoes a flip on the nodes that still have the block. One that got the object with a mark for the loss has freed it.
pub fn flip_back(cluster: &TestCluster, contents: &[u8]) {
    let mut holders = Vec::from_iter(&cluster.fleet.nodes);
    holders.retain(|node| !find_places(node, contents).is_empty());
    assert!(!holders.is_empty(), "no node has the block");

    for node in holders {
        flip(node, contents);
    }
}

/// Spoils the block that these bytes begin with, in a cluster of one node.
pub fn spoil(cluster: &TestCluster, contents: &[u8]) {
    flip(&cluster.fleet.nodes[0], contents);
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

/// Spoils each block of a node that is a leaf of a SQLite index, or of a table without row ids, and has this text.
pub fn spoil_page_of_names(node: &FleetNode, text: &str) {
    const INDEX_LEAF: u8 = 10;

    spoil_pages(node, &[INDEX_LEAF], text);
}

/// Spoils each block of a node that begins with `header` and has this text.
pub fn spoil_pages(node: &FleetNode, header: &[u8], text: &str) {
    let has_text = |block: &[u8]| block.windows(text.len()).any(|window| window == text.as_bytes());
    let pages = find_blocks(&node.disks, |block| block.starts_with(header) && has_text(block));
    assert!(!pages.is_empty(), "no page on node {} has {text}", node.id);

    for page in pages {
        page.overwrite(&[!page.first_byte()]);
    }
}
