//! Habits from other storage tools work, and errors give advice that helps.

use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use testbed_system::hints::{commands_in, mistake_in, unlisted_in};
use testbed_system::{TestCluster, binary, failure, pattern, temp_dir, wait_until};

const MIB: usize = 1 << 20;
/// Words after the program's name that are not commands: a placeholder, "on HOST" in the audit trail, and labels in the handshake.
const NO_COMMANDS: [&str; 6] = ["X", "on", "id", "shared", "private", "session"];

/// Sources that speak to people, without tests.
fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.starts_with('.') || ["target", "test", "tests", "tests.rs", "bench"].contains(&name) {
            continue;
        }
        if path.is_dir() {
            sources(&path, found);
        } else if [".rs", ".md", ".py", ".pm", "alerts.yml"].iter().any(|end| name.ends_with(end)) {
            found.push(path);
        }
    }
}

#[test]
fn every_command_that_a_message_or_the_manual_names_is_taken_by_the_parser() {
    let (mut files, mut count, mut wrong) = (Vec::new(), 0, Vec::new());
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.."), &mut files);
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let shipped = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        let joined: String = shipped.split("\\\n").map(str::trim_start).collect();
        for words in commands_in(&joined).iter().filter(|words| !NO_COMMANDS.contains(&words[0].as_str())) {
            count += 1;
            wrong.extend(mistake_in(words).map(|mistake| format!("{}: {mistake}", file.display())));
            // `disk note` is hidden because only the program itself runs it.
            if file.extension().is_some_and(|extension| extension != "md") && words[..] != ["disk", "note"] {
                wrong.extend(unlisted_in(words).map(|word| format!("{}: {word}", file.display())));
            }
        }
    }
    assert!(count > 400 && wrong.is_empty(), "{count} commands: {wrong:#?}");
    for line in ["see `drystone image import --forced x`", "try: drystone snap forget a@b"] {
        assert!(mistake_in(&commands_in(line)[0]).is_some(), "{line}");
    }
}

fn by_name(list: Value, name: &str) -> Value {
    list.as_array()
        .unwrap()
        .iter()
        .find(|line| line["name"] == name)
        .unwrap_or_else(|| panic!("no {name} in {list}"))
        .clone()
}

#[test]
fn listings_show_all_space_with_the_trash_and_removed_parents_and_explain_names_who_holds_it() {
    let cluster = TestCluster::with_image(1, 4 * MIB as u64);
    (0..8).for_each(|nth| drop(cluster.run(&format!("image create empty{nth} --pool p --size 10GiB"))));
    for nth in 0..4 {
        cluster.write("i", 0, &pattern(nth, 4 * MIB));
        cluster.run(&format!("snap create i@{nth}"));
    }
    cluster.import("gold", &pattern(5, 3 * MIB));
    cluster.import("old", &pattern(6, 3 * MIB));
    for line in [
        "snap create gold@s",
        "image clone gold@s child",
        "snap create child@s",
        "image clone child@s grandchild",
    ] {
        cluster.run(line);
    }
    assert_eq!(cluster.names("image children gold"), ["child"]);
    assert_eq!(cluster.names("image children gold@s --descendants"), ["child", "grandchild"]);
    assert!(cluster.names("image children i@0").is_empty());
    cluster.write("child", 0, &pattern(7, MIB));
    cluster.run("image rm gold --force");
    cluster.run("trash move old --force");

    let used = |name: &str| {
        let line = by_name(cluster.data("image du"), name);
        json!([
            line["used_bytes"].as_u64().unwrap() / MIB as u64,
            line["standing"],
            line["kept_by"],
            line["was"]
        ])
    };
    assert_eq!(used("i"), json!([16, "live", [], null]));
    assert_eq!(used("child"), json!([1, "live", [], null]));
    assert_eq!(used("empty0"), json!([0, "live", [], null]));
    assert_eq!(used("gold"), json!([3, "removed", ["child"], null]));
    assert_eq!(used("trash/11"), json!([3, "trashed", [], "old"]));
    let (all, one) =
        (by_name(cluster.data("image du --pool p"), "i"), cluster.data("image du i --timeout 60s"));
    for part in ["used_bytes", "head_bytes", "snapshot_bytes", "shared_bytes"] {
        assert_eq!(all[part], one["space"][part], "{part}");
    }
    wait_until("a list with the space", || {
        let list = cluster.run("image ls");
        list.lines().any(|line| line.starts_with("child ") && line.ends_with("1MiB  gold@s (hidden)"))
    });

    cluster.run("set nearfull 1%");
    wait_until("advice", || cluster.run("explain full").contains("`drystone image info i`"));
    let said = cluster.run("explain full");
    for words in
        ["i: 16MiB, 12MiB of it in single snapshots", "gold: 3MiB", "kept by child", "`drystone trash ls`"]
    {
        assert!(said.contains(words) && !said.contains("empty"), "{words}: {said}");
    }
}

#[test]
fn what_is_in_the_trash_is_said_to_be_there_and_can_be_read_and_cloned() {
    let (cluster, bytes) = (TestCluster::with_image(1, MIB as u64), pattern(1, MIB));
    cluster.write("i", 0, &bytes);
    cluster.run("snap create i@s");
    cluster.run("trash move i --force");
    for line in [
        "image info i",
        "image export i -",
        "image export i@s -",
        "snap create i@t",
        "image clone p/i@s c",
        "explain image i",
    ] {
        cluster.refuses(line, "not_found", "in the trash");
        let said = cluster.fails(&line.split(' ').collect::<Vec<_>>());
        assert!(said.contains("`drystone trash restore trash/1`") && !said.contains("image rm"), "{said}");
    }
    cluster.refuses("snap create trash/1@t", "invalid", "in the trash");
    cluster.run("image clone trash/1@s c");
    ["trash/1", "trash/1@s", "c"].iter().for_each(|name| assert!(cluster.export(name) == bytes, "{name}"));
    cluster.run("trash rm i");
    assert!(cluster.export("c") == bytes);
    cluster.refuses("image info i", "not_found", "no image named");
}

#[test]
fn an_image_can_be_named_with_its_pool_and_never_with_another() {
    let (cluster, bytes) = (TestCluster::with_image(1, MIB as u64), pattern(1, MIB));
    cluster.run("pool create q --copies 1 --pgs 8");
    cluster.settle();
    std::fs::write(cluster.dir.path().join("raw"), &bytes).unwrap();
    let script = "image create p/a --size 1M; image import DIR/raw q/b; image resize q/b --size 2M; image set q/b --iops 100000; \
        image label q/b k=v; snap create q/b@s; snap diff q/b@s; image clone q/b@s p/c; image copy q/b@s p/d; image flatten p/c; \
        image rename p/d p/e; image export q/b@s DIR/full --stream; image import DIR/full p/f; snap rollback q/b@s; \
        snap schedule p/a --daily 1; snap ls q/b; image children q/b; explain image q/b; image rm p/e; trash move p/f; \
        trash restore p/f p/g";
    script
        .split("; ")
        .for_each(|line| drop(cluster.run(&line.replace("DIR", cluster.dir.path().to_str().unwrap()))));
    assert_eq!(cluster.names("image ls --pool p"), ["i", "a", "c", "g"]);
    assert!(cluster.export("p/g")[..MIB] == bytes && cluster.export("q/b@s")[..MIB] == bytes);
    assert_eq!(cluster.run("attach show q/b@s --for nbd"), cluster.run("attach show b@s --for nbd"));
    for line in [
        "image rm p/b",
        "image export p/b -",
        "snap rm p/b@s",
        "image rename b p/x",
        "attach show p/b --for nbd",
    ] {
        cluster.refuses(line, "invalid", "image b is in pool q");
    }
    cluster.refuses("image create p/x --pool q --size 1M", "invalid", "before a '/' stands the pool");
    assert_eq!(
        cluster.command(&["image", "create", "x", "--size", "1M"]).output().unwrap().status.code(),
        Some(2)
    );
}

#[test]
fn a_snapshot_is_renamed_and_leaves_its_schedule() {
    let (cluster, bytes) = (TestCluster::with_image(1, MIB as u64), pattern(1, MIB));
    cluster.write("i", 0, &bytes);
    for line in [
        "snap create i@a",
        "snap create i@other",
        "image clone i@a c",
        "snap rename i@a b",
        "snap rename i@b i@c",
    ] {
        cluster.run(line);
    }
    cluster.assert_holds("i@c", &bytes);
    wait_until("the export to be forgotten", || {
        cluster.data("image info i --no-space")["users"] == json!([])
    });
    assert_eq!(cluster.data("image info c --no-space")["parent"]["name"], "c");
    cluster.refuses("snap rm i@a", "not_found", "i@a");
    cluster.refuses("snap rename i@c other", "exists", "i@other");
    cluster.refuses("snap rename i@c c@x", "invalid", "a snapshot of i");
    for name in ["a/b", &"x".repeat(256), &"x".repeat(2000)] {
        cluster.refuses(&format!("snap rename i@c {name}"), "invalid", "1 to 255 bytes");
        cluster.refuses(&format!("snap create i@{name}"), "invalid", "1 to 255 bytes");
    }
    let reader = cluster.client().open("i@c", drystone::OpenMode::ReadOnly).unwrap();
    cluster.refuses("snap rename i@c d", "in_use", "--force");
    cluster.run("snap rename i@c d --force");
    reader.read_at(0, &mut [0; 4096]).unwrap();
    cluster.refuses("snap schedule c --at 02:00", "invalid", "add a period");
    cluster.run("snap schedule c --daily 1");
    wait_until("the schedule's snapshot", || !cluster.names("snap ls c").is_empty());
    let kept = cluster.data(&format!("snap rename c@{} kept", cluster.names("snap ls c")[0]));
    assert_eq!((&kept["name"], &kept["period_s"]), (&json!("kept"), &Value::Null));
}

#[test]
fn a_configuration_that_is_empty_or_was_pasted_from_a_page_is_said_to_be() {
    let dir = temp_dir();
    for (text, cause) in [
        ("", "is empty"),
        ("# nothing yet\n", "is empty"),
        ("[node]\nid =\u{a0}1\n", "a no-break space (U+00A0)"),
        ("[node]\nhost\u{a0}= \"a\"\n", "a no-break space"),
        ("[node]\nhost = \u{201c}a\u{201d}\n", "a typographic quotation mark"),
    ] {
        let (path, mut check) = (dir.path().join("node.toml"), Command::new(binary()));
        std::fs::write(&path, text).unwrap();
        check.args(["node", "--check", "--config"]).arg(&path);
        let said = failure(check);
        assert!(said.contains(cause), "{text:?}: {said}");
    }
}
