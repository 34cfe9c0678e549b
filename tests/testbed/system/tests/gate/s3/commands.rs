//! The commands for stores, and stores among images. Requests go through curl.

use s3_protocol::{Details, Error, ObjectName, Op};
use serde_json::{Value, json};
use std::net::TcpListener;
use std::process::Command;
use testbed_system::damage::problems_of_images;
use testbed_system::files::rig::Rig;
use testbed_system::restoring::{confirm, lose_metadata, revive, wait_for_catalogues_of};
use testbed_system::s3::rig::{S3Rig, bucket, delete, get, put};
use testbed_system::{TestCluster, pattern, said, use_short_leases, wait_until};

/// One node, with the disk `i` in pool `p`.
fn small() -> TestCluster {
    TestCluster::with_image(1, 1 << 20)
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs commands that are separated by semicolons; returns what they print.
fn script(cluster: &TestCluster, lines: &str) -> String {
    lines.split("; ").map(|line| cluster.run(line)).collect()
}

/// One field of each entry of a list.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

fn problems(cluster: &TestCluster) -> Value {
    column(&problems_of_images(cluster), "kind")
}

/// Both outputs of a command that succeeds.
fn told(cluster: &TestCluster, line: &str) -> String {
    let output = cluster.command(&words(line)).output().unwrap();
    assert!(output.status.success(), "{line}: {}", said(&output));
    String::from_utf8_lossy(&output.stdout).into_owned() + &said(&output)
}

#[track_caller]
fn assert_tells(cluster: &TestCluster, line: &str, says: &str) {
    let told = told(cluster, line);
    assert!(told.contains(says), "{line}: {told}");
}

fn free_port() -> u16 {
    support_os::ports::free_ports(1).unwrap()[0].port()
}

/// The status of `METHOD /path` in a shell that has read these lines of `s3 key create`. A PUT has a body of 5 bytes.
fn status(exports: &str, request: &str) -> u16 {
    let (method, path) = request.split_once(' ').unwrap();
    let signed = r#"--aws-sigv4 "aws:amz:$AWS_DEFAULT_REGION:s3" -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -H x-amz-content-sha256:UNSIGNED-PAYLOAD"#;
    let signed = if exports.contains("AWS_ACCESS_KEY_ID") { signed } else { "" };
    let body = if method == "PUT" && path.matches('/').count() > 1 {
        "-d hello -H content-type:text/plain"
    } else {
        ""
    };
    let curl =
        format!("curl -s --noproxy '*' -m 60 -o /dev/null -w '%{{http_code}}' -X {method} {signed} {body}");
    let output = Command::new("sh")
        .args(["-ec", &format!("{exports}\n{curl} \"$AWS_ENDPOINT_URL{path}\"")])
        .output()
        .unwrap();
    String::from_utf8_lossy(&output.stdout).parse().unwrap_or_else(|_| panic!("{request}: {}", said(&output)))
}

#[test]
fn no_two_stores_share_a_port() {
    let cluster = &small();
    cluster.refuses("s3 key ls", "invalid", "drystone s3 create");
    assert_tells(cluster, "s3 create a", "has port 9000, but no service runs; start `drystone serve`");
    assert_eq!(problems(cluster), json!(["s3_unserved"]));
    assert_tells(cluster, "status", "health ERROR");
    cluster.refuses("s3 key create u", "unreachable", "no service runs");
    let at_once = ["b", "c", "d"].map(|name| cluster.command(&["s3", "create", name]).spawn().unwrap());
    at_once.into_iter().for_each(|mut child| assert!(child.wait().unwrap().success()));
    let ports = || column(&cluster.data("s3 ls"), "port");
    assert!((9000..9004).all(|port| ports().as_array().unwrap().contains(&json!(port))), "{}", ports());
    script(cluster, "s3 rm b; s3 rm c; s3 rm d");

    cluster.refuses("s3 create b --port 9000", "in_use", "that of another store");
    cluster.refuses("s3 create b --domain a.example:9000", "invalid", "host name");
    cluster.refuses("s3 create a", "exists", "store \"a\"");
    cluster.refuses("s3 set a --keep-deleted 2d", "invalid", "a day at most");
    script(
        cluster,
        "s3 set a --domain S3.example --quota 1G; snap create s3/a@s; s3 clone a@s b; image copy s3/a s3/c",
    );
    assert_eq!(ports(), json!([9000, null, null]));
    assert_eq!(column(&cluster.data("s3 ls"), "domains"), json!([["s3.example"], [], []]));
    cluster.refuses("s3 key ls", "invalid", "give --store");

    script(cluster, "trash move s3/a; trash restore s3/a");
    assert_eq!(ports(), json!([9000, null, null]));
    script(cluster, "trash move s3/a; s3 set b --port auto");
    assert_tells(cluster, "trash restore s3/a", "`drystone s3 set --port auto a`");
    assert_eq!(ports(), json!([null, 9000, null]));
    let log = cluster.run("log");
    assert!(log.contains("set the port of store b to 9000") && !log.contains("wrote /"), "{log}");
}

#[test]
fn a_store_never_becomes_a_disk_or_a_file_system_and_outlives_a_rebuild() {
    use_short_leases();
    let mut cluster = small();
    let dir = cluster.dir.path().display().to_string();
    script(
        &cluster,
        "s3 create a --domain s3.example --max-objects 7; fs create a; snap create s3/a@s; snap create fs/a@f",
    );
    script(
        &cluster,
        &format!(
            "image export s3/a@s {dir}/store --stream; image export fs/a@f {dir}/files --stream; image export i {dir}/raw"
        ),
    );
    for (line, says) in [
        ("image rename s3/a b", "begins with s3/"),
        ("image rename s3/a fs/b", "a store cannot become"),
        ("image rename fs/a s3/b", "a file system cannot become"),
        ("image clone s3/a@s fs/b", "a store cannot become"),
        ("image copy i s3/b", "those of stores"),
        ("image resize s3/a --size 1G", "drystone s3 set"),
        ("image export s3/a DIR/none", "it is a store"),
        ("image import DIR/store fs/b --pool p", "a store cannot become"),
        ("image import DIR/files s3/b --pool p", "a file system cannot become"),
        ("image import DIR/raw s3/b --pool p", "drystone s3 create"),
        ("attach show s3/a --for qemu", "drystone s3 info a"),
    ] {
        cluster.refuses(&line.replace("DIR", &dir), "invalid", says);
    }
    cluster.refuses("image create s3/b --size 1M", "not_found", "drystone s3 create");
    cluster.refuses("s3 info i", "not_found", "drystone s3 ls");
    assert_eq!(
        [cluster.names("image ls"), cluster.names("fs ls"), cluster.names("snap ls s3/a")],
        [["i"], ["a"], ["s"]]
    );

    let before = cluster.data("s3 ls");
    wait_for_catalogues_of(&cluster, 0..1);
    cluster.fleet.stop_all().unwrap();
    lose_metadata(&cluster, 0);
    revive(&cluster, 0, &["rebuild"]);
    cluster.fleet.start_all().unwrap();
    confirm(&cluster);
    assert_eq!(cluster.data("s3 ls"), before);

    cluster.ok(&["meta", "put", "/services/1", r#"{"host":"far","version":"","may_lead":true,"s3":{}}"#]);
    cluster.refuses("cluster secure --dry-run", "invalid", "no service (far) runs on a node's host");
}

#[test]
fn a_key_reaches_what_it_owns_or_is_allowed() {
    let rig = S3Rig::on(small(), 1, false);
    let cluster = &rig.cluster;
    let (anna, guest) =
        (&cluster.run("s3 key create anna"), &cluster.run("s3 key create guest --no-buckets"));
    let nobody = &format!("AWS_ENDPOINT_URL={}", rig.endpoint(0));
    let made = ["PUT /photos", "PUT /photos/web/a", "PUT /photos/own"].map(|request| status(anna, request));
    assert_eq!((made, status(guest, "PUT /mine")), ([200; 3], 403));
    assert_eq!(status(&cluster.run("s3 key create spare --no-buckets"), "PUT /mine"), 403);
    assert_eq!(status(&cluster.run("s3 key create spare"), "PUT /mine"), 403);
    let requests = [
        "GET /photos/web/a",
        "GET /photos?prefix=web%2F",
        "PUT /photos/web/b",
        "GET /photos/own",
        "GET /photos",
    ];
    let may = |who: &str| requests.map(|request| u8::from(status(who, request) == 200));
    assert_eq!([may(guest), may(nobody)], [[0; 5]; 2]);
    cluster.run("s3 allow photos/web/ --to guest --read-only");
    assert_eq!([may(guest), may(nobody)], [[1, 1, 0, 0, 0], [0; 5]]);
    script(cluster, "s3 allow photos/web/ --to guest; s3 allow photos/web/ --public");
    assert_eq!([may(guest), may(nobody)], [[1, 1, 1, 0, 0], [1, 0, 0, 0, 0]]);
    assert_eq!(column(&cluster.data("s3 bucket info photos")["allowed"], "user"), json!(["guest", null]));
    cluster.refuses("s3 disallow photos --to guest", "invalid", "begin with 'web/'");
    cluster.refuses("s3 allow photos --to gust", "not_found", "drystone s3 key ls");
    cluster.refuses("s3 allow photos/*/a/ --public", "invalid", "without '*'");
    cluster.refuses("s3 allow photos/2031 --public", "invalid", "write photos/2031/ for that folder");
    script(
        cluster,
        "s3 disallow photos/web/ --public; s3 allow photos --to guest; s3 disallow photos/web/ --to guest",
    );
    assert_eq!([may(guest), may(nobody)], [[1; 5], [0; 5]]);

    cluster.run("s3 bucket set photos --max-objects 3");
    assert_eq!(status(anna, "PUT /photos/more"), 403);
    script(
        cluster,
        "s3 bucket set photos --max-objects none --owner guest; s3 bucket create vault --owner anna --lock",
    );
    assert_eq!(
        [status(guest, "PUT /photos/more"), status(anna, "GET /photos"), status(anna, "PUT /vault/a")],
        [200, 403, 200]
    );
    cluster.refuses("s3 bucket create vault --owner guest", "exists", "vault");
    cluster.refuses("s3 bucket rm vault --with-objects", "invalid", "object lock");
    cluster.refuses("s3 bucket rm photos", "invalid", "4 objects");
    cluster.run("s3 bucket rm s3://photos --with-objects");
    assert_eq!(cluster.names("s3 bucket ls"), ["vault"]);
    let name = ObjectName::new(rig.client().block_on(async |store| bucket(&store, "parts").await), "a\u{1b}");
    rig.client()
        .call::<s3_protocol::UploadId>(Op::CreateUpload { name, details: Details::default(), checksum: None })
        .unwrap();
    assert_tells(cluster, "s3 bucket info parts", r"a\u{1b}");

    let file = cluster.dir.path().join("old.secret");
    std::fs::write(&file, "an old secret\n").unwrap();
    let import = format!("s3 key create anna --access-key OLD --secret-file {}", file.display());
    assert!(!told(cluster, &import).contains("an old secret"));
    cluster.refuses(&import, "exists", "OLD");
    let old = &format!("{anna}\nAWS_ACCESS_KEY_ID=OLD AWS_SECRET_ACCESS_KEY='an old secret'");
    assert_eq!(status(old, "GET /vault/a"), 200);

    std::fs::write(&file, "a pasted secret \n").unwrap();
    let import = import.replace("OLD", "PASTED");
    cluster.run(&import);
    let pasted = &format!("{anna}\nAWS_ACCESS_KEY_ID=PASTED AWS_SECRET_ACCESS_KEY='a pasted secret'");
    assert_eq!(status(pasted, "GET /vault/a"), 200);

    cluster.refuses("s3 key rm anna", "invalid", "name one of");
    script(cluster, "s3 key rm OLD; s3 key rm PASTED; s3 key rm guest");
    assert_eq!(
        [status(old, "GET /vault/a"), status(anna, "GET /vault/a"), status(guest, "GET /")],
        [403, 200, 403]
    );

    let actions = column(&cluster.data("log"), "action").to_string();
    for action in words(
        "created_access_key removed_access_key created_bucket changed_bucket removed_bucket allowed disallowed",
    ) {
        assert!(actions.contains(&format!("\"{action}\"")), "{action}: {actions}");
    }
    let secret = anna.lines().find_map(|line| line.strip_prefix("export AWS_SECRET_ACCESS_KEY=")).unwrap();
    let shown = script(cluster, "log; --json s3 key ls; meta backup -") + &cluster.data("log").to_string();
    assert!(
        !shown.contains(secret) && !shown.contains("an old secret") && !shown.contains("deleted /"),
        "{shown}"
    );
}

#[test]
fn a_coded_store_is_cloned_sent_and_rolled_back() {
    let cluster = TestCluster::start(3);
    cluster.run("pool create p --ec 2+1 --pgs 4");
    let (rig, there, bytes) = (S3Rig::on(cluster, 1, false), small(), pattern(1, 300_000));
    let cluster = &rig.cluster;
    let id = rig.client().block_on(async |store| bucket(&store, "one").await);
    let write = |key| rig.client().block_on(async |store| put(&store, id, key, &bytes).await.unwrap());
    let has = |rig: &S3Rig, name| {
        ["early", "late"].map(|key| {
            rig.client_of(name).block_on(async |store| get(&store, "one", key).await) == Ok(bytes.clone())
        })
    };
    write("early");
    cluster.run("snap create s3/main@s");
    write("late");
    script(
        cluster,
        &format!("s3 clone main@s old; image send s3/main --to {} --pool p", there.fleet.cluster_flag()),
    );
    assert_eq!(has(&rig, "old"), [true, false]);
    assert_eq!(
        [&cluster.data("s3 check main --free")["objects"], &cluster.data("s3 check main@s")["objects"]],
        [2, 1]
    );

    cluster.refuses("snap rollback s3/main@s", "in_use", "drystone s3 stop main");
    cluster.run("s3 stop main");
    assert_eq!(problems(cluster), json!(["s3_stopped"]));
    cluster.refuses("s3 bucket ls --store main", "unreachable", "drystone s3 start main");
    script(cluster, "snap rollback s3/main@s; s3 start main");
    assert_eq!(has(&rig, "main"), [true, false]);
    script(cluster, "s3 rename old older; s3 rm older");
    assert_eq!(cluster.names("s3 ls"), ["main"]);

    let copy = there.data("s3 info");
    assert_eq!((&copy["state"], &copy["port"]), (&json!("stopped"), &Value::Null));
    there.run("s3 start main");
    assert_eq!(has(&S3Rig::on(there, 1, false), "main"), [true, true]);
}

#[test]
fn status_names_a_port_in_use_and_a_quota_and_a_full_pool_lets_keys_and_buckets_go() {
    let mut rig = S3Rig::on(small(), 1, false);
    let port = free_port();
    rig.stop(0);
    #[allow(clippy::disallowed_methods, reason = "another program")]
    let other = TcpListener::bind((rig.address(0).ip(), port)).unwrap();
    rig.cluster.run(&format!("s3 set main --port {port}"));
    rig.port = port;
    rig.start_service(0);
    wait_until("the failure to be known", || problems(&rig.cluster) == json!(["s3_unanswered"]));
    assert_tells(&rig.cluster, "explain image s3/main", "drystone s3 set --port PORT main");

    drop(other);
    rig.stop(0);
    rig.start_service(0);
    let cluster = &rig.cluster;
    let client = rig.client();
    wait_until("the port to be taken", || problems(cluster) == json!([]));
    assert_eq!(cluster.data("s3 info")["endpoint"], format!("http://{}:{port}", rig.address(0).ip()));
    assert_tells(cluster, "status", "1 S3 store, 1 served");

    let (id, bytes) = (client.block_on(async |store| bucket(&store, "one").await), pattern(1, 1 << 20));
    let write = |key: &str| client.block_on(async |store| put(&store, id, key, &bytes).await).map(drop);
    write("first").unwrap();
    cluster.run("s3 set main --quota 1100K");
    wait_until("the leader to report", || problems(cluster) == json!(["s3_near_quota"]));
    script(cluster, "s3 set main --quota none; set nearfull 6%; set backfillfull 6%; set full 6%");
    let mut number = 0;
    // The nodes refuse data at once. The leader hears of that a moment later, and only then refuses an empty object.
    let write_empty = || client.block_on(async |store| put(&store, id, "empty", &[]).await).map(drop);
    wait_until("the leader to know that the pool is full", || {
        number += 1;
        write(&number.to_string()) == Err(Error::NoSpace) && write_empty() == Err(Error::NoSpace)
    });
    client.block_on(async |store| delete(&store, id, "first").await).unwrap();
    script(cluster, "s3 key rm owner; s3 bucket rm one --with-objects");
    // A full pool takes no new key or bucket, and the deleted objects are freed in the background.
    let creates_key = || cluster.command(&words("s3 key create probe")).output().unwrap().status.success();
    wait_until("room for a key", creates_key);
    let id = client.block_on(async |store| bucket(&store, "two").await);
    wait_until("room", || client.block_on(async |store| put(&store, id, "new", &bytes).await).is_ok());
    assert_eq!(cluster.data("s3 check")["objects"], 1);
}

#[test]
fn in_a_closed_cluster_a_user_administers_its_own_stores() {
    let mut cluster = TestCluster::prepared(1);
    cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();
    let (secret, port) = (cluster.fleet.nodes[0].dir.join("secret"), free_port());
    let mut rig = Rig::unstarted(cluster, Some(secret.clone()), 1);
    rig.services[0].flags = vec!["--s3".into(), "127.0.0.1".into()];
    rig.start_service(0);
    let file = |name: &str| if name == "root" { secret.clone() } else { rig.cluster.dir.path().join(name) };
    let run = |key: &str, line: &str| {
        rig.cluster.command(&words(line)).env("DRYSTONE_KEY_FILE", file(key)).output().unwrap()
    };
    let ok = |key: &str, line: &str| {
        let output = run(key, line);
        assert!(output.status.success(), "{line}: {}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    ok("root", "pool create p --copies 1 --pgs 4");
    for (name, flags) in [
        ("own", "--image s3/main"),
        ("reader", "--image s3/* --read-only"),
        ("other", "--image s3/b --image s*"),
    ] {
        ok("root", &format!("key create {name} --output {} {flags}", file(name).display()));
    }
    wait_until("the service", || ok("root", "cluster service-address").contains("127.0.0.1"));
    ok("own", &format!("s3 create main --port {port}"));
    let anna = &ok("own", "s3 key create anna");
    ok("own", "s3 bucket create one --owner anna");
    assert_eq!(status(anna, "PUT /one/a"), 200);
    assert!(ok("reader", "s3 bucket ls").contains("anna"));
    for (key, line, kind) in [
        ("reader", "s3 key create eve", "denied"),
        ("own", "s3 repair main", "denied"),
        ("other", "s3 key ls --store main", "not_found"),
        ("other", &format!("s3 create b --port {port}"), "in_use"),
    ] {
        let said = said(&run(key, &format!("--json {line}")));
        assert!(said.contains(&format!("\"kind\":\"{kind}\"")), "{line}: {said}");
    }
    let log = ok("root", "log --key own");
    assert!(log.contains("created a bucket in store main (bucket one, owner anna)"), "{log}");
}
