//! Keys that are made with `--tenant`: their names, and what their suspension and removal close. The mount needs root.

#![allow(clippy::disallowed_methods, reason = "these tests are clients of files and sockets")]

use super::tenants::Tenants;
use drystone::{IoError, OpenMode, blocking};
use s3_protocol::AccessKey;
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};
use testbed_nfs_client::v4::Session;
use testbed_nfs_client::{Connection, Error, Status, v3};
use testbed_system::api::ApiServer;
use testbed_system::files::mounted::Mounted;
use testbed_system::hosts::assert_says;
use testbed_system::nbd::{self, Attached, Raw};
use testbed_system::s3::http_client::S3;
use testbed_system::{pattern, wait_until};

/// What the manual promises.
const CLOSING_LIMIT: Duration = Duration::from_secs(10);

impl Tenants {
    fn create_key(&self, name: &str, flags: &str) -> String {
        self.ok("root", &format!("key create {name} {flags} --output {}", self.file(name).display()))
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&self.command("root", &format!("--json {line}")).output().unwrap().stdout)
            .unwrap()
    }

    fn listed_key(&self, name: &str) -> Value {
        let keys = self.json("key ls");
        keys.as_array().unwrap().iter().find(|key| key["name"] == name).cloned().unwrap_or_default()
    }

    /// The severities of the problems of a volume.
    fn severities(&self, image: &str) -> Vec<Value> {
        let status = self.json("status");
        let problems = status["problem_list"].as_array().unwrap().iter();
        problems.filter(|it| it["subject"]["name"] == image).map(|it| it["severity"].clone()).collect()
    }

    fn serve_nfs(&self, nfs: SocketAddr) -> ApiServer {
        let line =
            format!("serve --nfs {nfs} --portmap none --s3 127.0.0.1 --s3-threads 1 --api 127.0.0.1:0");
        ApiServer::start(self.command("root", &line))
    }

    /// An NBD service with the cluster's secret, as on a node's host.
    fn attach(&self) -> Attached {
        let dir = testbed_system::temp_dir();
        let socket = dir.path().join("nbd");
        let child = nbd::serving(&mut self.command("root", &format!("attach --socket {}", socket.display())));
        Attached { child, dir, socket }
    }

    fn connect(&self, who: &str) -> blocking::Cluster {
        blocking::Cluster::connect_with_key(&self.cluster.fleet.controls(), Default::default(), self.key(who))
            .unwrap()
    }

    fn open_when_allowed(&self, who: &str, image: &str) -> blocking::Image {
        let client = self.connect(who);
        wait_until(image, || client.open(image, OpenMode::ReadOnly).is_ok());
        client.open(image, OpenMode::ReadWrite).unwrap()
    }

    /// The node applies a change a moment after the command has ended.
    fn wait_until_closed(&self, who: &str, image: &str) {
        let client = self.connect(who);
        wait_until(image, || {
            client
                .open(image, OpenMode::ReadOnly)
                .is_err_and(|why| why.to_string().contains("tenant is suspended"))
        });
    }

    /// Makes a store with the bucket `pics`, and returns a client of it.
    fn store(&self, who: &str, name: &str, address: SocketAddr) -> S3 {
        self.ok(who, &format!("s3 create {name} --port {}", address.port()));
        let made = self.json(&format!("s3 key create app --store {name}"));
        let text = |field: &str| made[field].as_str().unwrap_or_else(|| panic!("{made}")).to_owned();
        let key = AccessKey { id: text("access_key"), secret: text("secret_key"), ..AccessKey::default() };

        let s3 = S3 { address, key: Some(key) };
        s3.put("/pics").ok();
        s3
    }
}

#[test]
fn tenants_names_never_overlap_and_other_overlaps_are_named() {
    let rig = Tenants::single();
    for name in ["acme", "acme-labs"] {
        assert!(!rig.create_key(name, "--tenant").contains("WARNING"));
    }
    rig.ok("acme-labs", "image create acme-labs.db --size 1M; fs create acme-labs.a; s3 create acme-labs.a");
    assert!(!rig.ok("acme", "image create acme.db --size 1M; fs ls; s3 ls; image ls").contains("labs"));
    rig.refuses("acme", "image create acme-labs.x --size 1M", "its names begin with \"acme.\"");
    rig.refuses("root", "key create acme.labs --tenant", "a tenant's name has no '.'");

    for flags in ["--image x*", "--all-images", "--role admin"] {
        rig.refuses("root", &format!("key edit acme {flags}"), "is a tenant's");
    }
    rig.ok("root", "key replace-rights acme --pool p; key rotate acme");
    let key = rig.listed_key("acme");
    assert_eq!(json!([key["tenant"], key["images"]]), json!([true, ["acme.*", "fs/acme.*", "s3/acme.*"]]));

    assert_says(&rig.create_key("annabel", "--tenant"), "overlap with those of key anna:");
    assert_says(&rig.create_key("wide", "--image s3/acme*"), "overlap with those of keys acme, acme-labs:");
    assert_says(&rig.ok("root", "key edit bob --image acme.d?"), "overlap with those of key acme:");

    // The same patterns alone make no tenant.
    rig.ok("root", "key rm acme");
    rig.ok("root", "key create acme --image acme.* --image fs/acme.* --image s3/acme.*");
    assert_eq!(rig.listed_key("acme")["tenant"], false);
    rig.ok("root", "key rm acme");
    assert_says(
        &rig.ok("root", "key create acme --tenant --inherit-data"),
        "1 image has one of its names already",
    );
    assert!(!rig.ok("root", "log -n 100").contains("/tenants/"));
}

#[test]
fn a_suspension_or_removal_closes_s3_nfs_mounts_and_disks_whichever_key_they_use() {
    let rig = Tenants::single();
    let ports = support_os::ports::free_ports(3).unwrap();
    let _service = rig.serve_nfs(ports[0]);
    rig.create_key("acme", "--tenant --pool p");
    rig.create_key("acme-labs", "--tenant");
    rig.create_key("hypervisor", "--pool p");

    let s3 = rig.store("acme", "acme.s3", ports[1]);
    let neighbour = rig.store("acme-labs", "acme-labs.s3", ports[2]);
    rig.ok("acme", "fs create acme.home; fs export acme.home --to 127.0.0.1 --any-port --no-root-squash");
    rig.ok("acme", "fs create acme.idle; fs stop acme.idle; image create acme.vm --size 1M");

    let mut nfs = Connection::to(ports[0]).unwrap();
    wait_until("the export", || nfs.mount("/acme.home").is_ok());
    let root = nfs.mount("/acme.home").unwrap();
    let file = nfs.make(&v3::create(&root, b"file", 0o644)).unwrap();
    nfs.write(&file, 0, b"text").unwrap();
    rig.ok("acme", "snap create fs/acme.home@s");
    let path = [&b".snapshots"[..], b"s", b"file"];
    let old_file = path.iter().fold(root.clone(), |at, name| nfs.lookup(&at, name).unwrap());
    assert_eq!(nfs.contents(&old_file).unwrap(), b"text");

    let directory = rig.cluster.dir.path().join("mount");
    let mount = Mounted::by(rig.command("hypervisor", ""), "acme.home", directory, &[]);
    let data = pattern(1, 4096);
    let attached = rig.attach();
    let session = |name: &str| Session::begin(Connection::to(ports[0]).unwrap(), name, 1).unwrap();

    for (round, closing) in ["key edit acme --suspend", "key rm acme"].into_iter().enumerate() {
        let mut disk = Raw::connect(&attached.socket, "acme.vm");
        disk.write(0, &data).unwrap();
        let mut holder = session(closing);
        let top = holder.mount("acme.home").unwrap();
        let mut locked = holder.open(&top, "locked", 0o666, 0).unwrap();
        holder.lock(&mut locked, (0, 1), false).unwrap();

        let began = Instant::now();
        rig.ok("root", closing);
        wait_until("the disk to be fenced", || disk.read(0, 4096).is_err());
        wait_until("the snapshot to close", || nfs.contents(&old_file) == Err(Error::Status(Status::ACCESS)));
        testbed_system::chance::assert_in_time(closing, began.elapsed(), CLOSING_LIMIT);

        let info = Command::new("nbdinfo").arg(attached.uri("acme.vm")).output().unwrap();
        assert!(!info.status.success(), "the disk can be attached again");
        // These commands need the leaders, and give every gateway the time to hear of the suspension.
        rig.ok(
            "root",
            &format!(
                "s3 bucket create new{round} --owner app --store acme.s3; snap create fs/acme.home@{round}"
            ),
        );

        let put = || s3.put("/pics/object").body("text").send().status;
        let write = || std::fs::write(mount.at(format!("new{round}")), "text").map_err(|error| error.kind());
        assert_eq!(put(), 403, "{closing}");
        assert_eq!(nfs.write(&file, 0, b"more").map(drop), Err(Error::Status(Status::ACCESS)));
        assert_eq!(write(), Err(ErrorKind::PermissionDenied));
        neighbour.put("/pics/object").body("text").ok();

        // What a client releases meanwhile is free afterwards.
        assert_eq!(holder.close(&locked), Ok(()));

        rig.ok("root", "key edit acme --resume");
        wait_until("S3", || put() == 200);
        wait_until("NFS", || nfs.write(&file, 0, b"more").is_ok());
        wait_until("the mount", || write().is_ok());
        assert_eq!(session(&format!("other {round}")).is_locked(&locked.file, (0, 1)), Ok(false));
        assert_eq!(nfs.contents(&old_file).unwrap(), b"text");
        assert_eq!(rig.json("fs info acme.idle")["state"], "stopped");
    }

    let log = rig.ok("root", "log -n 100");
    assert_eq!(log.matches("resumed key acme").count(), 2, "{log}");
    assert!(!log.contains("suspended-tenants"), "{log}");
}

#[test]
fn only_an_administrator_uses_the_names_of_a_suspended_tenant_also_those_that_come_later() {
    let rig = Tenants::single();
    rig.create_key("acme", "--tenant");
    rig.create_key("hypervisor", "--pool p");
    rig.ok("acme", "image create acme.vm --size 1M; snap create acme.vm@s");
    rig.ok("acme", "image create acme.old --size 1M; trash move acme.old");

    let hypervisor = rig.connect("hypervisor");
    let disk = hypervisor.open("acme.vm", OpenMode::Exclusive).unwrap();
    let data = pattern(1, 4096);
    disk.write_at(0, &data).unwrap();
    let snapshot = hypervisor.open("acme.vm@s", OpenMode::ReadOnly).unwrap();

    rig.ok("root", "key edit acme --suspend; image create acme.new --size 1M; trash restore acme.old");
    for image in [&disk, &snapshot] {
        let read = || image.read_at(0, &mut [0; 4096]);
        wait_until("reads to be refused", || matches!(read(), Err(blocking::Error::Io(IoError::DENIED))));
    }
    assert!(disk.write_at(0, &[0; 4096]).is_err());

    drop((disk, snapshot));
    let root = rig.connect("root");
    wait_until("the hold to be given back", || root.open("acme.vm", OpenMode::ReadWrite).is_ok());

    for image in ["acme.vm", "acme.vm@s", "acme.new", "acme.old"] {
        rig.wait_until_closed("hypervisor", image);
    }
    for line in ["image create acme.x --size 1M", "image rename acme.vm mine", "image clone acme.vm@s mine"] {
        rig.refuses("hypervisor", line, "tenant is suspended");
    }

    let backup = rig.cluster.dir.path().join("backup");
    rig.ok("root", &format!("key rm acme; image export acme.vm {}", backup.display()));
    assert!(std::fs::read(&backup).unwrap().starts_with(&data));
    rig.wait_until_closed("hypervisor", "acme.vm");

    rig.ok("root", "pool create q --copies 1 --pgs 8; image move acme.new --pool q; image rm acme.new");
    rig.ok("root", "image rename acme.vm kept");
    rig.open_when_allowed("hypervisor", "kept").write_at(0, &data).unwrap();

    rig.refuses("root", "key create acme --tenant", "the removed tenant of that name has left");
    assert_says(&rig.ok("root", "key create acme --tenant --inherit-data"), "are opened again");
    rig.open_when_allowed("hypervisor", "acme.old").write_at(0, &data).unwrap();
}

#[test]
fn the_clones_that_others_have_outlast_the_suspension_and_erasure_of_their_parents_tenant() {
    let rig = Tenants::single();
    rig.create_key("acme", "--tenant");
    rig.create_key("hypervisor", "--pool p");
    rig.ok("acme", "image create acme.vm --size 1M");

    let hypervisor = rig.connect("hypervisor");
    let data = pattern(1, 4096);
    hypervisor.open("acme.vm", OpenMode::Exclusive).unwrap().write_at(0, &data).unwrap();
    rig.ok(
        "acme",
        "snap create acme.vm@shared; snap create acme.vm@private; image clone acme.vm@private acme.copy",
    );
    rig.ok("acme", "image clone acme.vm@shared acme.middle; snap create acme.middle@s");
    rig.ok("hypervisor", "image clone acme.middle@s other");

    let clone = hypervisor.open("other", OpenMode::Exclusive).unwrap();
    let private = hypervisor.open("acme.vm@private", OpenMode::ReadOnly).unwrap();
    let has_data = |image: &blocking::Image| {
        let mut read = vec![0; data.len()];
        image.read_at(0, &mut read).is_ok() && read == data
    };

    rig.ok("root", "key edit acme --suspend");
    wait_until("reads to be refused", || !has_data(&private));
    assert!(has_data(&clone));
    rig.wait_until_closed("hypervisor", "acme.vm@shared");

    rig.ok("root", "image rename acme.copy given");
    let given = rig.open_when_allowed("hypervisor", "given");
    wait_until("the parent of a clone that was given away", || has_data(&given));

    drop((clone, private));
    rig.ok("root", "key rm acme; trash move-tenant acme; trash purge");
    assert!(has_data(&rig.open_when_allowed("hypervisor", "other")));
}

#[test]
fn a_volume_at_a_quota_is_no_warning_if_it_is_a_tenants_or_a_user_has_set_the_quota() {
    let rig = Tenants::single();
    let _service = rig.serve();
    rig.create_key("acme", "--tenant");
    let ports = support_os::ports::free_ports(2).unwrap();

    for (store, address, setter) in [("acme.s3", ports[0], "root"), ("anna", ports[1], "anna")] {
        rig.store("root", store, address).put("/pics/object").body("text").ok();
        rig.ok(setter, &format!("s3 set {store} --max-objects 1"));
    }
    wait_until("the notes", || {
        ["s3/acme.s3", "s3/anna"].iter().all(|store| rig.severities(store) == ["note"])
    });

    rig.ok("root", "s3 set anna --max-objects 1");
    wait_until("the warning", || rig.severities("s3/anna") == ["warning"]);
}

#[test]
fn a_suspended_tenants_access_is_revoked_beside_a_hypervisors_key() {
    let rig = Tenants::single();
    let _service = rig.serve();
    rig.create_key("acme", "--tenant --role client");
    rig.create_key("hypervisor", "--pool p");
    let address = support_os::ports::free_ports(1).unwrap()[0];
    let s3 = rig.store("root", "acme.s3", address);

    rig.ok(
        "root",
        "fs create acme.home --export 127.0.0.7; key edit acme --suspend; key rm acme --revoke-access",
    );
    assert!(rig.listed_key("acme").is_null());
    assert_eq!(rig.json("fs info acme.home")["exports"], json!([]));

    rig.ok("root", "key edit acme --resume");
    assert_eq!(s3.get("/pics").code(), "InvalidAccessKeyId");
}

#[test]
fn a_tenants_quota_holds_in_another_pool_and_leaves_room_to_rotate_an_access_key() {
    let rig = Tenants::single();
    let _service = rig.serve();
    rig.create_key("acme", "--tenant --pool p");
    let s3 = rig.store("acme", "acme.s3", support_os::ports::free_ports(1).unwrap()[0]);

    let moved =
        rig.ok("root", "pool create q --copies 1 --pgs 8; s3 stop acme.s3; image move s3/acme.s3 --pool q");
    assert_says(&moved, "the key lacks pool q");
    rig.ok("root", "s3 start acme.s3");
    s3.put("/pics/object").body(pattern(1, 1 << 20)).ok();
    wait_until("the bill", || rig.usage("acme").used.bytes > 1 << 20);

    rig.ok("root", "key edit acme --quota 1M");
    wait_until("the quota", || s3.put("/pics/more").body("text").send().status == 507);
    assert_eq!(rig.severities("acme"), ["note"]);

    // The nodes refuse data before the store's leader learns of the quota. Only the leader refuses an empty object, or a key.
    wait_until("the leader's refusal", || s3.put("/pics/empty").body("").send().status == 507);
    rig.ok("root", "s3 key create app --store acme.s3");
    for user in ["app", "other"] {
        assert!(
            !rig.command("root", &format!("s3 key create {user} --store acme.s3"))
                .output()
                .unwrap()
                .status
                .success()
        );
    }
}

#[test]
fn a_stolen_secret_takes_its_exports_and_access_keys_with_it_on_request() {
    let rig = Tenants::single();
    let _service = rig.serve();
    rig.create_key("acme", "--tenant");
    let s3 = rig.store("acme", "acme.s3", support_os::ports::free_ports(1).unwrap()[0]);
    for name in ["acme.home", "acme.old", "anna"] {
        rig.ok("root", &format!("fs create {name} --export 127.0.0.7"));
    }
    rig.ok("acme", "trash move fs/acme.old --force");
    rig.ok("acme", "s3 create acme.hidden --port none; trash move s3/acme.hidden --force");

    rig.ok("root", "key rotate acme");
    rig.refuses("root", "key rotate acme --finish --force", "stay valid, whoever made them");
    rig.ok("root", "key rotate acme; key rotate acme --finish --force --keep-access");
    s3.get("/pics").ok();

    rig.refuses("root", "key rotate acme --finish --revoke-access", "keeps its access keys");
    assert_eq!(s3.get("/pics").code(), "InvalidAccessKeyId");
    rig.ok(
        "root",
        "trash restore fs/acme.old; trash rm s3/acme.hidden; key rotate acme --finish --revoke-access",
    );
    for (name, count) in [("acme.home", 0), ("acme.old", 0), ("anna", 1)] {
        assert_eq!(
            rig.json(&format!("fs info {name}"))["exports"].as_array().unwrap().len(),
            count,
            "{name}"
        );
    }

    assert_says(
        &rig.ok("root", "snap create fs/anna@s; snap rollback fs/anna@s --force --dry-run"),
        "NFS 3 clients",
    );
}

#[test]
fn a_removed_tenant_is_listed_until_one_command_has_moved_all_its_data_to_the_trash() {
    let rig = Tenants::single();
    rig.create_key("acme", "--tenant --pool p");
    rig.ok("acme", "image create acme.vm --size 1M; snap create acme.vm@s; snap protect acme.vm@s");
    rig.ok(
        "acme",
        "fs create acme.home --export 127.0.0.7; image create acme.old --size 1M; trash move acme.old",
    );
    rig.ok("root", "pool create q --copies 1 --pgs 8; s3 create acme.s3 --pool q --port none");
    rig.ok("root", "image clone acme.vm@s acme-labs.vm; snap create acme-labs.vm@s");
    assert_says(
        &rig.ok("root", "image clone acme-labs.vm@s acme.clone"),
        "drystone image flatten acme.clone",
    );
    rig.open("acme", "acme.vm", OpenMode::ReadWrite).write_at(0, &pattern(1, 4096)).unwrap();

    rig.refuses(
        "root",
        "trash move-tenant acme",
        "still has its key: `drystone key rm acme --revoke-access`",
    );
    rig.refuses("root", "trash move-tenant nobody", "removed tenant");
    assert_says(&rig.ok("root", "key rm acme; key ls"), "removed tenant");
    assert_eq!(rig.json("key ls --removed")[0]["name"], "acme");
    assert_eq!(rig.json("s3 info acme.s3")["closed"], true);
    assert_says(&rig.ok("root", "fs ls"), "closed");
    wait_until("the bill", || {
        let row = &rig.json("usage --key acme")["keys"][0];
        json!([row["removed"], row["used"]["images"], row["used"]["bytes"]]) == json!([true, 5, 4096])
    });

    rig.refuses("root", "trash move-tenant acme", "acme.vm@s");
    assert_says(&rig.ok("root", "trash move-tenant acme --unprotect --dry-run"), "4 images");
    let moved = rig.json("trash move-tenant acme --unprotect --expires 30d");
    assert_eq!(moved["moved"].as_array().unwrap().len(), 4, "{moved}");
    let entries = rig.json("trash ls");
    assert_eq!(
        entries.as_array().unwrap().iter().filter(|it| it["trashed"]["expires_ms"].is_u64()).count(),
        5
    );
    let log = rig.ok("root", "log -n 100");
    assert!(!log.contains("/image-options/") && !log.contains("/suspended-tenants/"), "{log}");
    assert_says(&rig.ok("root", "trash move-tenant acme"), "nothing outside the trash");
    rig.open("root", "acme-labs.vm", OpenMode::ReadWrite).read_at(0, &mut [0; 4096]).unwrap();

    rig.ok("root", "trash purge --all; image rm acme-labs.vm");
    wait_until("the tenant to leave the list", || rig.json("key ls --removed") == json!([]));
}

#[test]
fn a_user_takes_no_privileged_port_and_its_stop_is_no_warning() {
    // No service runs, so nothing listens at these ports.
    let rig = Tenants::single();
    rig.refuses("anna", "s3 create anna --port 443", "a port below 1024");
    rig.ok("anna", "s3 create anna --port 1024");
    rig.refuses("anna", "s3 set anna --port 1023", "a port below 1024");
    rig.ok("root", "s3 set anna --port 443");
    rig.ok("anna", "s3 set anna --port 443 --quota 1G; s3 stop anna");
    assert_eq!(rig.severities("s3/anna"), ["note"]);

    rig.ok("root", "s3 stop anna");
    assert_eq!(rig.severities("s3/anna"), ["warning"]);
}
