//! What scripts and monitoring may rely on, as `surface.txt` lists it: a test fails when a line stops being true.
//!
//! `make surface` adds what is new. A line is taken out only by hand, with an upgrade step in the manual.

use clap::CommandFactory;
use node::config::{ClusterSection, NodeSection};
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use testbed_system::nbd::{Attached, Raw};
use testbed_system::s3::rig::S3Rig;
use testbed_system::{TestCluster, said, wait_until};

type Lines = BTreeSet<String>;

fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../cli/tests/released/surface.txt")
}

/// The listed lines of these kinds, after adding what was found if that is asked for.
fn listed(kinds: &[&str], found: &Lines) -> Lines {
    let mut all: Lines = std::fs::read_to_string(path()).unwrap().lines().map(str::to_owned).collect();
    if std::env::var_os("DRYSTONE_WRITE_SURFACE").is_some() {
        all.extend(found.iter().cloned());
        std::fs::write(path(), all.iter().map(|line| format!("{line}\n")).collect::<String>()).unwrap();
    }
    all.retain(|line| kinds.contains(&line.split(' ').next().unwrap()));
    assert!(!all.is_empty(), "nothing is listed of {kinds:?}");
    all
}

fn assert_kept<'a>(gone: impl Iterator<Item = &'a String>) {
    let gone: Vec<&String> = gone.collect();
    assert!(gone.is_empty(), "programs may rely on these, and they are gone: {gone:#?}");
}

/// Under which of its names the flags and subcommands of a command are listed.
#[derive(Clone, Copy, PartialEq)]
enum Names {
    Main,
    /// A main name may have become an alias.
    All,
}

/// Commands with their aliases, flags, values and variables.
fn of_command(command: &clap::Command, name: &str, under: Names, lines: &mut Lines) {
    for arg in command.get_arguments() {
        let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        let mut words: Vec<String> = longs.map(|long| format!("--{long}")).collect();
        words.extend(arg.get_short().map(|short| format!("-{short}")));
        words.extend(
            command.get_positionals().position(|other| other == arg).map(|at| format!("${}", at + 1)),
        );
        words.extend(arg.get_env().map(|variable| variable.to_string_lossy().into_owned()));
        let takes = if arg.get_action().takes_values() { " VALUE" } else { "" };
        lines.extend(words.iter().map(|word| format!("flag {name} {word}{takes}")));
        let values = arg.get_possible_values().into_iter().filter(|_| !takes.is_empty());
        lines.extend(values.map(|value| format!("flag {name} {}={}", words[0], value.get_name())));
        lines.extend(arg.is_required_set().then(|| format!("required {name}: {}", words[0])));
    }
    for sub in command.get_subcommands() {
        let names = std::iter::once(sub.get_name()).chain(sub.get_all_aliases());
        for word in names {
            lines.insert(format!("command {name} {word}"));
            if under == Names::All || word == sub.get_name() {
                of_command(sub, &format!("{name} {word}"), under, lines);
            }
        }
    }
}

#[test]
fn commands_flags_configuration_and_c_functions_stay() {
    let mut found = Lines::new();
    of_command(&cli::cmd::Cli::command(), "drystone", Names::Main, &mut found);
    for (table, keys) in [("cluster", ClusterSection::KEYS), ("node", NodeSection::KEYS)] {
        found.extend(keys.iter().map(|key| format!("config {table}.{}", key.key)));
    }
    let header =
        std::fs::read_to_string(path().with_file_name("../../../client/native/include/drystone.h")).unwrap();
    let code: Vec<&str> = header.lines().filter(|line| !line.trim_start().starts_with(['/', '*'])).collect();
    found.extend(
        code.iter().filter(|line| line.starts_with("#define DRYSTONE_")).map(|line| format!("c {line}")),
    );
    let code = code.into_iter().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join(" ");
    let declarations =
        code.split([';', '{', '}']).map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "));
    found.extend(declarations.filter(|text| text.contains('(')).map(|text| format!("c {text}")));

    let listed = listed(&["command", "flag", "required", "config", "c"], &found);
    let mut working = found.clone();
    of_command(&cli::cmd::Cli::command(), "drystone", Names::All, &mut working);
    assert_kept(listed.difference(&working).filter(|line| !line.starts_with("required ")));
    let new: Vec<&String> = found.difference(&listed).collect();
    let is_needed_by_a_listed_command = |line: &&&String| {
        let command = line.strip_prefix("required ").and_then(|rest| rest.split_once(':'));
        command.is_some_and(|(command, _)| listed.contains(&format!("command {command}")))
    };
    assert_eq!(new.iter().find(is_needed_by_a_listed_command), None, "scripts do not give it");
    assert!(new.is_empty(), "run `make surface` to list these: {new:#?}");
}

/// The path of every value, with its type.
fn of_json(at: &str, value: &Value, lines: &mut Lines) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| of_json(&format!("{at}[]"), item, lines));
            "array"
        }
        Value::Object(fields) => {
            fields.iter().for_each(|(key, field)| of_json(&format!("{at}.{key}"), field, lines));
            "object"
        }
    };
    lines.insert(format!("{at} {kind}"));
}

/// Families with their types, and each label that their samples have.
fn of_metrics(program: &str, page: &str, lines: &mut Lines) {
    let mut family = "";
    for line in page.lines() {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            family = name_and_type.split(' ').next().unwrap();
            lines.insert(format!("metric {program} {name_and_type}"));
        } else if let Some((_, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let names = labels.split("\",").filter_map(|pair| Some(pair.split_once("=\"")?.0));
            lines.extend(names.map(|label| format!("metric {program} {family}{{{label}}}")));
        }
    }
}

/// Commands that are run in this order. The words before a `:` name the command in the list.
const SCENE: &str = "
    pool create: q --copies 1 --pgs 8
    pool set: q --deep-scrub 24
    pool create: coded --ec 2+1 --pgs 1
    pool set: coded --deep-scrub 24
    pool ls:
    pool info: p
    image create: m --pool q --size 1M
    image move: m --pool p
    image move --cancel: m
    image rm: m
    pool rm: coded
    pool rm: q --dry-run
    pool rm: q
    image create: a --pool p --size 8M --label k=v
    image set: a --iops 100000
    image resize: a --size 16M
    image label: a k=w
    image export: i DIR/raw
    image import: DIR/raw b --pool p
    snap create: i@s b@s
    snap protect: i@s
    snap unprotect: i@s
    snap rollback: b@s
    snap schedule: a --daily 2
    image export: b@s DIR/stream --stream
    image import: DIR/stream restored --pool p
    image import: --resume-point restored
    image clone: i@s c
    image clone: b@s d
    image copy: b@s e
    image flatten: e
    image rename: e f
    snap ls:
    image ls:
    image info: i --timeout 60s
    image info: i@s --timeout 60s
    image info: c --timeout 60s
    image du: c --timeout 60s
    image du:
    image children: i
    image flatten: c --dry-run
    image verify: DIR/stream
    image send: a --to HERE --as copy --keep 1
    image send --forget: a
    snap rename: i@s t --force
    explain image: c
    snap rm: b@s
    snap purge: restored
    image rm: d
    trash move: f --expires 7d
    trash ls:
    trash restore: f
    trash move: f
    trash rm: f
    trash purge:
    set: nearfull 80%
    set:
    unset: nearfull
    node ls:
    disk ls:
    disk info: DISK
    pg scrub: --pool p
    pg ls:
    explain pg:
    explain node: 1
    explain slow:
    explain full:
    meta put: /notes/a 1
    meta get: /notes/
    meta watch: /notes/ --events 1
    meta del: /notes/a
    meta backup: DIR/backup
    meta voters ls:
    cluster token:
    attach show: i --for qemu
    attach show: a --socket NBD_SOCKET
    attach socket add: a --socket NBD_SOCKET
    attach socket ls: --socket NBD_SOCKET
    attach socket rm: a --socket NBD_SOCKET
    map ls:
    status:
    status --links:
    node drain: 3 --primaries-only
    tasks:
    node undrain: 3
    disk prepare: DIR/disk --create 64M --slices 1 --cluster-id 5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e
    disk check: DIR/disk";

/// The same for a store that is served.
const STORE_SCENE: &str = "
    s3 set: main --quota 1G --max-objects 9 --domain s3.example
    s3 key create: anna
    s3 key ls:
    s3 bucket create: one --owner owner
    s3 bucket set: one --quota 1M --max-objects 5
    s3 allow: one --to anna
    s3 bucket info: one
    s3 bucket ls:
    s3 check:
    s3 info:
    s3 ls:
    s3 create: other --port none";

/// Commands that fail after it.
const FAILURES: [&str; 8] = [
    "image info none",
    "image info f",
    "image create i --pool p --size 1M",
    "image create x --pool none --size 1M",
    "image rm i",
    "image resize a --size 1M",
    "snap rm i@none",
    "trash restore none",
];

#[test]
fn json_exit_codes_metrics_and_routes_stay() {
    let (cluster, mut found) = (TestCluster::with_image(3, 8 << 20), Lines::new());
    let attached = Attached::start(&cluster);
    let mut user = Raw::connect(&attached.socket, "i");
    user.write(0, &[1; 4096]).unwrap();
    let (dir, disk) =
        (cluster.dir.path().to_str().unwrap(), cluster.fleet.nodes[0].disks[0].to_str().unwrap());
    let run = |line: &str| cluster.command(&line.split_whitespace().collect::<Vec<_>>()).output().unwrap();
    for (command, args) in SCENE.trim().lines().map(|line| line.trim().split_once(':').unwrap()) {
        // A pool's classes are known only once it is placed.
        if matches!(command, "status" | "pool set") {
            cluster.settle();
        }
        let output = run(&format!(
            "--json {command} {}",
            args.replace("DIR", dir)
                .replace("NBD_SOCKET", attached.socket.to_str().unwrap())
                .replace("DISK", disk)
                .replace("HERE", &cluster.fleet.cluster_flag())
        ));
        assert!(output.status.success(), "{command}{args}: {}", said(&output));
        for value in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
            of_json(&format!("json {command}: $"), &value.unwrap(), &mut found);
        }
    }
    for line in FAILURES {
        let output = run(&format!("--json {line}"));
        let error: Value = serde_json::from_str(said(&output).lines().last().unwrap()).unwrap();
        of_json("json failure: $", &error, &mut found);
        let (code, error) = (output.status.code().unwrap(), &error["error"]);
        found.insert(format!("exit {code} {line}: {} {}", error["kind"], error["subject"]));
    }
    for line in ["status", "--version", "no-such-command", "image create x"] {
        found.insert(format!("exit {} {line}", run(line).status.code().unwrap()));
    }
    for route in ["/metrics", "/links", "/images", "/healthz"] {
        let nodes = cluster.fleet.nodes.iter().map(|node| node.addresses.as_ref().unwrap().http);
        let of_nodes = nodes.map(|http| ("node", admin_cluster::scrape::page(http, route).ok()));
        let pages = UnixStream::connect(attached.socket.with_extension("sock.http")).unwrap();
        for (program, page) in
            of_nodes.chain([("attach", admin_cluster::scrape::page_from_stream(pages, "x", route).ok())])
        {
            let Some(page) = page else { continue };
            found.insert(format!("route {program} {route}"));
            match serde_json::from_str(&page) {
                Ok(value) => of_json(&format!("json {program} {route}: $"), &value, &mut found),
                Err(_) => of_metrics(program, &page, &mut found),
            }
        }
    }
    drop((user, attached));
    cluster.ok(&["fs", "create", "home", "--pool", "p"]);
    let (rig, mut page) = (S3Rig::on(cluster, 1, true), String::new());
    admin_cluster::scrape::page(rig.address(0), "/_health").unwrap();
    for (command, args) in STORE_SCENE.trim().lines().map(|line| line.trim().split_once(':').unwrap()) {
        of_json(&format!("json {command}: $"), &rig.cluster.data(&format!("{command}{args}")), &mut found);
    }
    wait_until("the figures of a leader", || {
        page = admin_cluster::scrape::scrape(rig.services[0].metrics).unwrap();
        ["fs_files", "s3_objects", "s3_requests_total"].iter().all(|name| page.contains(name))
    });
    of_metrics("serve", &page, &mut found);

    let listed = listed(&["json", "exit", "metric", "route"], &found);
    let has_a_null_there = |line: &String| {
        let (path, kind) = line.rsplit_once(' ').unwrap();
        let is_there = |other: &String| other.rsplit_once(' ').unwrap().0 == path;
        found.contains(&format!("{path} null")) || kind == "null" && found.iter().any(is_there)
    };
    assert_kept(listed.difference(&found).filter(|line| !has_a_null_there(line)));
}
