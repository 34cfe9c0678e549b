//! What a newcomer types either works, or is answered with the way on.

use std::io::Write;
use std::process::{Command, Output, Stdio};
use testbed_system::api::{ApiRig, ApiServer, serve};
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::nbd::{Attached, Raw};
use testbed_system::restoring::{lose_metadata, revive, wait_for_catalogues};
use testbed_system::{TestCluster, binary, pattern, said, use_short_leases, wait_until};

const MIB: u64 = 1 << 20;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn both_outputs(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &said(output)
}

/// What a command prints, whether or not it succeeds.
fn told(cluster: &TestCluster, line: &str) -> String {
    both_outputs(&cluster.command(&words(line)).output().unwrap())
}

fn help(line: &str) -> String {
    both_outputs(&Command::new(binary()).args(line.split_whitespace()).arg("--help").output().unwrap())
}

#[test]
fn the_help_groups_the_commands() {
    let text = help("");
    let ungrouped = text.split_once("Other commands:\n").unwrap().1.lines();
    assert_eq!(
        Vec::from_iter(ungrouped.map_while(|line| line.split_whitespace().next())),
        ["completion", "man"]
    );
}

#[test]
fn the_six_commands_of_the_manual_lead_to_a_disk_a_share_a_bucket_and_the_console() {
    isolated(|| {
        let page =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/start/install.md"))
                .unwrap();
        let block = page.split("```").find(|block| block.contains("\ndrystone console")).unwrap();
        let lines = Vec::from_iter(block.lines().filter_map(|line| line.strip_prefix("drystone ")));
        assert_eq!(lines.len(), 6);

        // The first one needs systemd, with which deploy/test runs it.
        let ([host], _) = Host::cluster([512]);
        let _service = ApiServer::start(host.command("serve --s3-threads 1"));
        assert_eq!(host.json("cluster service-address")["services"].as_array().unwrap().len(), 1);
        let printed: String =
            lines[1..].iter().map(|line| host.ok(&line.replace("10.0.0.0", "127.0.0.0"))).collect();

        assert_eq!(host.json("image ls")[0]["name"], "vm1");
        assert_says(&printed, "http://127.0.0.1:7790/");
        let exports = Vec::from_iter(printed.lines().filter(|line| line.starts_with("export "))).join("\n");
        let script = format!(
            "{exports}\nnfs-cp node.toml nfs://127.0.0.1/home/f; nfs-cat nfs://127.0.0.1/home/f | cmp - node.toml
             rclone copy node.toml drystone:photos --s3-no-check-bucket; rclone cat drystone:photos/node.toml | cmp - node.toml"
        );
        let mut shell = Command::new("sh");
        shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", host.path(""));
        let output = shell.args(["-ec", &script]).current_dir(host.path("")).output().unwrap();
        assert!(output.status.success(), "{printed}{}", both_outputs(&output));
    });
}

#[test]
fn the_only_pool_is_the_default_and_slips_are_named() {
    let cluster = &TestCluster::with_image(1, MIB);
    let dir = cluster.dir.path().to_str().unwrap();
    let bytes = pattern(1, 8192);
    std::fs::write(format!("{dir}/raw"), &bytes).unwrap();

    cluster.run(&format!("image import {dir}/raw a"));
    cluster.run(&format!("image import {dir}/raw b --raw"));
    cluster.run("snap create a@s");
    cluster.run(&format!("image export a@s {dir}/stream --stream"));
    cluster.run(&format!("image import {dir}/stream c"));
    for name in ["a", "b", "c"] {
        assert!(cluster.export(name) == bytes, "{name}");
    }

    cluster.run("image create d --size 20B");
    cluster.run("image create e --size 4096");
    assert_eq!(cluster.names("image ls --pool p"), ["i", "a", "b", "c", "d", "e"]);

    assert_eq!(told(cluster, "pool create q --erasure 2+1"), told(cluster, "pool create q --ec 2+1"));
    cluster.run("pool create q --replicas 1 --pgs 1");
    cluster.refuses(&format!("image import {dir}/raw f"), "invalid", "give --pool: there are p, q");
}

#[test]
fn a_directory_is_not_taken_for_a_disk() {
    isolated(|| {
        let host = Host::new(1);
        std::fs::create_dir(host.path("d")).unwrap();
        let prepare = "disk prepare d --cluster-id 9f1c0a3e5b7d42689f1c0a3e5b7d4268";
        for line in [&host.setup("create --disk d"), "disk info d", prepare] {
            host.refuses(line, "it is a directory");
        }
    });
}

#[test]
fn a_missing_service_is_named_with_its_line_and_one_that_starts_is_waited_for() {
    isolated(|| {
        let cluster = &TestCluster::with_image(1, MIB);
        let dir = cluster.dir.path().to_str().unwrap();
        for line in ["s3 create main --user anna", "s3 create main", "fs create home", "status", "console"] {
            assert_says(&told(cluster, line), "systemctl enable --now drystone-serve");
        }
        for line in ["show i --for qemu", "top", "reconnect i"] {
            let line = format!("attach {line} --socket {dir}/none");
            assert_says(&told(cluster, &line), "systemctl enable --now drystone-attach");
        }

        let early = cluster
            .command(&words("s3 key create anna"))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let _service = ApiServer::start(serve(cluster, "--api 127.0.0.1:0"));
        assert_says(&both_outputs(&early.wait_with_output().unwrap()), "export AWS_ENDPOINT_URL=");
    });
}

#[test]
fn variables_are_read_as_people_write_them_and_errors_name_them() {
    let cluster = TestCluster::start(1);
    let with = |settings: &[(&str, &str)]| {
        let mut command = cluster.command(&["serve"]);
        let base = [("NFS", "None"), ("PORTMAP", "NONE"), ("S3", "localhost"), ("API", "localhost:0")];
        for (name, value) in base.iter().chain(settings) {
            command.env(format!("DRYSTONE_SERVE_{name}"), value);
        }
        command
    };

    let service = ApiServer::start(with(&[("API_WITHOUT_TLS", "1"), ("API_HOST", "a, b,"), ("LISTEN", "")]));
    assert_eq!(service.address.ip().to_string(), "127.0.0.1");

    for (name, value, named) in [
        ("NFS", "2049", "NFS"),
        ("S3", "0", "S3"),
        ("API_WITHOUT_TLS", "perhaps", "API_WITHOUT_TLS"),
        ("API_HOST", "http://a", "API_HOST"),
        ("S3_CERT", "", "S3_CERT"),
        ("S3_CERT", "alone.crt", "S3_KEY"),
    ] {
        let output = with(&[(name, value)]).output().unwrap();
        assert!(!output.status.success());
        assert_says(&said(&output), &format!("DRYSTONE_SERVE_{named}"));
    }
}

#[test]
fn the_settings_of_services_are_checked_without_a_cluster() {
    let host = Host::new(1);
    std::fs::write(host.path("junk"), "junk").unwrap();

    for service in ["serve", "attach"] {
        assert_says(&host.ok(&format!("{service} --check")), "valid");
    }
    for (line, cause) in [
        ("serve --s3-cert junk --s3-cert-key junk", "S3 with TLS"),
        ("serve --api-cert junk --api-cert-key junk", "answer the API"),
        ("serve --s3-master-key junk", "master key"),
        ("serve --nfs 192.0.2.1:2049", "listen at 192.0.2.1"),
        ("attach --listen 0.0.0.0:10809", "--without-tls"),
        ("attach --listen 127.0.0.1:10809 --tls-psk missing", "missing"),
    ] {
        host.refuses(&format!("{line} --check"), cause);
    }
}

#[test]
fn a_store_is_not_made_for_a_bad_bucket_and_a_secret_may_come_from_a_pipe() {
    let rig = ApiRig::open();
    rig.cluster.refuses("s3 create main --port none --user anna --bucket x", "invalid", "3 to 63");
    rig.cluster.refuses("s3 create main --port none --user a/b", "invalid", "a user's name");
    rig.ok("s3 create main --port none --user anna --dry-run");
    assert_eq!(rig.json("s3 create main --port none --user anna")["key"]["user"], "anna");

    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"an old secret\n").unwrap();
    drop(writer);
    let output = rig
        .command("s3 key create bob --access-key OLD --secret-file /dev/fd/0")
        .stdin(reader)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", said(&output));
    assert_eq!(rig.json("s3 key ls")[1]["access_key"], "OLD");
}

#[test]
fn volumes_can_be_checked_before_restored_metadata_is_confirmed() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(1, MIB);
    let service = ApiServer::start(serve(&cluster, "--api 127.0.0.1:0"));
    for line in
        ["s3 create main --port none --user anna --bucket photos", "fs create home", "fs quota ls home"]
    {
        cluster.run(line);
    }
    drop(service);

    wait_for_catalogues(&cluster);
    cluster.fleet.stop_all().unwrap();
    lose_metadata(&cluster, 0);
    revive(&cluster, 0, &["rebuild"]);
    cluster.start_node(0);
    cluster.settle();
    assert_says(&cluster.run("fs check home"), "0 files, 1 directory,");
    assert_says(&cluster.run("s3 check main"), "0 objects, 1 bucket,");

    let _service = ApiServer::start(serve(&cluster, "--api 127.0.0.1:0"));
    cluster.run("s3 bucket ls");
    assert_says(&told(&cluster, "s3 check main"), "`drystone s3 stop main`");
    cluster.run("s3 stop main");
    assert_eq!(cluster.data("s3 check main")["buckets"], 1);
}

#[test]
fn dry_runs_refuse_reserved_keys_and_images_that_this_host_does_not_use() {
    let cluster = TestCluster::with_image(1, MIB);
    let served = Attached::start(&cluster);
    let reconnect = format!("attach reconnect i --socket {}", served.socket.display());

    for line in [
        &reconnect,
        &format!("{reconnect}.none"),
        "unmap never-mapped",
        "meta put /log/mine 1",
        "meta del /log/ --prefix --json",
    ] {
        assert_eq!(
            cluster.fails(&words(&format!("{line} --dry-run"))),
            cluster.fails(&words(line)),
            "{line}"
        );
    }

    let _client = Raw::connect(&served.socket, "i");
    wait_until("a plan", || told(&cluster, &format!("{reconnect} --dry-run")).starts_with("plan: "));
}
