//! Ordinary mistakes around a host: each is answered with its cause.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use testbed_system::hosts::{Host, assert_says, isolated, run};
use testbed_system::{binary, said, use_short_leases};

#[test]
fn a_node_says_that_it_waits_for_voters_or_for_its_address() {
    use_short_leases();
    isolated(|| {
        let (mut hosts, _) = Host::cluster([64; 3]);
        let mut late = Host::new(9);
        late.create("");
        late.edit("127.0.0.9", "10.9.9.9");
        late.spawn();
        hosts[1..].iter_mut().for_each(Host::kill);
        let voters = "waiting for voters 2 at 127.0.0.2:7700, 3 at 127.0.0.3:7700";
        hosts[0].wait_for_log(voters);
        hosts[0].kill();
        hosts[0].spawn();
        hosts[0].refuses("status", voters);
        hosts[0].wait_for_log(voters);

        late.wait_for_log("waiting for the address 10.9.9.9");
        late.refuses("node --check", "waiting for the address 10.9.9.9");
        run("ip address add 10.9.9.9/32 dev lo");
        late.wait_for_log("the wait is over: serving");
    });
}

#[test]
fn status_names_the_data_port_that_is_blocked() {
    use_short_leases();
    isolated(|| {
        let (mut hosts, _) = Host::cluster([64; 2]);
        hosts[1].kill();
        hosts[1].edit("data = \"127.0.0.2:7710\"", "");
        hosts[1].start();
        for rule in [
            "add pref 9 lookup local",
            "add pref 5 to 127.0.0.2 ipproto tcp dport 7710 blackhole",
            "del pref 0",
        ] {
            run(&format!("ip rule {rule}"));
        }
        hosts[0].ok("pool create p --copies 2 --pgs 8");
        hosts[0].wait_for_status("node 2 (h2) must be reachable at 127.0.0.2 on TCP ports 7700 and 7710");
    });
}

#[test]
fn pools_say_what_may_fail_and_which_nodes_count_as_one_host() {
    use_short_leases();
    isolated(|| {
        let ([first, mut second], _) = Host::cluster([64; 2]);
        let created = first.ok("pool create p --copies 2 --pgs 8");
        assert_says(&created, "I/O stops while one host is down");
        first.ok(created.split_once("drystone ").unwrap().1.lines().next().unwrap());
        assert_eq!(first.json("pool ls")[0]["min_copies"], 1);
        first.ok("status --wait-clean 60");
        assert_says(&first.ok("pg ls"), "h1:a/0,h2:a/0");
        second.kill();
        second.edit("h2", "h1");
        second.start();
        first.refuses("pool create q --copies 2", "nodes 1, 2 have the same host name, h1");
        first.wait_for_status("nodes 1, 2 have the same host name, h1");

        let (_, closed) = std::io::pipe().unwrap();
        let output = first.command("status").stdout(closed).output().unwrap();
        assert_eq!((output.status.code(), said(&output).as_str()), (Some(0), ""));
    });
}

#[test]
fn the_check_and_the_start_refuse_the_same_mistakes() {
    isolated(|| {
        let host = Host::new(1);
        host.create("--disk a");
        host.ok("node --config node.toml --check");
        for (flags, why) in [
            ("--cpus 999", "names CPU 999"),
            ("--data-dir ~/d", "only a shell expands ~"),
            ("--disk ~/a", "only a shell expands ~"),
            ("--disk b", "blank"),
        ] {
            for check in ["--check", ""] {
                host.refuses(&format!("node --config node.toml {flags} {check}"), why);
            }
        }
        host.refuses("node --check --disk a --disk ./a", "one disk twice");
        for words in ["doctor", "node --check", "node --config node.toml"] {
            // strace plays a container's filter.
            let mut command = Command::new("strace");
            command
                .args([
                    "-fo",
                    "trace",
                    "-e",
                    "trace=io_uring_setup",
                    "-e",
                    "inject=io_uring_setup:error=EPERM",
                ])
                .arg(binary());
            let output = command
                .args(words.split(' '))
                .env("DRYSTONE_CONFIG", "node.toml")
                .env("DRYSTONE_IO_BACKEND", "io_uring")
                .current_dir(host.path(""))
                .output()
                .unwrap();
            assert_eq!(output.status.code(), Some(1));
            assert_says(
                &format!("{}{}", String::from_utf8_lossy(&output.stdout), said(&output)),
                "kernel.io_uring_disabled",
            );
        }
    });
}

#[test]
fn a_device_or_a_huge_file_is_refused_at_once_wherever_a_small_file_is_expected() {
    isolated(|| {
        let ([mut host], _) = Host::cluster([64]);
        host.blank("huge", 1 << 20);
        let assert_refused = |host: &Host, line: &str| {
            host.refuses(&line.replace("FILE", "/dev/zero"), "it is a device");
            host.refuses(&line.replace("FILE", "huge"), "it has more than");
        };

        assert_refused(&host, "status --key-file FILE");

        // A service waits for a certificate that it can use.
        let mut serve = host.command("serve --s3-cert /dev/zero --s3-cert-key /dev/zero");
        let mut serve = serve.stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(serve.stderr.take().unwrap()).lines().map(Result::unwrap);
        let complaint = lines.find(|line| line.contains("has no S3"));
        serve.kill().unwrap();
        serve.wait().unwrap();
        assert_says(&complaint.unwrap(), "it is a device");

        host.stop();
        assert_refused(&host, "node --config FILE");
        assert_refused(&host, "meta restore FILE --config node.toml --yes");
    });
}
