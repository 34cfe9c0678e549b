//! The package's modules import only from those before them in the order that its documentation gives.

use std::fs;
use std::path::{Path, PathBuf};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src");

/// The folders in the table of `lib.rs`.
fn documented_order() -> Vec<String> {
    let text = fs::read_to_string(Path::new(SOURCES).join("lib.rs")).unwrap();
    let (_, table) = text.split_once("# Folders").unwrap();
    let rows = table.lines().filter_map(|line| line.strip_prefix("//! | `"));
    rows.map(|row| row.split('`').next().unwrap().to_owned()).collect()
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        entries(path).iter().flat_map(|entry| files_below(entry)).collect()
    } else {
        vec![path.to_owned()]
    }
}

#[test]
fn imports_run_one_way() {
    let order = documented_order();
    let rank = |name: &str| order.iter().position(|folder| folder == name);

    let mut wrong = Vec::new();
    for entry in entries(Path::new(SOURCES)).into_iter().filter(|entry| !entry.ends_with("lib.rs")) {
        let name = entry.file_name().unwrap().to_str().unwrap();
        // A file at the top has no rank, and so imports from no folder.
        let own = rank(name);
        assert_eq!(own.is_some(), entry.is_dir(), "the documentation lists each folder: {name}");

        // The tests of the list of problems follow each one into the metrics.
        for file in files_below(&entry).into_iter().filter(|file| !file.ends_with("health/tests/world.rs")) {
            let text = fs::read_to_string(&file).unwrap();
            for path in text.split("crate::").skip(1) {
                let module =
                    path.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap();
                if rank(module) > own {
                    wrong.push(format!("{} imports from {module}", file.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
