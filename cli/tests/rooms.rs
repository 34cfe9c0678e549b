//! Knowledge runs one way: between the files and folders of a crate, and between the top folders.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

type Graph = BTreeMap<String, BTreeSet<String>>;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

/// The code of a file or of all files in a folder, without comments and tests.
fn code(path: &Path) -> String {
    if path.is_dir() {
        return entries(path)
            .filter(|path| path.file_stem().unwrap() != "tests")
            .map(|path| code(&path))
            .collect();
    }
    let text = std::fs::read_to_string(path).unwrap();
    let shipped = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let shipped = shipped.split("#[cfg(test)]\npub(super) mod tests {").next().unwrap();
    shipped.lines().map(|line| line.split("//").next().unwrap().to_owned() + "\n").collect()
}

/// The first word of each path that begins with `crate::`. What a crate exports at its top comes from `error`.
fn imports(code: &str) -> BTreeSet<String> {
    let first = |path: &str| {
        let word = path.trim().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
        if word.starts_with(char::is_uppercase) { "error" } else { word }.to_owned()
    };
    let paths = code.split("crate::").skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(list) => list.split('}').next().unwrap().split(',').collect(),
        None => vec![rest],
    });
    paths.map(first).collect()
}

fn reachable(graph: &Graph, from: &str) -> BTreeSet<String> {
    let (mut found, mut open) = (BTreeSet::new(), vec![from]);
    while let Some(next) = open.pop() {
        open.extend(
            graph
                .get(next)
                .into_iter()
                .flatten()
                .filter(|to| found.insert(to.to_string()))
                .map(String::as_str),
        );
    }
    found
}

/// `meta/src/backup` gathers one subject from several layers. Each of these parts counts as the top module of its name.
const BACKUP_LAYERS: [&str; 5] = ["audit", "coverage", "problems", "txn", "view"];

/// The files and folders of a crate, each with the top module that it counts as.
fn modules(room: &str) -> Vec<(String, PathBuf)> {
    let name_of = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_owned();

    let mut modules = Vec::new();
    for path in entries(&root().join(room).join("src")) {
        if !path.ends_with("meta/src/backup") {
            modules.push((name_of(&path), path));
            continue;
        }
        for part in entries(&path) {
            let is_layer = BACKUP_LAYERS.contains(&name_of(&part).as_str());
            modules.push((name_of(if is_layer { &part } else { &path }), part));
        }
    }
    modules
}

/// The modules of a crate that reach themselves through their imports.
fn cyclic(room: &str) -> Graph {
    let mut graph = Graph::new();
    for (module, path) in modules(room) {
        let mut code = code(&path);
        for layer in BACKUP_LAYERS {
            code = code.replace(&format!("crate::backup::{layer}::"), &format!("crate::{layer}::"));
        }

        let others = imports(&code).into_iter().filter(|other| *other != module);
        graph.entry(module.clone()).or_default().extend(others);
    }
    graph.clone().into_iter().filter(|(module, _)| reachable(&graph, module).contains(module)).collect()
}

/// The folders of the crates that ship.
fn rooms() -> Vec<String> {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let list = manifest.split("default-members = [").nth(1).unwrap().split(']').next().unwrap();
    list.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn no_import_cycle_runs_through_the_folders_of_a_crate() {
    const ACYCLIC_IN_FILES: [&str; 11] = [
        "cli",
        "services/api",
        "admin/cluster",
        "admin/reports",
        "admin/operations",
        "admin/transfer",
        "services/node",
        "services/attach/service",
        "services/demo",
        "meta",
        "client",
    ];

    assert!(!imports(&code(&root().join("admin/cluster/src"))).is_empty(), "no import was found");
    let mut found = Vec::new();
    for room in rooms() {
        let mut cyclic = cyclic(&room);
        // Elsewhere the methods of one state machine are spread over files, which may know each other.
        if !ACYCLIC_IN_FILES.contains(&room.as_str()) {
            cyclic.retain(|module, _| root().join(&room).join("src").join(module).is_dir());
        }
        found.extend((!cyclic.is_empty()).then_some((room, cyclic)));
    }
    assert!(found.is_empty(), "these import each other: {found:#?}");
}

/// Who imports whom among the files of a folder. `super` is the file that declares them.
fn folder_graph(folder: &Path) -> Graph {
    let name_of = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_owned();
    let names: BTreeSet<String> = entries(folder).map(|path| name_of(&path)).collect();

    let parent = code(&folder.with_extension("rs"));
    let of_parent = names.iter().filter(|name| parent.contains(&format!(" {name}::")));
    let mut graph = Graph::from([("super".to_owned(), of_parent.cloned().collect())]);

    for path in entries(folder) {
        let code = code(&path).replace(&format!("crate::{}::", name_of(folder)), "super::");
        let within = imports(&code.replace("crate::", "").replace("super::", "crate::"));
        let files =
            within.into_iter().map(|name| if names.contains(&name) { name } else { "super".to_owned() });
        graph.insert(name_of(&path), files.collect());
    }
    graph
}

#[test]
fn no_import_cycle_runs_within_a_folder_of_the_client() {
    let src = root().join("client/src");
    assert!(folder_graph(&src.join("io"))["send"].contains("super"), "no import was found");
    assert!(folder_graph(&src.join("hold"))["super"].contains("claim"), "no import was found");

    for folder in entries(&src).filter(|path| path.is_dir()) {
        let graph = folder_graph(&folder);
        let cyclic = Vec::from_iter(graph.keys().filter(|file| reachable(&graph, file).contains(*file)));
        assert!(cyclic.is_empty(), "in {folder:?} these import each other: {cyclic:?}");
    }
}

#[test]
fn below_the_command_nothing_prints_prompts_or_catches_signals() {
    let of_terminals = |room: &str| {
        let code = code(&root().join(room).join("src"));
        let signs = ["print!(", "println!(", "stdin()", "stdout()", "indicatif", "signal_hook"];
        Vec::from_iter(signs.into_iter().filter(|sign| code.contains(sign)))
    };
    for room in rooms() {
        let found = of_terminals(&room);
        // The engine for fio has no caller that could print for it.
        assert_eq!(
            !found.is_empty(),
            ["cli", "cli/output", "bench/fio"].contains(&room.as_str()),
            "{room} has {found:?}"
        );
    }
}

/// Clippy's bans would hold for tests, too, which may read what they like.
#[test]
fn nothing_is_read_whole_without_a_limit() {
    const UNLIMITED: [&str; 5] = ["fs::read(", "fs::read;", "fs::read)", "read_to_string", "read_to_end(&"];

    let mut limited = 0;
    for room in rooms().iter().map(String::as_str).chain(["deploy/kubernetes"]) {
        let code = code(&root().join(room).join("src"));
        for statement in code.split_inclusive(';') {
            if UNLIMITED.iter().any(|call| statement.contains(call)) {
                assert!(statement.contains(".take("), "{room} does not use `whole_files` in {statement}");
                limited += 1;
            }
        }
    }
    assert!(limited > 0, "not even `bytes_of` was found");
}

/// A room may import from the groups before its own.
const LAYERS: &[&[&str]] = &[
    &["wire"],
    &["reactor", "placement"],
    &["support", "net-tcp", "net-rdma", "consensus", "meta"],
    &["engine", "client"],
    &["volumes/volume"],
    &["volumes/files", "volumes/s3"],
    &["admin"],
    &["services/attach", "services/node", "services/api", "services/demo"],
    &["services/serve", "services/standalone"],
    &["cli"],
    &["tests/sim"],
    &["tests/testbed"],
    &["bench"],
];

fn manifest(folder: &str) -> toml::Table {
    std::fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap().parse().unwrap()
}

/// For the folder of each crate, those of our crates that it imports outside of tests.
fn crate_graph() -> Graph {
    let workspace = &manifest(".")["workspace"];
    let folder_of =
        |name: &String| Some(workspace["dependencies"].get(name)?.get("path")?.as_str()?.to_owned());

    let mut graph = Graph::new();
    for member in workspace["members"].as_array().unwrap() {
        let folder = member.as_str().unwrap();
        let imported =
            manifest(folder)["dependencies"].as_table().unwrap().keys().filter_map(folder_of).collect();
        graph.insert(folder.to_owned(), imported);
    }
    graph
}

#[test]
fn no_import_between_rooms_runs_back_up() {
    let layered_rooms =
        || LAYERS.iter().enumerate().flat_map(|(layer, rooms)| rooms.iter().map(move |room| (layer, *room)));
    let place = |folder: &str| layered_rooms().find(|(_, room)| Path::new(folder).starts_with(room)).unwrap();

    for (folder, imported) in crate_graph() {
        let (layer, room) = place(&folder);
        for other in imported {
            let (other_layer, other_room) = place(&other);
            assert!(other_room == room || other_layer < layer, "{folder} imports {other}");
        }
    }
}

#[test]
fn a_private_crate_is_named_after_its_path() {
    /// These are public.
    const OTHERWISE_NAMED: [&str; 2] = ["client/native", "bench/fio"];
    /// These only group rooms, and are not part of a name.
    const GROUPS: [&str; 3] = ["volumes/", "services/", "tests/"];

    for folder in crate_graph().keys().filter(|folder| !OTHERWISE_NAMED.contains(&folder.as_str())) {
        let path = GROUPS.iter().find_map(|group| folder.strip_prefix(group)).unwrap_or(folder);
        assert_eq!(manifest(folder)["package"]["name"].as_str().unwrap(), path.replace('/', "-"));
    }
}

#[test]
fn administration_and_services_do_not_link_the_engine() {
    let graph = crate_graph();
    for folder in ["admin/volumes", "admin/transfer", "services/serve", "services/attach/service"] {
        let linked = reachable(&graph, folder);
        assert!(linked.contains("meta"));
        assert!(!linked.iter().any(|other| other.starts_with("engine")), "{folder} links {linked:?}");
    }
}

/// The attach service uses little but the connection, so its build does not wait for the rest of administration.
#[test]
fn the_attach_service_links_neither_operations_nor_transfers() {
    let linked = reachable(&crate_graph(), "services/attach/service");
    assert!(linked.contains("admin/cluster"));
    for folder in ["admin/operations", "admin/transfer"] {
        assert!(!linked.contains(folder), "it links {linked:?}");
    }
}
