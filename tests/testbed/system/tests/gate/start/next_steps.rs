//! Other commands know a cluster that `drystone start` runs, and their advice works for it.

use super::rig::User;
use std::net::TcpListener;

/// Checks the output of a command, whether or not it fails.
fn assert_advises(user: &User, command: &str, words: &str) {
    let output = user.ok(&format!(". data/env; drystone {command} 2>&1 || true"));
    assert!(output.contains(words), "{command}: {output}");
}

#[test]
fn hints_name_the_directory_and_its_services() {
    let user = User::new();
    let start = format!("drystone start {}", user.path("data").display());
    let running = user.start("data $FLAGS");

    assert!(running.line("qemu-system").contains("reconnect-delay"));
    assert_advises(&user, "doctor", &format!("serves at {}", user.path("data/run/nbd.sock").display()));
    assert_advises(&user, "explain pool main", "1 copy");
    assert_advises(&user, "s3 create objects --user anna", "drystone s3 key create USER --store=objects");
    assert_advises(&user, "fs create files", "drystone fs export");
    for command in ["cluster token", "fs create far --export 192.0.2.0/24"] {
        assert_advises(&user, command, &format!("{start} --address IP"));
    }

    assert_advises(&user, "fs create strict --export 127.0.0.1", "--any-port");
    user.ok(". data/env; drystone fs create near --export 127.0.0.1 --any-port");
    let list = running.line("nfs-ls").replace("/files", "/near");
    testbed_system::wait_until("the export", || user.ok(&format!("{list} || echo refused")).is_empty());

    running.interrupt();
    for command in ["status", "attach show disk1 --for nbd", "attach reconnect disk1"] {
        assert_advises(&user, command, &start);
    }
    assert!(user.ok(r#"("$DRYSTONE" start data | true) 2>&1 || true"#).contains("the cluster stops"));
}

#[test]
fn one_started_site_backs_up_another_after_the_commands_that_the_plan_names() {
    let [main, backup] = [(); 2].map(|()| User::new());
    let _main = main.start("data $FLAGS");
    let running = backup.start("data $FLAGS");
    main.ok(". data/env; drystone key create offsite --role backup --output offsite.key");
    std::fs::write(backup.path("offsite.key"), std::fs::read(main.path("offsite.key")).unwrap()).unwrap();

    let create = format!("backup create main --from 127.0.0.1:{} --from-key-file offsite.key", main.ports[0]);
    let said = backup.ok(&format!(". data/env; drystone {create} 2>&1"));
    let commands = Vec::from_iter(said.split('`').filter(|text| text.starts_with("drystone trash move")));
    assert_eq!(commands.len(), 3, "{said}");
    for command in commands {
        backup.ok(&format!(". data/env; {command} --yes"));
    }
    assert_advises(&backup, "backup run main", "backed up 3 images");

    running.interrupt();
    let _running = backup.start("data");
    backup.ok(". data/env; drystone backup promote main --force --yes; drystone s3 bucket ls | grep bucket1");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "stands for another program")]
fn the_ports_of_other_programs_are_skipped_or_named() {
    let user = User::new();
    let [high, low] = user.ports[0].to_be_bytes();
    let ip = format!("127.61.{high}.{low}");
    let _others = [9000, 7711].map(|port| TcpListener::bind((ip.as_str(), port)).unwrap());
    let running = user.start(&format!("data --address {ip} $FLAGS"));

    assert_advises(&user, "s3 create one --user anna", &format!("http://{ip}:9001"));
    assert_advises(&user, "s3 create two --port 9000", "port 9000 is in use by another program");
    assert_advises(&user, "s3 create two --port auto", &format!("http://{ip}:9002"));
    running.interrupt();

    user.ok(&format!(r#"sed -i '/^data *=/d; /^\[node\]/a data = "{ip}:7710"' data/node.toml"#));
    user.refused("data", "the key `data` in node.toml");
}

#[test]
fn a_missing_file_is_named_with_a_remedy_that_works() {
    let user = User::new();
    let running = user.start("data $FLAGS");
    user.store(&running);
    running.interrupt();

    for file in ["disk", "node/meta", "node/secret"] {
        user.ok(&format!("mv data/{file} aside"));
        user.refused("data", &format!("data/{file} is missing"));
        user.ok(&format!("mv aside data/{file}"));
    }

    // The copy must not fall back on the original's files.
    user.ok("cp -a data copy; rm -r copy/node");
    user.refused("copy", "copy/node.toml --new-secret");

    user.ok("rm -r data/node; . data/env; drystone meta rebuild --new-secret --yes");
    user.compare(&user.start("data"));
}

#[test]
fn a_start_moves_this_hosts_exports_names_exposed_secrets_and_keeps_logs_for_a_report() {
    let user = User::new();
    let running = user.start("data $FLAGS");
    assert!(!running.stderr().contains("can read the secret"));
    user.ok(". data/env; drystone fs create home --export 192.0.2.7,192.0.2.0/24 --any-port; drystone fs export files --to 192.0.2.7");
    rustix::process::kill_process(running.service("attach").unwrap(), rustix::process::Signal::KILL).unwrap();
    running.until("the attach service has ended").interrupt();

    // As if the last start had had that address.
    user.ok(r#"sed -i '/exported_to/s/127.0.0.1/192.0.2.7/' data/start.json"#);
    user.ok("echo long-enough > given; chmod o+x . data data/node; chmod o+r given data/node/secret");
    let running = user.start("data --access-key app --secret-file given --verbose");
    for file in ["o-r given`", "data/node/secret`"] {
        assert!(running.stderr().contains(file), "{file}");
    }
    assert!(!running.stderr().contains("data/env`"));

    let exports = |name: &str| {
        let info: serde_json::Value =
            user.ok(&format!(". data/env; drystone --json fs info {name}")).parse().unwrap();
        let short =
            |export: &serde_json::Value| format!("{} {}", export["to"].as_str().unwrap(), export["any_port"]);
        let mut all = Vec::from_iter(info["exports"].as_array().unwrap().iter().map(short));
        all.sort();
        all
    };
    assert_eq!(exports("home"), ["127.0.0.1/32 true", "192.0.2.0/24 true"]);
    assert_eq!(exports("files"), ["127.0.0.1/32 true"]);

    let _running = running.until("leading s3/objects");
    let report = user.ok(". data/env; drystone report - --timeout 2m");
    for words in ["the service has ended (signal: 9", "leading s3/objects", "== this node's metrics =="] {
        assert!(report.contains(words), "{words}: {report}");
    }
}
