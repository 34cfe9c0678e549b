//! Trees of snapshots and clones: short ways to make them, and a model of their contents and space.

use crate::{LIMIT, TestCluster, pattern, said, wait_until};
use drystone::OpenMode;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use support_os::deadline::Deadline;

pub const BLOCK: usize = 4096;
pub const MIB: usize = 1 << 20;
/// Blocks of a model's image: four objects.
const BLOCKS: usize = 128;

impl TestCluster {
    /// `ok`, of words between spaces.
    pub fn run(&self, line: &str) -> String {
        self.ok(&line.split(' ').collect::<Vec<_>>())
    }

    pub fn data(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("--json {line}"))).unwrap()
    }

    /// The names in a listing.
    pub fn names(&self, line: &str) -> Vec<String> {
        self.data(line).as_array().unwrap().iter().map(|one| one["name"].as_str().unwrap().into()).collect()
    }

    /// The command fails with this kind of error and these words.
    pub fn refuses(&self, line: &str, kind: &str, words: &str) {
        let said = self.fails(&line.split(' ').chain(["--json"]).collect::<Vec<_>>());
        let last: Value = serde_json::from_str(said.lines().last().unwrap()).unwrap();
        assert!(last["error"]["kind"] == kind && said.contains(words), "{line}: {said}");
    }

    pub fn write(&self, image: &str, at: usize, bytes: &[u8]) {
        self.client().open(image, OpenMode::ReadWrite).unwrap().write_at(at as u64, bytes).unwrap();
    }

    /// qemu-img finds these bytes in the export of an image or snapshot.
    pub fn assert_holds(&self, spec: &str, bytes: &[u8]) {
        let files = ["expected", "exported"].map(|name| self.dir.path().join(name));
        std::fs::write(&files[0], bytes).unwrap();
        self.ok(&["image", "export", spec, files[1].to_str().unwrap()]);
        assert_eq!(files[1].metadata().unwrap().len(), bytes.len() as u64, "{spec}");
        let output = Command::new("qemu-img")
            .args(["compare", "-f", "raw", "-F", "raw"])
            .args(&files)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{spec}: {}{}",
            String::from_utf8_lossy(&output.stdout),
            said(&output)
        );
        std::fs::remove_file(&files[1]).unwrap();
    }

    /// All metadata about images.
    pub fn records(&self) -> BTreeMap<String, String> {
        let mut admin = self.admin();
        let prefixes = ["/image", "/layers", "/snapshot", "/flattening", placement::key::HOLDS];
        prefixes
            .iter()
            .flat_map(|prefix| admin.range(prefix).unwrap())
            .map(|item| (item.key, item.value))
            .collect()
    }

    /// The first pool comes to store this many bytes, and a recount finds just those on each node. Stops the nodes.
    pub fn assert_stored(&mut self, bytes: usize) {
        becomes("the pool's bytes", &json!(bytes), || self.data("pool ls")[0]["used_bytes"].take());
        becomes("the tasks", &json!([]), || self.data("tasks"));
        self.fleet.stop_all().unwrap();
        for node in &self.fleet.nodes {
            let check = |disk: &std::path::PathBuf| self.data(&format!("disk check {}", disk.display()));
            let reports = Vec::from_iter(node.disks.iter().map(check));
            let sum = |field: &str| -> usize {
                let slices = reports.iter().flat_map(|report| report["slices"].as_array().unwrap());
                slices.map(|slice| slice[field].as_u64().unwrap() as usize).sum()
            };
            assert_eq!(sum("data_blocks") * BLOCK, bytes, "{reports:?}");
            assert!(bytes > 0 || sum("objects") == sum("tombstones"), "{reports:?}");
        }
    }
}

/// Waits for a value; a failure shows the last one.
pub fn becomes(what: &str, wanted: &Value, mut look: impl FnMut() -> Value) {
    let deadline = Deadline::after(LIMIT);
    while let Some(found) = Some(look()).filter(|found| found != wanted) {
        assert!(!deadline.passed(), "{what}: {found}, not {wanted}");
        std::thread::park_timeout(std::time::Duration::from_millis(50));
    }
}

/// An image or a snapshot.
#[derive(Clone)]
struct View {
    image: u64,
    /// For each block that has data: the image that wrote it, and its seed.
    blocks: Vec<Option<(u64, u64)>>,
    parent: Option<String>,
    removed: bool,
}

/// Random trees in pool `p`.
pub struct Forest {
    views: BTreeMap<String, View>,
    state: u64,
}

impl Forest {
    pub fn new(seed: u64) -> Self {
        Self { views: BTreeMap::new(), state: seed }
    }

    fn draw(&mut self, below: usize) -> usize {
        self.state = self.state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.state >> 33) as usize % below
    }

    fn pick(&mut self) -> Option<(String, View)> {
        let at = self.draw(self.visible().count().max(1));
        self.visible().nth(at).map(|(name, view)| (name.clone(), view.clone()))
    }

    fn visible(&self) -> impl Iterator<Item = (&String, &View)> {
        self.views.iter().filter(|(_, view)| !view.removed)
    }

    fn has_clones(&self, name: &str) -> bool {
        self.views.values().any(|view| view.parent.as_deref() == Some(name))
    }

    /// One random change. `step` is new each time.
    pub fn grow(&mut self, cluster: &TestCluster, step: u64) {
        let new = format!("v{step:03}");
        let Some((name, mut view)) = self.pick() else {
            cluster.run(&format!("image create {new} -p p -s {}", BLOCKS * BLOCK));
            return self.scribble(
                cluster,
                new,
                View { image: step, blocks: vec![None; BLOCKS], parent: None, removed: false },
            );
        };
        match (name.split_once('@'), self.draw(4)) {
            (None, _) => {
                cluster.run(&format!("snap create {name}@{new}"));
                self.views.insert(format!("{name}@{new}"), view.clone());
                self.scribble(cluster, name, view);
            }
            (Some(_), 0) => self.remove(cluster, &name),
            (Some((image, _)), 1) => {
                cluster.run(&format!("snap rollback {name}"));
                self.scribble(cluster, image.into(), view);
            }
            _ => {
                cluster.run(&format!("image clone {name} {new}"));
                (view.image, view.parent) = (step, Some(name));
                self.scribble(cluster, new, view);
            }
        }
    }

    fn scribble(&mut self, cluster: &TestCluster, name: String, mut view: View) {
        let image = cluster.client().open(&name, OpenMode::ReadWrite).unwrap();
        for writes in [true, true, false, true] {
            let first = self.draw(BLOCKS);
            let run = &mut view.blocks[first..BLOCKS.min(first + 1 + self.draw(40))];
            run.fill_with(|| writes.then(|| (view.image, self.draw(usize::MAX) as u64)));
            let (at, bytes) = ((first * BLOCK) as u64, bytes_of(run));
            if writes { image.write_at(at, &bytes) } else { image.discard(at, bytes.len() as u64) }.unwrap();
        }
        self.views.insert(name, view);
    }

    fn remove(&mut self, cluster: &TestCluster, name: &str) {
        let said = cluster.data(&format!("{} rm {name}", if name.contains('@') { "snap" } else { "image" }));
        self.views.iter_mut().for_each(|(other, view)| view.removed |= other.starts_with(name));
        while let Some((free, _)) =
            self.views.iter().find(|(name, view)| view.removed && !self.has_clones(name))
        {
            self.views.remove(&free.clone());
        }
        assert_eq!(
            said["hidden"].as_array().unwrap().len(),
            self.views.keys().filter(|other| other.starts_with(name)).count(),
            "{said}"
        );
    }

    /// Removes a random image or snapshot; whether there was one.
    pub fn fell(&mut self, cluster: &TestCluster) -> bool {
        let found = self.pick().map(|(name, _)| self.remove(cluster, &name));
        wait_until("the last records to go", || found.is_some() || cluster.records().is_empty());
        found.is_some()
    }

    pub fn stored_bytes(&self) -> usize {
        self.views.values().flat_map(|view| view.blocks.iter().flatten()).collect::<BTreeSet<_>>().len()
            * BLOCK
    }

    /// The space of every image, and the contents of every image and snapshot.
    pub fn check(&self, cluster: &TestCluster) {
        for (name, view) in self.visible() {
            if !name.contains('@') {
                becomes(name, &self.space(name, view), || {
                    let info = cluster.data(&format!("image info {name} --no-users"));
                    let frees = info["snapshots"].as_array().unwrap().iter().map(|one| &one["frees_bytes"]);
                    json!([info["space"], frees.collect::<Vec<_>>()])
                });
            }
            cluster.assert_holds(name, &bytes_of(&view.blocks));
        }
    }

    fn space(&self, name: &str, head: &View) -> Value {
        let family = self.views.iter().filter(|(_, view)| view.image == head.image);
        let mut readers: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
        for (name, view) in family.clone() {
            let own = view.blocks.iter().flatten().filter(|(writer, _)| *writer == head.image);
            own.for_each(|(_, seed)| readers.entry(*seed).or_default().push(name));
        }
        let only = |name: &str| readers.values().filter(|all| **all == [name]).count() * BLOCK;
        let snapshots = family.skip(1).map(|(name, _)| name.as_str());
        let space = json!({
            "provisioned_bytes": BLOCKS * BLOCK,
            "used_bytes": readers.len() * BLOCK,
            "head_bytes": only(name),
            "snapshot_bytes": snapshots.clone().map(only).sum::<usize>(),
            "shared_bytes": readers.values().filter(|all| all.len() > 1).count() * BLOCK,
            "freeing_bytes": 0,
            "inherited_bytes": head.blocks.iter().flatten().filter(|(writer, _)| *writer != head.image).count() * BLOCK,
        });
        json!([
            space,
            snapshots.map(|name| if self.has_clones(name) { 0 } else { only(name) }).collect::<Vec<_>>()
        ])
    }
}

fn bytes_of(blocks: &[Option<(u64, u64)>]) -> Vec<u8> {
    blocks
        .iter()
        .flat_map(|block| block.map_or_else(|| vec![0; BLOCK], |(_, seed)| pattern(seed, BLOCK)))
        .collect()
}

/// Grows random trees and removes them in random order; at intervals all is compared with the model and the disks.
pub fn grow_and_fell(nodes: u64, seed: u64, steps: u64, every: u64) {
    let (mut cluster, mut forest) = (TestCluster::with_image(nodes, MIB as u64), Forest::new(seed));
    cluster.run("image rm i");
    for step in 1.. {
        if step <= steps {
            forest.grow(&cluster, step);
        } else if !forest.fell(&cluster) {
            break;
        }
        if step % every == 0 {
            println!("seed {seed}, step {step}:\n{}", cluster.run("snap ls"));
            forest.check(&cluster);
            cluster.assert_stored(forest.stored_bytes());
            cluster.fleet.start_all().unwrap();
            cluster.settle();
        }
    }
    cluster.assert_stored(0);
}
