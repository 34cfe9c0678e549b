//! `drystone cluster`, without systemd: `make install-test` has that.

use std::os::unix::fs::FileExt;
use testbed_system::hosts::{Host, assert_says, isolated, run};
use testbed_system::{pattern, use_short_leases, wait_until};

#[test]
fn one_token_makes_one_three_and_five_voters_and_every_file_names_them() {
    use_short_leases();
    isolated(|| {
        let mut hosts = vec![Host::new(1)];
        let token = hosts[0].create("--disk a --voters 5");
        hosts[0].start();
        assert_says(&hosts[0].ok("status --wait-clean 30"), "health ok");
        for (number, disks, voters) in [(2, "--disk a b", 1), (3, "", 3), (4, "", 3), (5, "", 5)] {
            let mut host = Host::new(number);
            assert_eq!(host.json(&host.join(&token, disks))["node"], number);
            host.start();
            hosts.push(host);
            wait_until("the voters in all files", || {
                hosts.iter().all(|host| host.voters().into_iter().eq(1..=voters))
            });
            assert_eq!(hosts[1].ok("status").contains("only node 1 (h1) keeps the metadata"), voters == 1);
        }
        hosts[4].ok("pool create p --copies 2 --min-copies 1 --pgs 8");
        hosts[4].ok("status --wait-clean 60");
        hosts.iter_mut().for_each(Host::kill);
        hosts[1..4].iter_mut().for_each(Host::spawn);
        hosts[1].wait_for_log("ready {");
        wait_until("service without the founder", || hosts[1].json("status")["pgs"]["active"] == 8);
    });
}

#[test]
fn a_join_waits_until_the_founder_has_named_the_cluster() {
    use wire::control::Write;
    isolated(|| {
        let (([_founder], token), second) = (Host::cluster([512]), Host::new(2));
        let mut store = admin_cluster::cluster::Cluster::at(&["127.0.0.1:7700".parse().unwrap()]).unwrap();
        let item = store.range(placement::key::CLUSTER).unwrap().remove(0);
        store.txn(Vec::new(), vec![Write::Delete { key: item.key.clone() }]).unwrap();
        let log = std::fs::File::create_new(second.path("log")).unwrap();
        let mut join = second.command(&second.join(&token, "--disk a")).stderr(log).spawn().unwrap();
        wait_until("the join to wait or end", || {
            second.text("log").contains("waiting") || join.try_wait().unwrap().is_some()
        });
        store.txn(Vec::new(), vec![Write::Put { key: item.key, value: item.value, lease: None }]).unwrap();
        assert!(join.wait().unwrap().success());
    });
}

#[test]
fn a_join_without_a_token_tells_programs_that_the_host_is_blank() {
    isolated(|| {
        let host = Host::new(2);
        let error_of = |line: &str| {
            let stderr = String::from_utf8(host.command(&host.setup(line)).output().unwrap().stderr).unwrap();
            serde_json::from_str::<serde_json::Value>(stderr.lines().last().unwrap()).unwrap()["error"].take()
        };

        let blank = error_of("join 127.0.0.1 --disk a --json");
        assert!(blank["kind"] == "invalid" && blank["code"] == "blank_host", "{blank}");

        let other = error_of("create --disk absent --json");
        assert_eq!(other.get("code"), Some(&serde_json::Value::Null));
    });
}

#[test]
fn a_refused_join_names_the_cause_and_leaves_nothing() {
    isolated(|| {
        let ([first], token) = Host::cluster([512]);
        let made =
            |flags: &str| first.json(&format!("cluster token {flags}"))["token"].as_str().unwrap().to_owned();
        let short = made("--expires 1s");
        let once = made("--uses 1");
        let stranger = Host::new(9);
        let (second, mut third) = (Host::new(2), Host::new(3));
        let foreign = stranger.create("--disk a");
        stranger.refuses(&stranger.join(&token, "--disk a --overwrite"), "node 1 of another cluster");
        stranger.refuses(&stranger.setup("join 127.0.0.1"), "node 1 of another cluster");
        // Cut off before its file was written: the same host gets the same number, and needs no second token.
        for _ in 0..2 {
            assert_eq!(second.json(&second.join(&once, "--disk a"))["node"], 2);
            std::fs::remove_file(second.path("node.toml")).unwrap();
        }
        wait_until("the token to expire", || {
            !third.command(&third.join(&short, "--dry-run")).output().unwrap().status.success()
        });

        let disk = std::fs::OpenOptions::new().write(true).open(third.path("b")).unwrap();
        disk.write_all_at(b"\x53\xef", 1080).unwrap();
        third.blank("tiny", 4);
        std::os::unix::fs::symlink("a", third.path("link")).unwrap();
        for (token, flags, why) in [
            (&foreign, "--disk a", "token is of another cluster"),
            (&once, "--disk a", "used up"),
            (&short, "--disk a", "expired"),
            (&format!("{}0123456789abcdef", &token[..13]), "--disk a", "does not know this token"),
            (&token, "--disk a b", "ext4"),
            (&token, "--disk a tiny", "tiny"),
            (&token, "--disk a absent", "does not exist"),
            (&token, "--disk a link", "one disk twice"),
            (&token, "--disk a --id 1", "has this number"),
            (&token, "--disk a --http-port 7700", "same port"),
            (&token, "--disk a --set colour=3", "colour"),
        ] {
            third.refuses(&third.join(token, flags), why);
        }
        let var = third.path("var");
        std::fs::create_dir(&var).unwrap();
        run(&format!("mount -t tmpfs -o size=1m none {}", var.display()));
        third.refuses(&third.join(&token, "--disk a"), "is full");
        run(&format!("umount {}", var.display()));
        for number in [1, 2] {
            third.name = format!("h{number}");
            third.refuses(&third.join(&token, "--disk a"), &format!("`drystone node rm {number}`"));
        }
        first.ok("node rm 2");
        assert_says(&third.ok(&third.join(&token, "--disk a b --overwrite --dry-run")), "DESTROYED");
        third.refuses("disk info a", "blank");
        assert!(!third.path("node.toml").exists());
        assert_eq!(third.json(&third.join(&token, "--disk a b --overwrite"))["node"], 3);
    });
}

#[test]
fn hosts_that_join_at_once_get_different_numbers() {
    isolated(|| {
        let (_first, token) = Host::cluster([512]);
        let hosts = [2, 3, 4, 5, 6].map(Host::new);
        let joins =
            hosts.each_ref().map(|host| host.command(&host.join(&token, "--disk a")).spawn().unwrap());
        assert!(joins.into_iter().all(|mut join| join.wait().unwrap().success()));
        let mut numbers = hosts.map(|host| host.config().node.id.unwrap().0);
        numbers.sort_unstable();
        assert_eq!(numbers, [2, 3, 4, 5, 6]);
    });
}

#[test]
fn a_repeated_command_adds_disks_and_neither_drops_nor_wipes_one() {
    use_short_leases();
    isolated(|| {
        let ([mut host], _) = Host::cluster([512]);
        let disk = host.json("disk info a");
        assert_eq!(host.json(&host.setup("create --disk a --overwrite"))["changed"], false);
        assert_says(&host.ok("disk add c --create 64M"), "node.toml names it now");
        let again = host.json(&host.setup("create --disk b"));
        assert!(again["changed"] == true && again["restart_needed"] == false, "{again}");
        assert_eq!(host.config().node.disks.unwrap(), ["a", "c", "b"].map(|name| host.path(name)));
        assert_eq!(host.json("disk ls").as_array().unwrap().len(), 3);
        assert_eq!(host.json(&host.setup("create --set spin_us=9"))["restart_needed"], true);
        assert_eq!(host.json("disk info a"), disk);

        // A new drive in the slot of an old one: two disks under one path.
        host.kill();
        host.blank("b", 512);
        host.start();
        host.ok(&host.setup("create --disk b"));
        host.refuses(&format!("disk retire {}", host.path("b").display()), "on node 1: FAILED");
        let disks = host.json("disk ls");
        let old = disks.as_array().unwrap().iter().find(|disk| disk["slices_failed"] != 0).unwrap();
        host.ok(&format!("disk retire {}", old["disk"].as_str().unwrap()));
        host.ok(&format!("disk retire --force {}", host.path("c").display()));
        assert_eq!(host.config().node.disks.unwrap(), ["a", "b"].map(|name| host.path(name)));
    });
}

#[test]
fn a_repeated_join_does_without_dead_disks_and_skips_retired_ones() {
    use_short_leases();
    isolated(|| {
        let mut host = Host::new(1);
        host.blank("c", 512);
        host.create("--disk a b c");
        host.start();
        host.kill();
        let join = host.setup("join 127.0.0.1 --disk a b c");
        let configured = |host: &Host| host.config().node.disks.unwrap();

        let file = std::fs::OpenOptions::new().write(true).open(host.path("b")).unwrap();
        file.set_len(0).and_then(|()| file.set_len(512 << 20)).unwrap();
        file.write_all_at(b"\x53\xef", 1080).unwrap();
        assert_says(&host.ok(&join), "ext4");
        std::fs::remove_file(host.path("b")).unwrap();
        assert_says(&host.ok(&join), "does without a disk");
        host.refuses(&host.setup("join 127.0.0.1 --disk a b mistyped"), "does not exist");
        assert_eq!(configured(&host), ["a", "b", "c"].map(|name| host.path(name)));

        host.start();
        for name in ["b", "c"] {
            host.ok(&format!("disk retire --force {}", host.path(name).display()));
        }
        host.kill();
        assert_eq!(host.ok(&join).matches("is retired, and is skipped").count(), 2);
        assert_eq!(configured(&host), [host.path("a")]);

        // A new drive in the slot of a retired one.
        host.blank("b", 512);
        host.ok(&join);
        assert_eq!(configured(&host), ["a", "b"].map(|name| host.path(name)));
    });
}

#[test]
fn a_host_that_was_reinstalled_founds_nothing_and_comes_back_with_its_data() {
    use_short_leases();
    isolated(|| {
        let ([mut first, second, _third], token) = Host::cluster([512; 3]);
        second.ok("pool create p --copies 1 --pgs 8");
        let data = pattern(1, 48 << 20);
        std::fs::write(second.path("in"), &data).unwrap();
        second.ok("image import in i --pool p");
        let id = first.config().cluster.id.unwrap();
        first.kill();
        std::fs::remove_file(first.path("node.toml")).unwrap();
        first.refuses(&first.setup("create --disk a --overwrite"), "metadata of an earlier node");
        std::fs::remove_dir_all(first.path("var")).unwrap();
        first.refuses(&first.setup("create --disk a"), "`drystone cluster join`");
        first.refuses(&first.setup(&format!("create --disk a --cluster-id {id}")), "`drystone cluster join`");
        second.wait_for_status("node 1 (h1) is down");
        let join = first.setup(&format!("join 127.0.0.2 --token {token} --disk a --overwrite"));
        first.refuses(&join.replace("127.0.0.1", "127.0.0.7"), "look for at 127.0.0.1:7700");
        assert_eq!(first.json(&join)["node"], 1);
        first.start();
        first.ok("image export i out");
        assert!(std::fs::read(first.path("out")).unwrap() == data);
    });
}

#[test]
fn data_ports_step_over_the_http_port() {
    isolated(|| {
        let mut host = Host::new(1);
        host.create("--disk a --data-port 7779");
        host.edit("cores = 1", "cores = 2");
        host.start();
        assert_says(&host.ok("meta get /nodes/"), "127.0.0.1:7781");
    });
}
