//! The version tells builds apart: a new format, flag or feature comes with a higher one.
//!
//! `cli/tests/released/formats/` lists what each release knows. A list is written when its release begins, and never gains a line.

use placement::{Feature, Release};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use testbed_system::TestCluster;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Folders that do not ship, or whose constants are those of other people's protocols.
const FOREIGN: &[&str] = &[
    "services/attach/devices",
    "services/attach/nbd",
    "bench",
    "deploy",
    "volumes/files/nfs",
    "reactor/src/backend",
    "support",
    "target",
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap()
}

fn list_of(Release(major, minor): Release) -> PathBuf {
    root().join(format!("cli/tests/released/formats/{major}.{minor}.0.txt"))
}

fn listed(release: Release) -> BTreeSet<String> {
    fs::read_to_string(list_of(release)).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// The name and value of a constant that numbers a format or a bit.
fn numbered_constant(line: &str) -> Option<String> {
    let (name, rest) = line.split_once("const ")?.1.split_once(':')?;
    let value = rest.split_once(" = ")?.1.split_once(';')?.0;

    let is_bit = name.starts_with("FLAG_") || name.starts_with("FEATURE_");
    let is_format = (name.ends_with("VERSION") || name.ends_with("FORMAT")) && value.parse::<u32>().is_ok();
    (is_bit || is_format).then(|| format!("{name} {value}"))
}

/// The source is searched, so that a constant counts without anybody having to register it.
fn collect_constants(dir: &Path, found: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = path.strip_prefix(root()).unwrap().to_string_lossy();
        if name.starts_with('.') || FOREIGN.contains(&&*name) || path.file_stem().unwrap() == "tests" {
            continue;
        }

        if entry.file_type().unwrap().is_dir() {
            collect_constants(&path, found);
        } else if let Some((room, _)) = name.split_once("/src/").filter(|_| name.ends_with(".rs")) {
            let code = fs::read_to_string(&path).unwrap();
            found.extend(
                code.lines().filter_map(numbered_constant).map(|constant| format!("{room} {constant}")),
            );
        }
    }
}

fn line_of(feature: &Feature) -> String {
    let Release(major, minor) = feature.since;
    format!("feature {} {major}.{minor}", feature.name)
}

#[test]
fn a_new_format_or_feature_has_a_higher_version() {
    let mut known: BTreeSet<String> = Feature::ALL.iter().map(line_of).collect();
    known.insert(format!("volumes/files FORMAT {}", files::FORMAT));
    known.insert(format!("volumes/s3 FORMAT {}", s3::FORMAT));
    collect_constants(root(), &mut known);

    let release = Release::parse(VERSION).unwrap();
    let list = list_of(release);
    let text = Vec::from_iter(known.iter().cloned()).join("\n");
    assert!(list.exists(), "a new release begins with the file {}:\n{text}\n", list.display());

    let own = listed(release);
    let changed = Vec::from_iter(known.symmetric_difference(&own));
    assert!(changed.is_empty(), "other builds of {VERSION} differ in {changed:?}: raise the minor version");

    for feature in Feature::ALL {
        let first = feature.since;
        assert!(listed(first).contains(&line_of(feature)), "{first:?} did not have {feature:?}");
    }
}

#[test]
fn this_version_has_a_stored_cluster_that_it_wrote() {
    let release = Release::parse(VERSION).unwrap();
    let Some((_, build, _)) = super::STORED.iter().find(|(stored, ..)| *stored == release) else {
        panic!("{VERSION} has no stored cluster in `STORED`: docs/internals/features.md says what to add");
    };

    // Each node has registered with its version.
    let Release(major, minor) = release;
    let registered = format!(r#""version":"{major}.{minor}."#);
    let archive = root().join(format!("tests/testbed/system/tests/gate/released/{build}/crashed.tar.xz"));
    let search =
        Command::new("xzgrep").args(["--quiet", "--fixed-strings", &registered]).arg(archive).status();
    assert!(search.unwrap().success(), "{build} was not written by {VERSION}");
}

#[test]
fn all_that_ships_has_the_programs_version() {
    for (file, text) in [
        ("CHANGELOG.md", format!("# Changelog\n\n## {VERSION}")),
        ("README.md", format!("drystone_{VERSION}_")),
        ("deploy/ansible/inventory.example.ini", format!("drystone_{VERSION}_")),
        ("deploy/kubernetes/Cargo.lock", format!("\"drystone-kube\"\nversion = \"{VERSION}\"")),
        ("deploy/kubernetes/Cargo.toml", format!("\nversion = \"{VERSION}\"")),
        ("deploy/kubernetes/chart/Chart.yaml", format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")),
        ("docs/start/install.md", format!("drystone_{VERSION}_")),
    ] {
        assert!(fs::read_to_string(root().join(file)).unwrap().contains(&text), "{file} lacks {text:?}");
    }
}

#[test]
fn status_names_a_service_that_an_upgrade_has_left_behind() {
    let cluster = TestCluster::start(1);
    for (version, is_mixed) in [("0.7.0", true), (VERSION, false)] {
        cluster.run(&format!(r#"meta put /services/1 {{"host":"gateway","version":"{version}"}}"#));
        let status = cluster.run("status");
        assert_eq!(status.contains(&format!("{version} on the service of gateway")), is_mixed, "{status}");
    }
}
