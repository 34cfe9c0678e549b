//! A tenant's key is confined, edited, suspended and removed.

use client::{OpenMode, Options};
use drystone::{KeySource, blocking};
use s3_protocol::{BeginReply, BeginRequest, BucketSetting, Op};
use serde_json::{Value, json};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use testbed_system::api::{Answer, ApiRig};
use testbed_system::{failure, pattern, said, wait_until};

const MIB: usize = 1 << 20;

/// Runs commands that are separated by semicolons, and returns all that the last one prints.
#[track_caller]
fn run_all(lines: &str, command: impl Fn(&str) -> Command) -> String {
    let mut printed = String::new();
    for line in lines.split("; ") {
        let output = command(line).output().unwrap();
        printed = said(&output);
        assert!(output.status.success(), "{line}: {printed}");
    }
    printed
}

#[track_caller]
fn root(rig: &ApiRig, lines: &str) -> String {
    run_all(lines, |line| rig.command(line))
}

struct Tenant<'a> {
    rig: &'a ApiRig,
    file: PathBuf,
}

impl<'a> Tenant<'a> {
    fn new(rig: &'a ApiRig, name: &str, flags: &str) -> Self {
        let file = rig.cluster.dir.path().join(name);
        rig.ok(&format!("key create {name} {flags} --output {}", file.display()));
        Self { rig, file }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.rig.command(line);
        command.env("DRYSTONE_KEY_FILE", &self.file);
        command
    }

    #[track_caller]
    fn ok(&self, lines: &str) -> String {
        run_all(lines, |line| self.command(line))
    }

    #[track_caller]
    fn is_denied(&self, lines: &str) {
        for line in lines.split("; ") {
            let printed = said(&self.command(&format!("--json {line}")).output().unwrap());
            assert!(printed.contains(r#""kind":"denied""#), "{line}: {printed}");
        }
    }

    fn open(&self, image: &str) -> blocking::Image {
        let nodes = self.rig.cluster.fleet.controls();
        let client =
            blocking::Cluster::connect_with_key(&nodes, Options::default(), KeySource::file(&self.file));
        client.unwrap().open(image, OpenMode::ReadWrite).unwrap()
    }
}

fn listed(rig: &ApiRig, listing: &str, name: &str) -> Value {
    let all = rig.json(listing);
    all.as_array().unwrap().iter().find(|item| item["name"] == name).cloned().unwrap_or_default()
}

#[test]
fn a_client_uses_what_it_cannot_configure() {
    let rig = ApiRig::closed(1);
    root(
        &rig,
        "image create vm --size 1M; image create other --size 1M; snap create vm@s; fs create a; s3 create a --port none",
    );
    let anna = Tenant::new(&rig, "anna", "--role client --image vm* --image fs/a --image s3/a");

    let disk = anna.open("vm");
    disk.write_at(0, &pattern(1, MIB)).unwrap();
    assert!(anna.command("image export vm -").output().unwrap().stdout == pattern(1, MIB));
    wait_until("the export's snapshot to go", || rig.json("snap ls vm").as_array().unwrap().len() == 1);
    assert!(!anna.ok("pool ls; fs quota ls a; image ls").contains("other"));
    anna.ok("s3 key create app; s3 bucket create photos --owner app");
    anna.is_denied(
        "status; log; image create vm2 --size 1M; image resize vm --size 2M; image rm vm; snap create vm@t; snap rm vm@s; \
         image label vm a=b; fs set a --quota 1G; fs export a --to 127.0.0.1; s3 set a --port 9999; s3 bucket set photos --quota 1G",
    );

    // The node and the leader refuse also a program that makes no check of its own.
    let key = KeySource::file(&anna.file);
    let contact = admin_cluster::cluster::Contact {
        cluster: Some(rig.cluster.fleet.cluster_flag()),
        key: key.clone(),
        ..Default::default()
    };
    let mut cluster = contact.connect().unwrap();
    let image = cluster.image("s3/a").unwrap().id;
    let change = meta::txn::files::FsChange::Quota { bytes: Some(0), files: None };
    let refusal = cluster.edit::<Value>(meta::txn::edit::Edit::FileSystem { image, change }).unwrap_err();
    assert_eq!(admin_cluster::Failure::kind(&refusal), admin_cluster::Kind::Denied);

    let mut config = files_gateway::ClientConfig::new(rig.cluster.fleet.controls(), "test".to_owned());
    config.key = key;
    let store = s3_gateway::BlockingClient::connect(&config, image).unwrap();
    let begun: BeginReply =
        store.call(Op::Begin(BeginRequest { bucket: Some("photos".into()), ..Default::default() })).unwrap();
    let lift =
        Op::SetBucket { bucket: begun.bucket.unwrap().id, setting: BucketSetting::Quota(Default::default()) };
    assert_eq!(store.call::<()>(lift), Err(s3_protocol::Error::Denied));
}

#[test]
fn an_edit_changes_only_what_it_names_and_growth_is_warned_of_and_recorded() {
    let rig = ApiRig::closed(1);
    root(
        &rig,
        "pool create q --copies 1 --pgs 1; key create k --pool p --pool q --image a* --iops 50; pool rm q --keep-key-rights",
    );
    let mut expected = listed(&rig, "key ls", "k");
    for (flags, field, value, grows) in [
        ("--read-only", "read_only", json!(true), false),
        ("--also-read p/base", "also_read", json!(["p/base"]), true),
        ("--image ab*", "images", json!(["a*", "ab*"]), false),
        ("--remove-image a*", "images", json!(["ab*"]), false),
        ("--remove-pool q", "pools", json!(["p"]), false),
        ("--read-write", "read_only", json!(false), true),
        ("--role client", "role", json!("client"), false),
        ("--role user", "role", json!("user"), true),
        ("--suspend", "suspended", json!(true), false),
    ] {
        assert_eq!(root(&rig, &format!("key edit k {flags}")).contains("WARNING"), grows, "{flags}");
        expected[field] = value;
        assert_eq!(listed(&rig, "key ls", "k"), expected, "{flags}");
    }

    for flags in
        ["", "--remove-image ab*", "--remove-pool p", "--remove-image b", "--suspend --resume", "--pool none"]
    {
        failure(rig.command(&format!("key edit k {flags}")));
    }
    assert_eq!(listed(&rig, "key ls", "k"), expected);

    assert!(root(&rig, "--json key replace-rights k --all-images --read-only").contains("WARNING"));
    let replaced = listed(&rig, "key ls", "k");
    assert_eq!(
        json!([replaced["images"], replaced["suspended"], replaced["limits"]["iops"]]),
        json!([[], true, 50])
    );
    assert!(rig.json("log -n 1")[0]["caller"].is_null());

    rig.admin().post("key/edit", json!({"name": "k", "resume": true, "pools": ["p"]})).ok();
    let entry = &rig.json("log k -n 1")[0];
    assert_eq!(entry["caller"], "127.0.0.1");
    assert_eq!(entry["details"]["old_rights"], "suspended; otherwise reads all images in all pools");
    assert_eq!(entry["details"]["rights"], "reads all images in pool p");
}

#[test]
fn new_disks_get_the_limits_of_their_pool_and_their_keys() {
    let rig = ApiRig::closed(1);
    root(
        &rig,
        "pool create slow --copies 1 --pgs 1 --iops 300; image create p/a-old --size 1M; snap create a-old@s",
    );
    let anna = Tenant::new(&rig, "anna", "--image a-* --iops 500 --bandwidth 64MiB");
    let file = rig.cluster.dir.path().join("raw");
    std::fs::write(&file, pattern(1, 4096)).unwrap();

    anna.ok(
        "image create p/a-new --size 1M; image create slow/a-both --size 1M; image clone a-old@s a-clone",
    );
    anna.ok(&format!("image import {} a-import --pool p; image copy a-old a-copy", file.display()));
    anna.ok("image create p/a-moved --size 1M; image move a-moved --pool slow");
    anna.is_denied("image set a-new --iops 0; key edit anna --iops 0; pool set slow --iops 0");
    root(
        &rig,
        "image create p/a-given --size 1M; image create p/b --size 1M; image create slow/b-slow --size 1M",
    );
    root(
        &rig,
        "key edit anna --iops 0; image create p/a-later --size 1M; key rm anna; image create p/a-last --size 1M",
    );

    for (names, iops, mib) in [
        ("a-old b a-last", 0, 0),
        ("a-new a-clone a-copy a-import a-given", 500, 64),
        ("a-both a-moved", 300, 64),
        ("b-slow", 300, 0),
        ("a-later", 0, 64),
    ] {
        for name in names.split(' ') {
            let limits = &rig.json(&format!("image info {name}"))["limits"];
            let found = ["iops", "bytes_per_second"].map(|field| limits[field].as_u64().unwrap_or(0));
            assert_eq!(found, [iops, mib << 20], "{name}");
        }
    }
}

#[test]
fn a_suspended_key_loses_its_connections_until_it_is_resumed() {
    let rig = ApiRig::closed(1);
    let anna = Tenant::new(&rig, "anna", "--pool p");
    let api = rig.client(std::fs::read_to_string(&anna.file).unwrap().trim());
    anna.ok("image create vm --size 1M");
    let disk = anna.open("vm");
    disk.write_at(0, &pattern(1, MIB)).unwrap();
    api.get("images").ok();

    rig.ok("key edit anna --suspend");
    wait_until("the API to refuse the key", || api.get("images").status == 401);
    anna.is_denied("image ls");
    assert!(disk.write_at(0, &pattern(2, MIB)).is_err());
    assert_eq!(listed(&rig, "key ls", "anna")["connected"], json!([]));

    rig.ok("key edit anna --resume");
    wait_until("the API to accept the key", || api.get("images").status == 200);
    assert!(anna.command("image export vm -").output().unwrap().stdout == pattern(1, MIB));
    wait_until("the open disk to work again", || disk.write_at(0, &pattern(3, MIB)).is_ok());
}

#[test]
fn a_removal_names_the_access_that_outlives_the_key_or_revokes_it() {
    let rig = ApiRig::closed(1);
    for name in ["anna", "bob"] {
        Tenant::new(&rig, name, &format!("--image fs/{name} --image s3/{name} --image fs/shared")).ok(&format!(
            "fs create {name} --export 127.0.0.7; s3 create {name} --port none; s3 key create app --store {name}"
        ));
    }
    root(
        &rig,
        "fs create shared --export 127.0.0.7; key create host --all-images; key create boss --role admin",
    );
    let is_exported = |name: &str| rig.ok(&format!("fs exports {name}")).contains("127.0.0.7");
    let access_keys = |name: &str| rig.json(&format!("s3 key ls --store {name}"));
    failure(rig.command("key rm boss --revoke-access"));

    let revocation_fails = |name: &str, reason: &str| {
        let output = rig.command(&format!("--json key rm {name} --revoke-access")).output().unwrap();
        assert!(!output.status.success() && said(&output).contains(reason), "{}", said(&output));
        assert_eq!(listed(&rig, "key ls", name)["suspended"], true);
    };
    root(&rig, "key create app --image fs/bob --image s3/bob");
    root(&rig, "fs create common --export 127.0.0.7; key create reader --read-only --image fs/common");
    revocation_fails("app", "key bob owns it too");
    revocation_fails("reader", "could only read it");
    assert!(is_exported("bob") && is_exported("common"));

    root(&rig, "key rm app --keep-access; key rm reader --revoke-access --force");
    assert!(is_exported("bob") && !is_exported("common"));

    root(&rig, "s3 stop anna");
    revocation_fails("anna", "it is stopped");
    root(&rig, "s3 start anna");
    revocation_fails("anna", "key bob owns it too");
    root(
        &rig,
        "key edit anna --remove-image fs/shared; key rm anna --revoke-access; key rm host --keep-access",
    );
    assert!(listed(&rig, "key ls", "anna").is_null());
    assert_eq!(access_keys("anna"), json!([]));

    assert!(failure(rig.command("key rm bob")).contains("--revoke-access or --keep-access"));
    assert_eq!(listed(&rig, "key ls", "bob")["suspended"], true);

    let printed = root(&rig, "--json key rm bob --keep-access");
    assert!(printed.contains(access_keys("bob")[0]["access_key"].as_str().unwrap()), "{printed}");
    assert!(printed.contains("127.0.0.7") && !printed.contains("anna"), "{printed}");
    assert_eq!(["anna", "bob", "shared"].map(is_exported), [false, true, true]);
}

#[test]
fn an_export_in_the_trash_is_revoked_too_and_does_not_return_with_its_file_system() {
    let rig = ApiRig::closed(1);
    Tenant::new(&rig, "anna", "--image fs/anna")
        .ok("fs create anna --export 127.0.0.7; trash move fs/anna --force");
    assert!(failure(rig.command("key rm anna")).contains("127.0.0.7"));

    root(&rig, "key rm anna --revoke-access; trash restore fs/anna");
    assert!(!rig.ok("fs exports anna").contains("127.0.0.7"));
}

#[test]
fn an_upload_whose_key_is_removed_is_refused_and_leaves_no_usable_image() {
    let rig = ApiRig::closed(1);
    let anna = Tenant::new(&rig, "anna", "--pool p");
    let api = rig.client(std::fs::read_to_string(&anna.file).unwrap().trim());
    let data = pattern(1, MIB);

    let mut command = anna.command("--json image import - piped --pool p");
    let mut import =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut pipe = import.stdin.take().unwrap();
    let length = format!("Content-Length: {}", MIB + 4096);
    let mut upload = api.begin("POST", "image/import?name=posted&pool=p", &[&length]);
    pipe.write_all(&data).unwrap();
    upload.write_all(&data).unwrap();
    wait_until("both imports to have their images open", || {
        ["piped", "posted"].iter().all(|name| listed(&rig, "image ls", name)["users"][0].is_object())
    });

    rig.ok("key rm anna");
    wait_until("the key to be refused", || api.get("images").status == 401);
    pipe.write_all(&data[..4096]).unwrap();
    upload.write_all(&data[..4096]).unwrap();
    drop(pipe);

    let printed = said(&import.wait_with_output().unwrap());
    assert!(
        printed.contains(r#""kind":"denied""#) && printed.contains("does not know this key"),
        "{printed}"
    );
    Answer::read(upload).refuses(403, "denied", "drystone key ls");
    for name in ["piped", "posted"] {
        assert_eq!(listed(&rig, "image ls", name)["state"], "importing");
        rig.ok(&format!("image rm {name}"));
    }
}
