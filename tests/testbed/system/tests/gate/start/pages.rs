//! The commands of the README and of the first pages of the manual work as they are typed.

use super::rig::{LAST_LINE, User};
use serde_json::Value;
use testbed_system::pages::{blocks, read};

#[test]
fn the_readme_works_after_make_run() {
    let user = User::new();
    let readme = read("README.md");
    let blocks = blocks(&readme, "sh");
    std::fs::write(user.path("Makefile"), read("Makefile")).unwrap();

    let make_run = blocks[0].lines().next().unwrap();
    let _running =
        user.spawn(&format!("PROGRAMS='{}' exec {make_run}", user.programs.display())).until(LAST_LINE);
    let output = user.ok(blocks[1]);
    assert!(output.contains("#login="), "{output}");

    // Which way `attach show` recommends depends on this host's QEMU.
    let sockets = ["drystone-data/run/vhost-user/vm1.sock", "drystone-data/run/nbd.sock"];
    assert!(sockets.iter().any(|socket| output.contains(socket)), "{output}");
}

/// The words of a text that are the same on each machine.
fn stable_words(text: &str) -> Vec<&str> {
    text.split_whitespace().filter(|word| !word.contains(|c: char| c.is_ascii_digit() || c == '/')).collect()
}

#[test]
fn the_quick_start_shows_what_its_commands_print() {
    let user = User::new();
    let page = read("docs/start/quick-start.md").replace("2049", &user.ports[1].to_string());
    let sessions = blocks(&page, "console").concat();
    let (commands, shown): (Vec<_>, Vec<_>) = sessions.lines().partition(|line| line.starts_with("$ "));
    assert!(commands.len() > 10);

    let running = user.start(&format!("{} $FLAGS", commands[0].strip_prefix("$ drystone start").unwrap()));
    let script = Vec::from_iter(commands[1..].iter().map(|line| &line[2..])).join("\n");
    let output = running.stdout() + &user.ok(&format!("exec 2>&1\n{script}"));

    let mut printed = output.split_whitespace();
    for word in stable_words(&shown.join("\n")) {
        assert!(printed.any(|other| other == word), "the page shows {word:?}:\n{output}");
    }
}

#[test]
fn the_cluster_grows_to_three_hosts_and_survives_the_loss_of_the_first() {
    let user = User::new();
    let born = user.start("~/drystone-data --size 1GiB $FLAGS");
    user.store(&born);
    born.interrupt();

    let page = read("docs/start/three-hosts.md").replace("10.0.0.", "127.0.61.");
    let [restart, invite, join, replicate, serve] = blocks(&page, "sh")[..] else {
        panic!("the steps have changed")
    };
    let restart = restart.strip_prefix("drystone start").unwrap();
    let first = user.start(restart);
    let invitation = user.ok(invite);
    let token = invitation.split_whitespace().find(|word| word.starts_with("ds2-")).unwrap();

    // Each further host is another user with another address. The test stands in for systemd.
    let hosts = [2, 3].map(|number| {
        let host = User::new();
        let join = join.lines().last().unwrap().replace("TOKEN", token).replace("/dev/disk/by-id/nvme-SERIAL", "disk");
        let join = join.replace("7700", &user.ports[0].to_string()).replace("drystone", "\"$DRYSTONE\"");
        host.ok(&format!(
            "truncate -s 1G disk; {join} --host host{number} --address 127.0.61.{number} --control-port {} \
             --data-port 0 --http-port 0 --config node.toml --data-dir node --no-start --set 'cores = 1' --set 'cpus = []'",
            host.ports[0]
        ));
        (host.spawn("exec \"$DRYSTONE\" node --config node.toml").until("ready {"), host)
    });
    let copies = || {
        user.ok(". drystone-data/env; drystone --json pool info main").parse::<serde_json::Value>().unwrap()["copies"].take()
    };
    testbed_system::wait_until("three copies", || copies() == 3);
    user.ok(&format!(". drystone-data/env\n{replicate}"));

    let second = &hosts[0].1;
    let drystone = "DRYSTONE_CONFIG=node.toml exec \"$DRYSTONE\"";
    testbed_system::wait_until("three voters", || {
        node::config::ConfigFile::read(&second.path("node.toml")).unwrap().cluster.voters.unwrap().len() == 3
    });
    assert!(serve.contains("drystone-serve"));
    let _service = second
        .spawn(&format!("{drystone} serve --nfs none --portmap none --api none --s3 127.0.61.2"))
        .until("serving");
    first.kill();

    second.ok(&format!("({drystone} image export disk1 exported); cmp -n 1M exported sample"));
    let store: Value =
        serde_json::from_str(&second.ok(&format!("{drystone} s3 info objects --json"))).unwrap();
    user.ok(&format!(
        ". drystone-data/env; RCLONE_CONFIG_DRYSTONE_ENDPOINT=http://127.0.61.2:{} rclone cat drystone:bucket1/sample | cmp - sample",
        store["port"]
    ));

    user.refused("~/drystone-data --address 127.0.0.1", "other hosts cannot reach");
    let first = user.start("~/drystone-data");
    assert!(!first.stdout().contains("one copy"));
    user.compare(&first);
}
