//! What a person does with keys: closed clusters, joining them, closing an open one, changing the secret, restoring.

use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Stdio};
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::{said, use_short_leases, wait_until};
use wire::access::{Key, NodeSecrets};

const SECRET: &str = "var/secret";

/// A machine without a node, whose commands go to the first host.
struct Client(Host);

impl Client {
    fn new() -> Self {
        Self(Host::new(99))
    }

    fn line(key: &str, line: &str) -> String {
        format!("--cluster 127.0.0.1 --key-file {key} {line}")
    }

    fn is_let_in(&self, key: &str) -> bool {
        self.0.command(&Self::line(key, "image ls")).output().unwrap().status.success()
    }

    #[track_caller]
    fn comes_in(&self, key: &str) {
        wait_until(&format!("{key} to be let in"), || self.is_let_in(key));
    }

    #[track_caller]
    fn stays_out(&self, key: &str) {
        wait_until(&format!("{key} to be refused"), || !self.is_let_in(key));
        self.0.refuses(&Self::line(key, "image ls --json"), r#""kind":"denied""#);
    }

    /// A program that stays connected.
    fn stays(&self, key: &str) -> Running {
        let mut command = self.0.command(&Self::line(key, "meta watch /cluster"));
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        Running(child)
    }

    fn file(&self, name: &str) -> String {
        self.0.path(name).display().to_string()
    }
}

struct Running(Child);

impl Running {
    fn name(&self) -> String {
        format!("process {} on", self.0.id())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn closed() -> (Host, String) {
    let mut host = Host::new(1);
    let token = host.create("--disk a --closed");
    host.start();
    (host, token)
}

fn secrets(host: &Host) -> NodeSecrets {
    serde_json::from_str(&host.text(SECRET)).unwrap()
}

fn mode(host: &Host, file: &str) -> u32 {
    host.path(file).metadata().unwrap().permissions().mode() & 0o777
}

fn token(host: &Host, flags: &str) -> String {
    host.json(&format!("cluster token {flags}"))["token"].as_str().unwrap().to_owned()
}

fn names(host: &Host) -> Vec<Value> {
    host.json("key ls").as_array().unwrap().iter().map(|key| key["name"].clone()).collect()
}

/// Neither the host's log nor its listings show its secret, these keys and tokens, or what checks them.
fn assert_shows_none(host: &Host, given: &[&str]) {
    let listings = ["meta get /", "meta watch / --events 1", "key ls", "status"];
    let shown = listings.map(|line| host.ok(&format!("{line} -vv")) + &host.ok(&format!("{line} --json")));
    let shown = shown.concat() + &host.text("log");
    let given = given.iter().map(|text| text.trim().rsplit('-').next().unwrap().parse().unwrap());
    for secret in secrets(host).held.into_iter().chain(given) {
        let verifier = String::from(secret.verifier());
        for part in verifier.split('-').skip(1).chain([secret.reveal().as_str()]) {
            assert!(!shown.contains(part), "{secret:?} is shown");
        }
    }
}

#[test]
fn keys_are_made_changed_and_removed() {
    isolated(|| {
        let ((host, invitation), client) = (closed(), Client::new());
        assert_eq!((mode(&host, SECRET), &host.json("status")["access"]["clients"]), (0o600, &json!("keys")));
        assert_says(&host.ok(&host.setup("create --open")), "--open does not change that");
        client.stays_out("none");
        host.ok("pool create p --copies 1 --pgs 4");

        let (file, old) = (client.file("k"), client.file("old"));
        let made = host.ok(&format!("key create k --pool p --image vm* --output {file}"));
        assert!(!made.contains("dsk1-") && mode(&client.0, "k") == 0o600, "{made}");
        let printed = host.command("key create all --all-images").output().unwrap();
        assert_says(&testbed_system::said(&printed), "all images in all pools");
        let all = String::from_utf8(printed.stdout).unwrap();
        assert_eq!(all.parse::<Key>().unwrap().reveal() + "\n", all);
        let many = "--image a ".repeat(65);
        for (line, why) in [
            ("create k", "exists already"),
            ("create a/b", "not a name of a key"),
            (&format!("rm {all}"), "not the key itself"),
            ("create n --pool q", r#"there is "p""#),
            ("create n --also-read q/base", r#"no pool "q""#),
            ("create n --image p/vm", "not a pattern"),
            ("create n --role admin --pool p", "only the roles user and client"),
            ("create n --role monitor --read-only", "only the roles user and client"),
            (&format!("create n {many}"), "at most 64"),
            (&format!("create n --output {file}"), "it exists"),
            ("create n --all-images --output missing/n", "cannot write"),
            ("create n --output var", "it exists"),
            ("rotate k --output var/secret", "something else than a client's key"),
            (&format!("rotate all --output {file}"), "it holds key k"),
            ("rotate n", "`drystone key ls`"),
            ("replace-rights n --read-only", "no client key"),
            ("rm n", "no client key"),
        ] {
            host.refuses(&format!("key {line}"), why);
        }
        assert_eq!(names(&host), ["all", "k"]);
        assert_eq!(host.command("key replace-rights k").output().unwrap().status.code(), Some(2));
        client.comes_in("k");
        client.0.refuses(&Client::line("k", "key ls --json"), r#""kind":"denied""#);
        client.0.refuses(&Client::line("k", "key create n --json"), r#""kind":"denied""#);

        host.ok("image create vm1 --pool p --size 1M");
        let mut target = Host::new(9);
        target.create("--disk a --closed");
        target.start();
        target.ok("pool create p --copies 1 --pgs 4");
        target.ok(&format!("key create in --all-images --output {}", host.path("target").display()));
        host.refuses("image send vm1 --to 127.0.0.9", "--to-key-file");
        host.ok("image send vm1 --to 127.0.0.9 --to-key-file target");
        assert_says(&target.ok("image ls"), "vm1");
        drop(target);

        // One program follows the file, the other keeps the first secret.
        std::fs::copy(&file, &old).unwrap();
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).unwrap();
        let (mut follower, lagger) = (client.stays("k"), client.stays("old"));
        for _ in 0..5 {
            host.ok(&format!("key rotate k --output {file}"));
        }
        let listed = &host.json("key ls")[1];
        assert_eq!((listed["secrets"].as_array().unwrap().len(), mode(&client.0, "k")), (4, 0o640));
        assert!(client.is_let_in("old"), "a secret in use was dropped");
        host.refuses("key rotate k --finish", &lagger.name());
        drop(lagger);
        host.ok("key rotate k --finish");
        client.stays_out("old");
        wait_until("the last use", || host.json("key ls")[1]["last_use"]["at_ms"].is_u64());

        assert_says(&host.ok("key replace-rights k --pool p --read-only"), "reads all images in pool p");
        assert_says(&host.ok("meta get /keys/k"), r#""verifier":"hidden""#);
        assert_shows_none(&host, &[&invitation, &all, &client.0.text("k")]);
        assert_says(&host.ok("key rm k --dry-run"), &follower.name());
        host.ok("key rm k");
        client.stays_out("k");
        wait_until("the watch to fail", || follower.0.try_wait().unwrap().is_some_and(|end| !end.success()));
        assert_eq!(host.json("meta get /key-uses/k"), json!([]));

        // An administrator neither locks itself out by mistake, nor fails when it does so on purpose.
        host.ok(&format!("key create boss --role admin --output {}", client.file("boss")));
        client.comes_in("boss");
        client.0.ok(&Client::line("boss", "key rotate boss --output next"));
        client.0.refuses(&Client::line("boss", "key rotate boss --finish"), "still used by");
        client.0.ok(&Client::line("next", "key rotate boss --finish"));
        client.0.ok(&Client::line("next", "key rm boss"));

        host.ok("meta put /keys/all 7");
        assert_says(&host.ok("key ls"), "its record cannot be read");
        host.refuses("key rm all", "it is removed, but its exports and access keys cannot be listed");
        assert!(names(&host).is_empty());
    });
}

#[test]
fn a_token_brings_the_secret_and_a_node_that_was_left_out_gets_it_again() {
    use_short_leases();
    isolated(|| {
        let (first, invitation) = closed();
        let (mut second, third, stranger) = (Host::new(2), Host::new(3), Host::new(9));
        let once = token(&first, "--uses 1");
        // Cut off before its configuration was written: the token is used up, and the same host continues.
        for _ in 0..2 {
            let _ = std::fs::remove_file(second.path("node.toml"));
            assert_eq!(second.json(&second.join(&once, "--disk a"))["node"], 2);
        }
        assert_eq!((secrets(&second).held, mode(&second, SECRET)), (secrets(&first).held, 0o600));
        second.start();
        for (token, why) in [
            (&once, "used up"),
            (&stranger.create("--disk a --closed"), "token is of another cluster"),
            (&format!("{}{}", &once[..13], "0".repeat(64)), "does not know this token"),
            (&format!("ds1{}", &once[3..29]), "begins with ds2-"),
        ] {
            third.refuses(&third.join(token, "--disk a"), why);
        }
        third.ok(&third.join(&invitation, "--disk a --dry-run"));
        assert!(!third.path("var").exists());

        let before = secrets(&first).held;
        first.ok("cluster secure --new-secret");
        assert!(secrets(&first).held != before && secrets(&first).held == secrets(&second).held);
        assert_eq!(second.json(&second.join(&once, ""))["changed"], false);

        second.kill();
        first.wait_for_status("node 2 (h2) is down");
        first.refuses("cluster secure --new-secret --wait 1", "node 2: start it");
        assert_says(&first.ok("status"), "a change of the secret waits for node 2");
        // A node that only hangs finds this secret in its socket when it wakes.
        let handed_out = secrets(&first).held;
        assert_says(&first.ok("cluster secure --new-secret --without-missing"), "node 2 is left out");
        assert!(!handed_out.contains(&secrets(&first).held[0]));
        assert_says(&first.ok("status"), "node 2 is left out");
        assert_says(&first.ok("log --last 1"), "asked for a new secret");
        second.spawn();
        second.refuses(&second.setup("join 127.0.0.1"), "`drystone cluster token`");
        assert_says(&second.ok(&second.join(&invitation, "")), "has the cluster's secret again");
        wait_until("node 2 to be back", || first.json("status")["nodes"][1]["up"] == true);

        wait_until("its report", || {
            let kept = first.json("meta get /secrets-kept/");
            kept[0]["value"] == kept[1]["value"]
        });
        second.kill();
        std::fs::remove_file(second.path(SECRET)).unwrap();
        second.ok(&second.join(&invitation, ""));
        assert_eq!(secrets(&second).held, secrets(&first).held);
        assert_shows_none(&first, &[&invitation, &once]);
        first.wait_for_status("node 2 (h2) is down");
        assert!(!first.ok("status").contains("left out"));
        assert_says(&first.ok("node rm 2"), "`drystone cluster secure --new-secret`");
    });
}

#[test]
fn a_voter_that_boots_first_with_old_metadata_does_not_call_a_newer_key_removed() {
    use_short_leases();
    isolated(|| {
        let ((first, invitation), client) = (closed(), Client::new());
        let mut hosts = [first, Host::new(2), Host::new(3)];
        for host in &mut hosts[1..] {
            host.ok(&host.join(&invitation, "--disk a"));
            host.start();
        }
        wait_until("three voters", || hosts.iter().all(|host| host.voters() == [1, 2, 3]));

        hosts[0].kill();
        let create = format!("key create new --all-images --output {}", client.file("new"));
        wait_until("a new key", || {
            // An attempt that the election has cut off may have made it.
            let _ = hosts[1].command("key rm new --yes").output();
            let _ = std::fs::remove_file(client.file("new"));
            hosts[1].command(&create).output().unwrap().status.success()
        });
        hosts[1..].iter_mut().for_each(Host::kill);

        hosts[0].spawn();
        let mut command = client.0.command(&Client::line("new", "image ls --json"));
        let listing = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        hosts[0].wait_for_log("waiting for voters");
        hosts[1].spawn();

        let printed = said(&listing.wait_with_output().unwrap());
        assert!(!printed.contains("denied"), "{printed}");
        client.comes_in("new");
    });
}

#[test]
fn an_open_cluster_is_closed_while_it_serves() {
    use_short_leases();
    isolated(|| {
        let (([first, mut second], old_token), client) = (Host::cluster([64; 2]), Client::new());
        let status = first.json("status");
        assert_eq!((&status["health"], &status["access"]["clients"]), (&json!("ok"), &json!("open")));
        assert_says(&first.ok("status"), "`drystone cluster secure`");
        assert_says(&first.ok(&first.setup("create --closed")), "--closed does not change that");
        for line in ["key create k", "cluster secure --finish", "cluster secure --new-secret"] {
            first.refuses(line, "run `drystone cluster secure` first");
        }
        second.kill();
        first.refuses("cluster secure", "these do not answer: 2");
        // As earlier versions made it. The secret passes through it.
        std::fs::set_permissions(second.path("var/meta"), PermissionsExt::from_mode(0o644)).unwrap();
        second.start();
        assert_eq!([&first, &second].map(|host| mode(host, "var/meta")), [0o600; 2]);
        wait_until("both nodes", || {
            first.command("cluster secure --dry-run").output().unwrap().status.success()
        });
        assert!(!first.path(SECRET).exists());

        let keyless = client.stays("none");
        for _ in 0..2 {
            assert_says(&first.ok("cluster secure"), &keyless.name());
        }
        assert_eq!((secrets(&first).held.len(), secrets(&first).held), (1, secrets(&second).held));
        assert_says(&first.ok("status"), "`drystone cluster secure --finish`");
        for line in ["key create k --role admin", "cluster token", "cluster secure --encrypt on", "key ls"] {
            client.0.refuses(&Client::line("none", &format!("{line} --json")), r#""kind":"denied""#);
        }
        assert_says(&client.0.ok(&Client::line("none", "meta backup part")), "lacks the clients' keys");
        assert!(!first.ok("meta backup whole").contains("lacks"));
        let third = Host::new(3);
        third.refuses(&third.join(&old_token, ""), "begins with ds2-");
        first.refuses("cluster secure --finish", &keyless.name());
        assert_says(&first.ok("cluster secure --finish --force"), &keyless.name());
        client.stays_out("none");
        assert_eq!(first.json("meta get /join-tokens/"), json!([]));

        assert_eq!(second.json("cluster secure --encrypt on")["changed"], true);
        assert_eq!(second.json("cluster secure --encrypt on")["changed"], false);
        second.ok("cluster secure --allow-keyless");
        client.comes_in("none");
        assert_eq!(
            first.json("status")["access"],
            json!({"clients": "both", "encrypt": true, "secret_change": null})
        );
        drop(keyless);
        second.ok("cluster secure --finish");
        assert_shows_none(&second, &[]);
    });
}

#[test]
fn restored_metadata_keeps_the_cluster_closed_and_removed_keys_out() {
    use_short_leases();
    isolated(|| {
        let ((mut host, _), client) = (closed(), Client::new());
        host.ok("cluster secure --allow-keyless");
        host.ok(&format!("key create removed --all-images --output {}", client.file("removed")));
        host.ok("meta backup backup");
        assert!(
            mode(&host, "backup") == 0o600 && !host.text("backup").contains(&secrets(&host).held[0].reveal())
        );
        host.ok("key rm removed");
        host.ok("cluster secure --finish");
        host.ok(&format!("key create kept --all-images --output {}", client.file("kept")));
        wait_until("the disk to know the key", || {
            node::metadata_backup::read_disk(&host.path("a"))
                .unwrap()
                .is_some_and(|state| state.keys.contains_key("/keys/kept"))
        });

        for way in ["restore backup", "rebuild --new-secret"] {
            host.kill();
            if way.starts_with("rebuild") {
                std::fs::remove_dir_all(host.path("var")).unwrap();
                host.refuses("meta rebuild --config node.toml --yes", "Copy that file from any other node");
            }
            let said = host.ok(&format!("meta {way} --config node.toml --yes"));
            assert!(said.contains("1 key: kept") && said.contains("stays closed"), "{said}");
            host.start();
            client.comes_in("kept");
            client.stays_out("removed");
            client.stays_out("none");
            wait_until("the confirmation", || {
                host.command("meta confirm").output().unwrap().status.success()
            });
        }
        host.ok("cluster secure --new-secret");

        // A change was cut off, and the restored metadata does not know of it.
        host.kill();
        let mut amid = secrets(&host);
        amid.held.push(wire::access::Secret::new([7; 32]));
        std::fs::write(host.path(SECRET), serde_json::to_string(&amid).unwrap()).unwrap();
        assert_says(&host.ok("meta restore backup --config node.toml --yes"), "begins it again");
        host.start();
        wait_until("a new secret", || secrets(&host).held.iter().all(|held| !amid.held.contains(held)));

        // Only the old file is left, and the secret, which remembers that the cluster was closed.
        host.kill();
        host.blank("a", 512);
        let said = host.ok("meta restore backup --config node.toml --yes");
        assert!(said.contains("may hold again") && said.contains("stays closed"), "{said}");
    });
}
