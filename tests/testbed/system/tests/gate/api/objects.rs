//! Browsing a bucket.

use serde_json::{Value, json};
use std::io::Write;
use std::net::TcpStream;
use testbed_system::api::{Answer, ApiRig, Client};
use testbed_system::hosts::isolated;
use testbed_system::{failure, pattern, wait_until};

const PAGE: &[u8] = b"<script>alert(1)</script>";

fn with_bucket(port: &str) -> ApiRig {
    let rig = ApiRig::closed(1);
    rig.ok(&format!("s3 create main --port {port} --user anna --bucket photos"));
    rig
}

fn put(client: &Client, key: &str, data: &[u8]) -> Answer {
    client.send("POST", &format!("s3/object-put?store=main&bucket=photos&key={key}"), &[], data)
}

fn object(key: &str) -> Value {
    json!({"store": "main", "bucket": "photos", "key": key})
}

/// The names on all pages, with one on each.
fn names(client: &Client, query: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut after = String::new();
    loop {
        let page = client.get(&format!("objects?bucket=photos&limit=1&{query}{after}")).ok();
        names.extend(page["folders"][0].as_str().or(page["objects"][0]["key"].as_str()).map(str::to_owned));
        let Some(next) = page["next"].as_str() else { return names };
        after = format!("&after={next}");
    }
}

/// Sends the first half of an upload.
fn begin_upload(client: &Client, key: &str, half: &[u8]) -> TcpStream {
    let length = format!("Content-Length: {}", 2 * half.len());
    let mut stream = client.begin("POST", &format!("s3/object-put?bucket=photos&key={key}"), &[&length]);
    stream.write_all(half).unwrap();
    wait_until("the first half to arrive", || {
        client.get("tasks/own?search=running").ok()["items"][0]["progress"]["done"] == half.len()
    });
    stream
}

#[test]
fn folders_and_versions_are_listed_downloaded_and_deleted() {
    let rig = with_bucket("none");
    let api = rig.with_key("app --all-images --role client");
    let data = pattern(1, 3 << 20)[7..].to_vec();
    rig.admin().post("s3/bucket-set", json!({"name": "photos", "versioning": "enabled"})).ok();

    let first = put(&api, "a/x", &data).ok();
    assert_eq!(put(&api, "a/x", b"abc").ok()["etag"], "900150983cd24fb0d6963f7d28e17f72");
    for key in ["a/b/", "z"] {
        put(&api, key, b"").ok();
    }
    put(&api, "z&no_replace=true", b"1").refuses(409, "exists", "photos/z");
    put(&api, "y&size=2", b"1").refuses(400, "invalid", "its size is 2");
    put(&api, "", b"1").refuses(400, "invalid", "1024 bytes");
    assert_eq!(names(&api, ""), ["a/", "z"]);
    assert_eq!(names(&api, "recursive=true"), ["a/b/", "a/x", "z"]);
    api.get("objects?bucket=photos&after=x").refuses(400, "invalid", "after");

    api.post("s3/object-rm", object("a/x")).ok();
    api.post("s3/object-get", object("a/x")).refuses(404, "not_found", "a/x");
    assert_eq!(names(&api, "prefix=a/&versions=true"), ["a/b/", "a/x", "a/x", "a/x"]);
    let version = |of: &Value| json!({"bucket": "photos", "key": "a/x", "version": of["version"]});
    let old = api.post("s3/object-get", version(&first));
    assert!(old.is_whole && old.body == data);

    let marker = &api.get("objects?bucket=photos&prefix=a/x&versions=true").ok()["objects"][0];
    assert_eq!(marker["delete_marker"], true);
    let plan = api.post("s3/object-rm?dry_run=true", version(marker)).ok();
    rig.ok(&format!("{} --yes", plan["command"].as_str().unwrap().trim_start_matches("drystone")));

    let file = rig.cluster.dir.path().join("copy").display().to_string();
    rig.ok(&format!("s3 object get photos a/x {file}"));
    assert!(failure(rig.command(&format!("s3 object get photos z {file}"))).contains("exists"));
    rig.ok(&format!("s3 object put {file} photos copy"));
    assert_eq!(rig.ok("s3 object get photos copy -"), "abc");

    put(&api, "copy2", b"1").ok();
    let several =
        |keys: Value| json!({"bucket": "photos", "key": "a/", "more_keys": keys, "recursive": true});
    api.post("s3/object-rm", several(json!(["cop"]))).refuses(404, "not_found", "photos/cop");
    let plan = api.post("s3/object-rm?dry_run=true", several(json!(["copy", "a/x"]))).ok();
    assert_eq!(plan["what"], "delete 3 objects in bucket photos");
    rig.ok(&format!("{} --yes", plan["command"].as_str().unwrap().trim_start_matches("drystone")));
    assert_eq!(names(&api, "recursive=true"), ["copy2", "z"]);
}

#[test]
fn old_versions_and_deleted_objects_are_restored() {
    let rig = with_bucket("none");
    let api = rig.admin();
    let restore = |body: Value| api.post("s3/object-restore", body);
    put(&api, "a/x", b"first").ok();
    restore(object("a/x")).refuses(400, "invalid", "never had versioning");

    rig.ok("s3 bucket set photos --versioning enabled");
    let second = put(&api, "a/x", b"second").ok();
    let version = |id: &Value| json!({"bucket": "photos", "key": "a/x", "version": id});
    restore(version(&second["version"])).refuses(400, "invalid", "the current version");
    restore(version(&json!("null"))).ok();
    assert_eq!(rig.ok("s3 object get photos a/x -"), "first");
    assert_eq!(api.post("s3/object-get", version(&second["version"])).body, b"second");

    for key in ["a/xy", "b/z"] {
        put(&api, key, b"1").ok();
    }
    rig.ok("s3 object rm photos a/ --recursive --yes");
    assert_eq!(api.get("objects?bucket=photos&versions=true").ok()["deleted_folders"], json!(["a/"]));
    restore(object("a/x")).ok();
    restore(object("a/x")).refuses(400, "invalid", "nothing that still has a version");
    assert_eq!(names(&api, "recursive=true"), ["a/x", "b/z"]);

    restore(json!({"bucket": "photos", "key": "a", "recursive": true})).refuses(400, "invalid", "slash");
    rig.ok("s3 object restore photos a/ --recursive --deleted-within 1h --yes");
    assert_eq!(names(&api, "recursive=true"), ["a/x", "a/xy", "b/z"]);

    let again = "b/z&no_replace=true&accept_identical=true";
    put(&api, again, b"1").ok();
    put(&api, again, b"2").refuses(409, "exists", "photos/b/z");
    assert_eq!(names(&api, "prefix=b/&versions=true"), ["b/z"]);
}

#[test]
fn a_browser_gets_an_object_only_as_an_attachment_and_only_that_one() {
    isolated(|| {
        let rig = with_bucket("auto");
        let api = rig.admin();
        let browser = rig.client("");
        put(&api, "a/%3Cb%3E+%C3%A9%2B%26%0D%0A.html&content_type=text/html", PAGE).ok();
        put(&api, "other", b"secret").ok();
        let page = object("a/<b> é+&\r\n.html");

        let url = format!("/{}", api.post("download/ticket", page.clone()).ok()["url"].as_str().unwrap());
        let saved = browser.get(&url);
        let attachment = "attachment; filename*=utf-8''%3cb%3e%20%c3%a9%2b%26%0d%0a.html";
        assert_eq!(saved.body, PAGE);
        for words in [attachment, "application/octet-stream", "policy: sandbox", "nosniff"] {
            assert!(saved.head.contains(words), "{}", saved.head);
        }

        let ticket = url.split_once("ticket=").unwrap().1;
        browser
            .get(&format!("download?bucket=photos&key=other&store=main&ticket={ticket}"))
            .refuses(401, "denied", "");
        api.post("download/ticket", object("missing")).refuses(404, "not_found", "missing");

        let link = api.post("s3/object-share", page).ok();
        let (host, path) =
            link["url"].as_str().unwrap().trim_start_matches("http://").split_once('/').unwrap();
        let s3 = Client { address: host.parse().unwrap(), key: String::new() };
        let shared = s3.get(&format!("/{path}"));
        assert!(shared.body == PAGE && shared.head.contains(attachment), "{}", shared.head);
        rig.ok("s3 set main --domain s3.example.com");
        let named = api.post("s3/object-share", object("other")).ok();
        let origin = format!("http://s3.example.com:{}/photos/other?", s3.address.port());
        assert!(named["url"].as_str().unwrap().starts_with(&origin), "{named}");

        rig.ok("s3 key rm anna --yes");
        assert_eq!(s3.get(&format!("/{path}")).status, 403);
        api.post("s3/object-share", object("other")).refuses(400, "invalid", "no access key");

        for (route, status) in [("s3/allow", 200), ("s3/disallow", 403)] {
            api.post(route, json!({"path": "photos", "public": true})).ok();
            assert_eq!(s3.get("/photos/other").status, status);
            assert_eq!(api.get("buckets").ok()["items"][0]["public"], status == 200);
        }
    });
}

#[test]
fn rights_and_quotas_hold_and_a_failed_upload_leaves_nothing() {
    let rig = with_bucket("none");
    let tenant = rig.with_key("tenant --image s3/main");
    let reader = rig.with_key("reader --all-images --read-only");
    put(&tenant, "a", b"old").ok();
    put(&reader, "a", b"new").refuses(403, "denied", "read-only");
    for (flags, status) in [("other --image vm*", 404), ("watch --role monitor", 403)] {
        let client = rig.with_key(flags);
        assert_eq!(client.get("objects?store=main&bucket=photos").status, status, "{flags}");
        assert_eq!(client.post("download/ticket", object("a")).status, status, "{flags}");
    }

    let half = pattern(2, 1 << 20);
    drop(begin_upload(&tenant, "a", &half));
    wait_until("the cut upload to end", || tenant.listed("tasks/own", "state") == ["cancelled"]);

    rig.ok("s3 bucket set photos --quota 3M");
    put(&tenant, "b&size=4000000&dry_run=true", b"").refuses(409, "full", "quota");

    let ticket = tenant.post("download/ticket", object("a")).ok();
    let mut upload = begin_upload(&tenant, "a", &half);
    rig.ok("key rm tenant --keep-access --yes");
    wait_until("the key to be refused", || tenant.get("session").status == 401);
    upload.write_all(&half).unwrap();
    Answer::read(upload).refuses(401, "denied", "cannot store photos/a");
    rig.client("").get(&format!("/{}", ticket["url"].as_str().unwrap())).refuses(401, "denied", "");

    assert_eq!(reader.post("s3/object-get", object("a")).body, b"old");
    rig.ok("s3 check main");
}
