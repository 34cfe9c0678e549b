//! The data stays, whatever happens to the processes and the directory.

use super::rig::{LAST_LINE, Running, User};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use std::io::Read;
use testbed_system::{LIMIT, wait_until};

#[test]
fn what_was_stored_with_the_printed_lines_survives_kill_9() {
    let user = User::new();
    let arguments = r#""Anna's data, new" $FLAGS"#;
    let without_link = |running: &Running| running.stdout().replace(&running.line("http://"), "");

    let first = user.start(arguments);
    assert!(first.stdout().contains("keeps one copy"));
    user.store(&first);
    let printed = without_link(&first);
    let env = user.ok("cat Anna*/env");
    first.kill();

    let second = user.start(arguments);
    assert_eq!(without_link(&second), printed);
    assert_eq!(user.ok("cat Anna*/env"), env);
    user.compare(&second);

    let lines = [". ", "drystone status", "rclone", "nfs-ls", "qemu-img"].map(|start| second.line(start));
    assert_eq!(user.ok(&lines.join("\n")).matches("sample").count(), 2);
    assert!(user.ok(&format!("curl -fsS {}", second.line("http://"))).contains("<html"));

    user.fails(". Anna*/env; drystone --key-file none image ls", "key");
    assert_eq!(user.ok("cd Anna*; find . run env start.json disk node/secret -maxdepth 0 -perm /077"), "");
    user.refused(arguments, "already running");
    second.interrupt();
}

#[test]
fn a_first_start_that_is_killed_at_each_stage_is_completed() {
    let user = User::new();
    for file in ["drystone.lock", "disk", "node/secret", "node.toml", "node/voters.json", "run/nbd.sock"] {
        let running = user.spawn_start("data $FLAGS");
        wait_until(file, || user.path("data").join(file).exists());
        running.kill();
    }
    user.start("data $FLAGS").kill();

    // This is the state after a kill just before the last step.
    user.ok(r#"sed -i 's/"provisioned": true/"provisioned": false/' data/start.json; rm data/env"#);
    let running = user.start("data $FLAGS");
    user.store(&running);
    assert_eq!(user.ok(". data/env; drystone s3 key ls").matches("admin").count(), 1);
}

#[test]
fn a_copy_under_a_long_path_is_independent_and_removals_last() {
    let user = User::new();
    let foreign = "DRYSTONE_CLUSTER=, DRYSTONE_KEY_FILE=missing";
    let original = user
        .spawn(&format!("ulimit -l 2048; ulimit -Sl 64; {foreign} exec \"$DRYSTONE\" start data $FLAGS"))
        .until(LAST_LINE);
    user.store(&original);
    original.interrupt();

    let long = "long".repeat(40);
    let original_times = user.ok(&format!("cp -a data {long}; stat -c %y data/disk data/node/meta"));
    let copy = user.start(&long);
    user.compare(&copy);
    user.ok(
        ". long*/env; drystone image rm disk1; drystone fs unexport files --all; drystone s3 key rm admin",
    );
    copy.interrupt();
    assert_eq!(user.ok("stat -c %y data/disk data/node/meta; mv long* R%D"), original_times);

    let moved = user.spawn_start("R%D --json").until("\n}\n");
    let report: Value = serde_json::from_str(&moved.stdout()).unwrap();
    let endpoint = format!("http://127.0.0.1:{}", user.ports[2]);
    assert_eq!(
        report["s3"],
        json!({"store": "objects", "endpoint": endpoint, "bucket": "bucket1", "access_key": null})
    );
    assert_eq!([report.get("image"), report.get("file_system")], [Some(&Value::Null); 2]);
    assert_eq!(report["env_file"], json!(user.path("R%D/env")));
    user.ok(r#". R%D/env; drystone image create new -p main -s 1M; qemu-img info "$(drystone attach show new --for nbd)""#);
}

#[test]
fn a_service_that_dies_is_restarted_but_not_for_ever() {
    let user = User::new();
    let mut running = user.start("data $FLAGS");
    user.store(&running);

    for name in ["node", "serve", "attach"] {
        kill_process(running.service(name).unwrap(), Signal::KILL).unwrap();
        running = running.until(&format!("the {name} service has ended"));
    }
    // The socket of a killed service takes connections until the kernel has closed its ring, but only a living one greets.
    wait_until("the services to listen", || {
        let nbd = std::os::unix::net::UnixStream::connect(user.path("data/run/nbd.sock"));
        nbd.and_then(|mut nbd| nbd.read_exact(&mut [0])).is_ok()
            && std::net::TcpStream::connect_timeout(&([127, 0, 0, 1], user.ports[2]).into(), LIMIT).is_ok()
    });
    user.compare(&running);

    user.ok("chmod 0 data/run");
    kill_process(running.service("attach").unwrap(), Signal::KILL).unwrap();
    assert_eq!(running.wait().code(), Some(1));
    assert!(running.stderr().contains("ended again after 5 restarts"));
    user.ok("chmod 700 data/run");
}

#[test]
fn two_first_starts_at_once_choose_different_ports() {
    let users = [User::new(), User::new()];
    let [high, low] = users[0].ports[0].to_be_bytes();
    let starting = users.each_ref().map(|user| {
        user.spawn_start(&format!("data --address 127.61.{high}.{low} --api-port {}", user.ports[3]))
    });

    let [one, other] = starting.map(|running| running.until(LAST_LINE));
    assert_ne!(one.line("nfs-ls"), other.line("nfs-ls"));
    assert_ne!(one.line("aws"), other.line("aws"));
}

#[test]
fn a_copy_that_shares_a_disk_with_its_original_is_refused_until_it_has_its_own() {
    let user = User::new();
    let original = user.start("data $FLAGS");
    user.ok(". data/env; drystone disk add $PWD/more --create 1GiB --slices 1");
    user.store(&original);
    original.interrupt();

    let original_time = user.ok("cp -a data trial; stat -c %y more");
    let shared = format!("both use {}", user.path("more").display());
    user.refused("trial", &shared);

    // Another name of the same disk does not help.
    user.ok("ln -s ../more trial/more; sed -i 's|/more|/trial/more|' trial/node.toml");
    user.refused("trial", "both use");

    user.ok("rm trial/more; cp -a more trial/");
    let copy = user.start("trial");
    user.compare(&copy);
    copy.interrupt();
    assert_eq!(user.ok("stat -c %y more"), original_time);

    user.ok("mv data moved; ln -s moved data");
    user.compare(&user.start("moved"));
}

#[test]
fn another_user_of_the_machine_neither_reads_nor_adds_files() {
    let owner = User::new();
    let running = owner.start("data $FLAGS");
    owner.store(&running);

    let listing = running.line("nfs-ls ");
    let addition = listing.replace("nfs-ls ", "nfs-cp sample ").replace('?', "/planted?");
    User::new().ok(&format!("if {listing}; then exit 1; fi; if {addition}; then exit 1; fi"));
    owner.ok(&format!("{listing}; {addition}"));
    running.interrupt();
}
