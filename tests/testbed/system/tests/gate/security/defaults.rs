//! What a cluster gives away when nobody has set a flag.
#![allow(clippy::disallowed_methods, reason = "these tests are clients of files and sockets")]

use super::metrics_token::get;
use super::tenants::Tenants;
use drystone::OpenMode;
use s3_protocol::AccessKey;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use testbed_system::hosts::{Host, assert_says, isolated, run};
use testbed_system::s3::http_client::{S3, stamp};
use testbed_system::{TestCluster, failure, fio, pattern, wait_until};

const MIB: usize = 1 << 20;

/// A host whose cluster a script has founded.
fn founded(flags: &str) -> Host {
    let mut host = Host::new(1);
    host.ok(&host.setup(&format!("create --disk a {flags}")));
    host.start();
    host
}

#[test]
fn a_script_founds_a_closed_and_encrypted_cluster_whose_metrics_name_nobody() {
    isolated(|| {
        let host = founded("");
        host.ok("pool create payroll --copies 1 --pgs 8");
        host.refuses("--key-file none pool ls", "key");
        assert_says(&host.ok("meta get /access"), r#""encrypt":true"#);

        let pages = "127.0.0.1:7780".parse().unwrap();
        let token = host.ok("cluster metrics-token");
        wait_until("the pool's metrics", || get(pages, "/metrics", Some(token.trim())).contains("payroll"));

        let public = get(pages, "/metrics", None);
        assert!(public.contains("pool=\"hidden-") && !public.contains("payroll"), "{public}");
        assert!(get(pages, "/images", None).starts_with("HTTP/1.1 401 "));
    });
}

#[test]
fn status_names_a_cluster_that_does_not_encrypt() {
    isolated(|| founded("--encrypt off").wait_for_status("cluster secure --encrypt on"));
}

#[test]
fn bare_flags_found_an_open_cluster_only_on_loopback() {
    isolated(|| {
        run("ip address add 192.0.2.1/32 dev lo");
        let host = Host::new(1);
        let mut node = host.command("node --cluster-id 7 --id 1 --voter 1@192.0.2.1:7700 --control 192.0.2.1:7700 --data-dir var --disk a");
        node.env_remove("DRYSTONE_CONFIG");
        assert_says(&failure(node), "--open accepts that");
    });
}

#[test]
fn on_a_node_the_library_writes_nothing_to_an_open_stranger_at_its_address() {
    let stranger = TestCluster::with_image(1, MIB as u64);
    let address = stranger.fleet.cluster_flag();

    let host = Host::new(1);
    host.ok(&host.setup("create --disk a"));
    host.edit("127.0.0.1:7700", &address);

    let job = format!(
        "--thread --name=t --cluster={address} --image=i --rw=write --bs=4k --size=4k --buffer_pattern=7"
    );
    let mut writer = Command::new("timeout");
    writer
        .args(["--signal=KILL", "5", "fio"])
        .arg(format!("--ioengine=external:{}", fio::engine().display()));
    writer.args(job.split(' ')).current_dir(host.path(""));

    assert!(!writer.env("DRYSTONE_CONFIG", host.path("node.toml")).output().unwrap().status.success());
    assert!(stranger.export("i").iter().all(|byte| *byte == 0));

    // The same program writes from a host without a node.
    assert!(writer.env("DRYSTONE_CONFIG", "/dev/null").output().unwrap().status.success());
}

#[test]
fn a_key_gets_all_images_only_if_that_is_asked_for() {
    let rig = Tenants::single();
    for line in ["key create wide", "key create wide --read-only", "key replace-rights anna --read-only"] {
        rig.refuses("root", line, "--all-images");
    }
    rig.ok("root", "key create wide --all-images; key create watcher --role monitor");
}

#[test]
fn an_export_at_a_quota_is_of_one_instant_while_its_disk_is_overwritten() {
    let rig = Tenants::single();
    rig.ok("anna", "image create anna.vm --size 16M");
    let before = pattern(1, 16 * MIB);
    let disk = rig.open("anna", "anna.vm", OpenMode::ReadWrite);
    disk.write_at(0, &before).unwrap();

    rig.ok("root", "key edit anna --quota 8M");
    wait_until("the quota to be reached", || rig.ok("root", "status").contains("has reached its quota"));

    // The export cannot get further than its pipe and its requests in flight hold.
    let mut export =
        rig.command("root", "image export anna.vm - --depth 1").stdout(Stdio::piped()).spawn().unwrap();
    let mut output = export.stdout.take().unwrap();
    let mut exported = vec![0; 4096];
    output.read_exact(&mut exported).unwrap();

    for offset in [0, 15 * MIB as u64] {
        disk.write_at(offset, &pattern(2, 4096)).unwrap();
    }
    output.read_to_end(&mut exported).unwrap();
    assert!(export.wait().unwrap().success());
    assert!(exported == before, "the export is torn");
}

/// Gives the tenant `anna` a store of that name, and returns a client of it.
fn store_of_anna(rig: &Tenants) -> S3 {
    let address = support_os::ports::free_ports(1).unwrap()[0];
    rig.ok("anna", &format!("s3 create anna --port {}", address.port()));

    let file = rig.file("secret");
    std::fs::write(&file, "\u{feff}a secret of anna \r\n").unwrap();
    rig.ok("anna", &format!("s3 key create app --access-key APP --secret-file {}", file.display()));
    S3 {
        address,
        key: Some(AccessKey { id: "APP".into(), secret: "a secret of anna".into(), ..AccessKey::default() }),
    }
}

#[test]
fn a_key_that_only_reads_a_store_gets_no_secret_and_the_file_of_a_backup_is_private() {
    let rig = Tenants::single();
    let _service = rig.serve();
    store_of_anna(&rig).put("/pics").ok();
    rig.ok("anna", "snap create s3/anna@s");
    for (name, rights) in
        [("reader", "--pool p --read-only"), ("guest", "--image s3/guest* --also-read s3/anna")]
    {
        rig.ok("root", &format!("key create {name} {rights} --output {}", rig.file(name).display()));
    }

    let stream = rig.file("stream");
    let export = format!("image export s3/anna@s {} --stream", stream.display());
    rig.refuses("reader", &export, "its access keys would let a reader write");
    rig.refuses("guest", "s3 clone anna@s guest", "may not");

    // The nodes refuse it too, whatever program asks.
    let mut database = vec![0; 4096];
    assert!(rig.open("reader", "s3/anna@s", OpenMode::ReadOnly).read_at(0, &mut database).is_err());

    rig.ok("anna", &export);
    assert_eq!(stream.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_store_with_a_locked_object_is_destroyed_only_by_an_administrators_flag() {
    let rig = Tenants::single();
    let _service = rig.serve();
    let s3 = store_of_anna(&rig);
    let key = rig.file("anna");
    let here = format!("--to {} --to-key-file {}", rig.cluster.fleet.cluster_flag(), key.display());
    rig.ok(
        "anna",
        &format!("snap create s3/anna@empty; image send s3/anna@empty {here} --as s3/anna-backup"),
    );
    s3.put("/vault").with("x-amz-bucket-object-lock-enabled", true).ok();
    let put = s3.put("/vault/k").with("x-amz-object-lock-mode", "COMPLIANCE");
    put.with("x-amz-object-lock-retain-until-date", stamp(3600)).ok();

    let locked = "object lock protects versions in bucket vault";
    for line in [
        "s3 rm anna --force",
        "snap rollback s3/anna@empty --force",
        "trash move s3/anna --force --expires 10m",
    ] {
        rig.refuses("anna", line, locked);
        rig.refuses("root", line, locked);
        rig.refuses("anna", &format!("{line} --destroy-locked-objects"), "administrator");
    }

    rig.ok("anna", "s3 stop anna");
    rig.refuses("anna", &format!("image send s3/anna-backup@empty {here} --as s3/anna --restore"), locked);

    rig.ok("anna", "trash move s3/anna --force --expires 2h");
    rig.refuses("anna", "trash rm s3/anna", locked);
    rig.refuses("root", "trash purge --all", locked);
    rig.ok("root", "trash rm s3/anna --destroy-locked-objects");
}

#[test]
fn a_tenant_rolls_its_store_back_and_clones_it_also_at_its_quota_of_snapshots() {
    let rig = Tenants::single();
    let _service = rig.serve();
    rig.ok("root", "key edit anna --max-snapshots 1");
    rig.ok(
        "anna",
        "s3 create anna --port none; snap create s3/anna@monday; s3 key create later --store anna",
    );
    rig.refuses("anna", "snap create s3/anna@tuesday", "quota");

    rig.ok(
        "anna",
        "s3 stop anna; snap rollback s3/anna@monday; s3 start anna; s3 clone anna@monday anna-test",
    );
    for store in ["anna", "anna-test"] {
        assert_says(&rig.ok("anna", &format!("s3 key ls --store {store}")), "later");
    }

    rig.ok("root", "key edit anna --quota 4KiB");
    wait_until("the count", || rig.usage("anna").used.bytes > 0);
    rig.refuses("anna", "snap rollback s3/anna@monday --force", "Make room");
    rig.ok("root", "snap rollback s3/anna@monday --force");
}
