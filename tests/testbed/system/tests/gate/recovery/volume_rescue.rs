//! `disk rescue` of file systems and stores into a directory. These tests need root.

#![allow(clippy::disallowed_methods, reason = "these tests are about files")]

use rustix::fs::{CWD, FileType, Mode, XattrFlags};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use testbed_system::files::mounted::Mounted;
use testbed_system::files::rig::Rig;
use testbed_system::restoring::wait_for_catalogues_of;
use testbed_system::s3::http_client::{escape, start};
use testbed_system::{TestCluster, damage, pattern, said, temp_dir, use_short_leases};

const MIB: usize = 1 << 20;

pub struct Rescued {
    _parent: testbed_system::TestDir,
    pub tree: PathBuf,
    pub code: Option<i32>,
    pub outcome: Value,
    manifest: Vec<Value>,
}

impl Rescued {
    pub fn from(cluster: &TestCluster, nodes: &[usize], image: &str) -> Self {
        let parent = temp_dir();
        let tree = parent.path().join("tree");
        fs::create_dir(&tree).unwrap();

        let mut command = cluster.command(&["disk", "rescue", "--json", "--image", image, "--to"]);
        command.arg(&tree).args(nodes.iter().flat_map(|node| &cluster.fleet.nodes[*node].disks));
        let output = command.output().unwrap();
        let outcome: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)));
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1, "something is outside of the directory");
        assert_eq!(tree.metadata().unwrap().mode(), 0o40700);

        let manifest = fs::read_to_string(outcome["manifest"].as_str().unwrap()).unwrap();
        let manifest = manifest.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        Self { _parent: parent, tree, code: output.status.code(), outcome, manifest }
    }

    pub fn read(&self, path: impl AsRef<Path>) -> Vec<u8> {
        fs::read(self.tree.join(path)).unwrap()
    }

    /// The first line about a name in this state.
    pub fn line(&self, name: &str, state: &str) -> &Value {
        let found = self.manifest.iter().find(|line| line["name"] == name && line["state"] == state);
        found.unwrap_or_else(|| panic!("{name} is not {state}: {:#?}", self.manifest))
    }

    fn path(&self, name: &str, state: &str) -> PathBuf {
        self.tree.join(self.line(name, state)["path"].as_str().unwrap())
    }

    /// The file is set aside, and is right but for the ranges that the manifest names.
    pub fn assert_damaged(&self, name: &str, original: &[u8]) {
        let mut rest = original.to_vec();
        for range in self.line(name, "damaged")["lost"].as_array().unwrap() {
            rest[range["start"].as_u64().unwrap() as usize..range["end"].as_u64().unwrap() as usize].fill(0);
        }
        assert!(self.read(self.path(name, "damaged")) == rest && rest != original);
        assert!(self.code == Some(1) && !self.tree.join(name).exists());
    }
}

/// All that a rescue has to keep of the files in a directory.
fn describe(dir: &Path) -> BTreeMap<PathBuf, String> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let stat = entry.metadata().unwrap();
        let contents = stat.is_file().then(|| wire::block_crc(&fs::read(entry.path()).unwrap()));
        let links = stat.is_file().then(|| stat.nlink());
        let facts = (
            stat.mode(),
            stat.uid(),
            stat.gid(),
            stat.modified().unwrap(),
            links,
            contents,
            fs::read_link(entry.path()).ok(),
        );
        all.insert(entry.file_name().into(), format!("{facts:?}"));
    }
    all
}

fn xattr(path: PathBuf, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 64];
    rustix::fs::getxattr(path, name, &mut value).ok().map(|len| value[..len].to_vec())
}

fn make_ordinary_files(dir: &Path, outside: &Path) {
    fs::create_dir_all(dir.join("shared")).unwrap();
    fs::write(dir.join("large"), pattern(1, 2 * MIB + 7)).unwrap();
    fs::hard_link(dir.join("large"), dir.join("shared/link")).unwrap();
    fs::write(dir.join(OsStr::from_bytes(b"\xff\n%")), "odd").unwrap();
    symlink(outside, dir.join("out")).unwrap();
    rustix::fs::mknodat(CWD, dir.join("fifo"), FileType::Fifo, Mode::RWXU, 0).unwrap();

    // It has more extents than are read at once, and they share blocks with holes.
    let sparse = File::create(dir.join("sparse")).unwrap();
    for index in 0..260 {
        sparse.write_all_at(&pattern(index, 100), 1000 + index * 5000).unwrap();
    }
    sparse.set_len(8 * MIB as u64).unwrap();

    for name in ["large", "out", "shared"] {
        lchown(dir.join(name), Some(1234), Some(5678)).unwrap();
    }
    fs::set_permissions(dir.join("shared"), Permissions::from_mode(0o3550)).unwrap();
    for name in ["user.colour", "trusted.colour"] {
        rustix::fs::setxattr(dir.join("large"), name, b"red", XattrFlags::empty()).unwrap();
    }
}

#[test]
fn a_file_system_its_snapshot_and_its_clone_come_back_from_two_of_three_shards() {
    use_short_leases();
    let cluster = TestCluster::start(3);
    cluster.run("pool create p --ec 2+1 --pgs 2");
    cluster.settle();
    cluster.run("fs create home --pool p");
    cluster.run("image create disk --pool p --size 1MiB");
    let mut rig = Rig::on(cluster, None, 1);
    let mount = Mounted::new(&rig.cluster, "home", "mount", &[]);

    let outside = temp_dir();
    fs::write(outside.path().join("file"), "untouched").unwrap();
    let untouched = describe(outside.path());
    make_ordinary_files(&mount.at("plain"), &outside.path().join("file"));
    let plain = describe(&mount.at("plain"));

    fs::write(mount.at("program"), "old").unwrap();
    fs::set_permissions(mount.at("program"), Permissions::from_mode(0o6755)).unwrap();
    rustix::fs::mknodat(
        CWD,
        mount.at("null"),
        FileType::CharacterDevice,
        Mode::RWXU,
        rustix::fs::makedev(1, 3),
    )
    .unwrap();
    symlink(outside.path(), mount.at(".drystone-rescue")).unwrap();
    let deep = vec!["d".repeat(255); 12].join("/");
    fs::create_dir_all(mount.at(&deep)).unwrap();
    fs::write(mount.at(&deep).join("file"), "deep").unwrap();

    rig.cluster.run("snap create fs/home@then");
    rig.cluster.run("fs clone home@then copy");
    fs::write(mount.at("program"), "new").unwrap();
    fs::write(mount.at("zeroes"), vec![0; MIB]).unwrap();
    wait_for_catalogues_of(&rig.cluster, 0..3);
    drop(mount);
    rig.kill(0);
    (0..3).for_each(|node| rig.cluster.fleet.kill(node).unwrap());

    for (image, nodes, program) in
        [("fs/home", [0, 1], b"new"), ("fs/home@then", [1, 2], b"old"), ("fs/copy", [0, 2], b"old")]
    {
        let rescued = Rescued::from(&rig.cluster, &nodes, image);
        let at = |path: &str| rescued.tree.join(path);
        assert_eq!(rescued.code, Some(0), "{image}: {}", rescued.outcome);
        assert_eq!(describe(&at("plain")), plain);
        assert_eq!(describe(outside.path()), untouched);
        assert!(at("plain/sparse").metadata().unwrap().blocks() * 512 < 2 * MIB as u64);
        assert_eq!(xattr(at("plain/shared/link"), "user.colour").unwrap(), b"red");
        assert_eq!(xattr(at("plain/large"), "trusted.colour"), None);

        assert_eq!(rescued.read("program"), program);
        assert_eq!(at("program").metadata().unwrap().mode(), 0o100755);
        assert_eq!(rescued.line("program", "whole")["properties"]["mode"], "6755");
        assert_eq!(rescued.line("null", "skipped")["properties"]["type"], "character device 1:3");
        assert!(!at("null").exists() && rescued.path(".drystone-rescue", "renamed").is_symlink());
        assert_eq!(rescued.read(rescued.path(&deep, "renamed").join("file")), b"deep");
    }

    // A refusal leaves the directory as it was.
    let empty = temp_dir();
    let disks = rig.cluster.disk_paths(0);
    for (image, to) in [("fs/home", outside.path()), ("disk", empty.path()), ("fs/none", empty.path())] {
        let before = describe(to);
        let line = format!("disk rescue {disks} --image {image} --to {}", to.display());
        rig.cluster.fails(&Vec::from_iter(line.split(' ')));
        assert_eq!(describe(to), before);
    }
}

#[test]
fn objects_stay_in_the_directory_whatever_their_keys_and_lost_data_is_named() {
    use_short_leases();
    let (mut rig, s3) = start(1);
    let outside = temp_dir();
    let absolute = format!("{}/absolute", outside.path().display());
    let long = "x".repeat(1024);
    let deep = "d/".repeat(500) + "file";
    let ordinary = ["a/b", "a/c/d", "a.txt", "a0", "ü ?", &deep];
    let in_renamed_directories = ["../../up", "./here", "a//b", &absolute];
    let renamed = ["a", "..", "full/", &long];
    for key in [&ordinary[..], &in_renamed_directories, &renamed].concat() {
        s3.put(&format!("/box/{}", escape(key, "/"))).body(key).ok();
    }
    s3.put("/box/folder/").ok();

    let large = pattern(1, 5 * MIB + 9000);
    let upload = s3.begin_upload("/box/large", &[("content-type", "video/mp4")]);
    let (first, second) = large.split_at(5 * MIB + 1);
    s3.post(&upload).body(s3.put_parts(&upload, &[first, second])).ok();
    s3.put_parts(&s3.begin_upload("/box/incomplete", &[]), &[b"part"]);

    s3.put("/box?versioning")
        .body("<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        .ok();
    let old = s3.put("/box/letter").body("old").ok();
    s3.put("/box/letter").body("new").ok();
    s3.put("/box/deleted").body("deleted").ok();
    s3.delete("/box/deleted").ok();

    let number = rig.cluster.admin().image("s3/main").unwrap().id.to_string();
    wait_for_catalogues_of(&rig.cluster, 0..1);
    rig.kill(0);
    rig.cluster.fleet.stop_all().unwrap();

    let rescued = Rescued::from(&rig.cluster, &[0], "s3/main");
    assert_eq!(rescued.code, Some(0), "{}", rescued.outcome);
    assert_eq!(rescued.outcome["whole"], 18);
    assert!(describe(outside.path()).is_empty());
    for key in ordinary {
        assert_eq!(rescued.read(format!("box/{key}")), key.as_bytes());
    }
    for (keys, state) in [(in_renamed_directories, "whole"), (renamed, "renamed")] {
        for key in keys {
            assert_eq!(rescued.read(rescued.path(&format!("box/{key}"), state)), key.as_bytes());
        }
    }

    assert!(rescued.read("box/large") == large);
    assert_eq!(rescued.line("box/large", "whole")["properties"]["content-type"], "video/mp4");
    assert_eq!(rescued.read("box/letter"), b"new");
    assert_eq!(rescued.read(rescued.path("box/letter", "noncurrent")), b"old");
    assert_eq!(
        rescued.line("box/letter", "noncurrent")["properties"]["version"],
        old.header("x-amz-version-id")
    );
    assert_eq!(rescued.read(rescued.path("box/deleted", "noncurrent")), b"deleted");
    assert!(rescued.tree.join("box/folder").is_dir() && !rescued.tree.join("box/deleted").exists());

    // A block of the second part decays, and so do the catalogues.
    damage::spoil(&rig.cluster, &second[4096..]);
    testbed_system::restoring::lose_catalogues(&rig.cluster.fleet.nodes[0]);

    let rescued = Rescued::from(&rig.cluster, &[0], &number);
    rescued.assert_damaged("box/large", &large);
    assert_eq!(
        rescued.line("box/large", "damaged")["lost"],
        json!([{ "start": first.len() + 4096, "end": first.len() + 8192 }])
    );
    assert_eq!(rescued.outcome["damaged_names"], json!(["box/large"]));
}
