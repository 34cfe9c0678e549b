//! The commands for file systems, with a service.

use super::{column, json, problems, refused, run};
use files_gateway::Gateway;
use files_protocol::{
    Body, ClientId, Create, Credentials, FileKind, Files, Handle, Lock, LockKind, Op, Reply,
};
use serde_json::Value;
use testbed_system::files::rig::Rig;
use testbed_system::{LIMIT, TestCluster, pattern, wait_until};

fn call(gateway: &Gateway, who: &Credentials, at: Handle, op: Op) -> Reply {
    gateway.block_on(LIMIT, gateway.call(who, at, op)).unwrap().unwrap()
}

fn make(gateway: &Gateway, who: &Credentials, dir: Handle, name: &str, kind: FileKind) -> Handle {
    call(gateway, who, dir, Op::Create(Create::new(name.as_bytes(), kind, 0o777))).child.unwrap().handle
}

/// A file of 8 KiB.
fn file(gateway: &Gateway, who: &Credentials, dir: Handle, name: &str) -> Handle {
    let file = make(gateway, who, dir, name, FileKind::File);
    gateway.block_on(LIMIT, gateway.write(who, file, Some(0), &pattern(1, 8192))).unwrap().unwrap();
    file
}

fn wait_for(cluster: &TestCluster, field: &str, value: Value) {
    wait_until(&format!("{field} to be {value}"), || json(cluster, "fs ls")[0][field] == value);
}

#[test]
fn a_served_file_system_is_stopped_rolled_back_and_removed() {
    let rig = Rig::start(1);
    let cluster = &rig.cluster;
    let (gateway, root) = rig.gateway();
    file(&gateway, &Credentials::default(), root, "kept");
    run(cluster, "snap create fs/home@s");
    file(&gateway, &Credentials::default(), root, "later");
    wait_for(cluster, "used_bytes", json!(16384));
    let said = run(cluster, "fs set home --quota 17K; fs export home --to 127.0.0.1");
    assert!(
        said.contains(&format!("retrans=5,port={} 127.0.0.1:/home /mnt", rig.services[0].nfs.port())),
        "{said}"
    );
    assert_eq!(problems(cluster), ["fs_near_quota"]);
    assert!(run(cluster, "status").contains("1 file system, 1 served; services on "));

    run(cluster, "fs unexport home --all");
    call(&gateway, &Credentials::default(), root, Op::GetAttr);
    refused(cluster, "fs rm home", "in_use", &format!("process {}", std::process::id()));
    drop(gateway);
    assert_eq!(json(cluster, "fs info home")["state"], "served");
    refused(cluster, "snap rollback fs/home@s", "in_use", "drystone fs stop home");
    assert_eq!(json(cluster, "fs stop home")["leader"], Value::Null);
    refused(cluster, "fs quota ls home", "unreachable", "drystone fs start home");
    run(cluster, "snap rollback fs/home@s; fs start home");
    wait_for(cluster, "used_bytes", json!(8192));

    run(cluster, "trash move fs/home; trash restore fs/home");
    wait_for(cluster, "state", json!("served"));
    run(cluster, "fs rm home");
    let log = run(cluster, "log");
    assert!(!["wrote /", "deleted /", "took over"].iter().any(|noise| log.contains(noise)), "{log}");
    assert!(!run(cluster, "meta backup -").contains("/services/"));
}

#[test]
fn a_quota_that_lifts_another_says_so() {
    let rig = Rig::start(1);
    let (gateway, root) = rig.gateway();
    let mkdir = |parent, name| make(&gateway, &Credentials::default(), parent, name, FileKind::Directory);
    mkdir(mkdir(root, "dept"), "project");
    mkdir(root, "dept2");

    let warnings = |tree: &str, files: &str| {
        let args = ["fs", "quota", "set", "home", "--directory", tree, "--max-files", files];
        let output = rig.cluster.command(&args).output().unwrap();
        assert!(output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert_eq!(warnings("/dept", "10"), "");
    assert_eq!(warnings("/dept2", "10"), "");
    assert!(warnings("dept2/../dept/project", "100").contains("quota of /dept ("));
    assert!(warnings("/dept", "20").contains("/dept/project"));
    assert_eq!(warnings("/dept/project", "none"), "");
}

#[test]
fn quotas_and_locks_are_listed_and_changed_and_a_check_counts_files() {
    let rig = Rig::start(1);
    let (cluster, (gateway, root)) = (&rig.cluster, rig.gateway());
    let user = &Credentials { uid: 1000, gid: 100, ..Credentials::default() };
    let locked = file(&gateway, user, make(&gateway, user, root, "d", FileKind::Directory), "f");

    let set = json(cluster, "fs quota set home --directory /d --quota 1M");
    assert_eq!((&set["path"], &set["used_bytes"]), (&json!("/d"), &json!(8192)));
    run(cluster, "fs quota set home --user 1000 --quota 2M; fs quota set home --user 1000 --max-files 5");
    run(
        cluster,
        "fs quota set home --group root --max-files 9; fs quota set home --directory d --quota none",
    );
    let all = json(cluster, "fs quota ls home");
    assert_eq!(column(&all, "kind"), ["user", "user", "group", "group"]);
    assert_eq!(json!(column(&all, "quota_files")), json!([null, 5, 9, null]));
    assert_eq!(all[1]["quota_bytes"], 2 << 20);
    refused(cluster, "fs quota set home --directory /d/f --quota 1M", "not_found", "no directory");
    refused(cluster, "fs quota set home --user no-such-user --quota 1M", "not_found", "no user");

    let client = &Credentials { client: Some(ClientId(7)), ..user.clone() };
    call(&gateway, client, root, Op::Join { verifier: 1, label: "a\u{1b}test".into() });
    let lock = Lock { owner: b"o".to_vec(), pid: 4711, kind: LockKind::Write, first: 5, last: u64::MAX };
    assert_eq!(call(&gateway, client, locked, Op::Lock { lock, reclaim: false }).body, Body::None);
    let listed = run(cluster, "fs locks home --break 0000000000000007 --dry-run; fs locks home");
    assert!(
        ["/d/f", "write", "5-end", "4711", r"a\u{1b}test"].iter().all(|it| listed.contains(it)),
        "{listed}"
    );
    run(cluster, "fs locks home --break 0000000000000007");
    assert_eq!(json(cluster, "fs locks home"), json!([]));
    let evictions = json(cluster, "fs locks home --evictions");
    assert_eq!(column(&evictions, "cause"), ["operator"]);
    assert_eq!((&evictions[0]["label"], &evictions[0]["lost_locks"]), (&json!(r"a\u{1b}test"), &json!(1)));

    let checked = json(cluster, "fs check home --free");
    assert_eq!((&checked["used_bytes"], &checked["problems"]), (&json!(8192), &json!([])));
    assert!(column(&json(cluster, "snap ls fs/home"), "hidden").iter().all(|hidden| hidden == true));
    let log = run(cluster, "log");
    let entries = [
        "set a quota in file system home (files 5, quota 2MiB, user 1000)",
        "broke locks in file system home",
    ];
    assert!(entries.iter().all(|entry| log.contains(entry)), "{log}");
}
