//! What is wrong with a request, or with the service's flags, is said in words.

use serde_json::json;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use testbed_system::api::{ApiRig, ApiServer, serve};
use testbed_system::hosts::isolated;
use testbed_system::{TestCluster, failure, said, wait_until};

#[test]
#[allow(clippy::disallowed_methods, reason = "as a client would")]
fn bad_requests_are_refused_in_words_and_change_nothing() {
    let rig = ApiRig::closed(1);
    let (api, entries) = (rig.admin(), rig.json("log"));
    let good = br#"{"name": "a", "pool": "p", "size": "1M"}"#;
    let with = |header: &str| api.send("POST", "image/create", &[header], good);
    with("Origin: http://other.example").refuses(403, "denied", "another origin");
    with(&format!("Origin: http://127.0.0.1:{}", api.address.port() - 1)).refuses(
        403,
        "denied",
        "another origin",
    );
    with("Host: other.example").refuses(421, "invalid", "--api-host");
    api.send("GET", "/", &["Host: other.example"], &[]).refuses(421, "invalid", "other.example");
    api.send("GET", "status", &["Host: store.example:8443", "Origin: https://store.example:8443"], &[]).ok();
    with(&format!("Idempotency-Key: {}", "k".repeat(256))).refuses(400, "invalid", "255");
    api.send("POST", "image/create", &[], &vec![b' '; 2 << 20]).refuses(413, "invalid", "at most");
    let deep = "[".repeat(100_000);
    for (body, words) in [
        ("{", "not JSON"),
        (deep.as_str(), "not JSON"),
        ("[]", "JSON object"),
        ("", "missing field `name`"),
        (r#"{"name": "a", "pool": "p", "size": "1X"}"#, "size: unknown unit"),
        (r#"{"name": "a", "pool": "p", "size": -1}"#, "negative"),
        (r#"{"name": 1, "pool": "p", "size": 4096}"#, "name: invalid type"),
        (r#"{"name": "a", "pool": "p", "size": 4096, "dry_run": true}"#, "unknown field `dry_run`"),
    ] {
        api.send("POST", "image/create", &[], body.as_bytes()).refuses(400, "invalid", words);
    }
    for (query, words) in [
        ("dryrun=true", "no parameter"),
        ("dry_run=1", "dry_run: invalid type"),
        ("dry_run", "dry_run"),
        ("wait=61", "60"),
    ] {
        api.send("POST", &format!("image/create?{query}"), &[], good).refuses(400, "invalid", words);
    }
    let file = rig.cluster.dir.path().join("written");
    api.post("key/create", json!({"name": "k", "output": file})).refuses(
        400,
        "invalid",
        "unknown field `output`",
    );
    api.post("image/export", json!({"name": "a", "target": file})).refuses(
        400,
        "invalid",
        "unknown field `target`",
    );
    for (query, words) in [
        ("limit=0", "1 to 1000"),
        ("sort=x", "sorts by name"),
        ("after=x", "next"),
        ("search=%ff", "UTF-8"),
        ("all=true&all=false", "twice"),
    ] {
        api.get(&format!("images?{query}")).refuses(400, "invalid", words);
    }
    api.get("image/rm").refuses(405, "invalid", "POST");
    for path in ["nothing", "/assets/../../Cargo.toml", "/assets/"] {
        api.get(path).refuses(404, "not_found", "no such route");
    }
    rig.client("secret").get("status").refuses(401, "denied", "not a key");
    let html = api.get("image?name=%3Cscript%3E");
    assert!(
        ["content-type: application/json", "nosniff", "default-src 'none'"]
            .iter()
            .all(|line| html.head.contains(line))
    );
    assert_eq!(rig.json("log"), entries);

    // Idle connections yield. Only those with a request in flight fill the service.
    testbed_system::raise_open_file_limit();
    let _idle = Vec::from_iter((0..512).map(|_| TcpStream::connect(api.address).unwrap()));
    assert_eq!(api.get("status").status, 200);

    let begin_login = |_| {
        let mut stream = api.begin("POST", "session/login", &["Content-Length: 2", "Expect: 100-continue"]);
        let mut status = [0; 12];
        stream.read_exact(&mut status).unwrap();
        (&status == b"HTTP/1.1 100").then_some(stream)
    };
    let busy = Vec::from_iter((0..512).filter_map(begin_login).take(256));
    assert_eq!(busy.len(), 256);
    api.get("status").refuses(429, "busy", "too many connections");
    assert_eq!(api.get("/healthz").status, 429);
    drop(busy);
    wait_until("room for connections", || api.get("status").status == 200);
}

#[test]
fn beyond_loopback_it_needs_tls() {
    let rig = ApiRig::open();
    assert!(failure(serve(&rig.cluster, "--api 0.0.0.0:0")).contains("--api-without-tls"));
    assert!(
        failure(serve(&rig.cluster, "--api 127.0.0.1:0 --api-host http://a")).contains("without a scheme")
    );
    let [cert, key] = ["crt", "key"].map(|name| rig.cluster.dir.path().join(name).display().to_string());
    let make_certificate = || {
        let line = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -addext subjectAltName=IP:127.0.0.1 -keyout {key} -out {cert}"
        );
        assert!(Command::new("openssl").args(line.split(' ')).output().unwrap().status.success());
    };
    make_certificate();
    let service = ApiServer::start(serve(
        &rig.cluster,
        &format!("--api 127.0.0.1:0 --api-cert {cert} --api-cert-key {key}"),
    ));
    let url = format!("https://{}/api/v1/status", service.address);
    let is_answered = || {
        Command::new("curl")
            .args(["-sf", "--noproxy", "*", "--cacert", &cert, &url])
            .output()
            .unwrap()
            .status
            .success()
    };
    assert!(is_answered() && rig.ok(&format!("console --api {}", service.address)).starts_with("https://"));
    testbed_system::api::Client { address: service.address, key: String::new() }
        .get("status")
        .refuses(400, "invalid", "https://");
    make_certificate();
    wait_until("the new certificate", is_answered);
}

/// In a network of its own, where the default address is nobody else's.
#[test]
#[allow(clippy::disallowed_methods, reason = "another program's port")]
fn the_default_port_is_taken_if_it_is_free() {
    isolated(|| {
        let cluster = TestCluster::start(1);
        assert!(cluster.fails(&["console"]).contains("drystone-serve"));
        let first = ApiServer::start(serve(&cluster, ""));
        assert!(cluster.ok(&["console"]).starts_with("http://127.0.0.1:7790/#login="));
        let second = ApiServer::start(serve(&cluster, "--api 0.0.0.0:0 --api-without-tls"));
        assert!(cluster.fails(&["console"]).contains("give --api"));
        drop((first, second));
        let _taken = TcpListener::bind("127.0.0.1:7790").unwrap();
        let mut third =
            serve(&cluster, "--host third").stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        wait_until("it to run without the API", || {
            cluster.ok(&["cluster", "service-address"]).contains("third")
        });
        third.kill().unwrap();
        assert!(said(&third.wait_with_output().unwrap()).contains("no API: cannot listen at 127.0.0.1:7790"));
    });
}

#[test]
fn a_form_does_not_become_a_disk() {
    let rig = ApiRig::closed(1);
    let api = rig.admin();
    for kind in ["multipart/form-data; boundary=x", "Application/JSON"] {
        api.send("POST", "image/import?name=a&pool=p", &[&format!("Content-Type: {kind}")], &[7; 512])
            .refuses(400, "invalid", "the data itself");
    }
    assert!(api.listed("images?all=true", "name").is_empty());
}

#[test]
fn an_export_needs_a_protocol_that_shows_its_end_and_an_import_needs_data() {
    let rig = ApiRig::closed(1);
    let api = rig.admin();
    api.send("POST", "image/import?name=a&pool=p", &[], &[]).refuses(400, "invalid", "no data");
    rig.ok("image create a -p p -s 1M");
    let mut curl = std::process::Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--http1.0", "--oauth2-bearer", &api.key, "-d", r#"{"name": "a"}"#]);
    let said = curl.arg(format!("http://{}/api/v1/image/export", api.address)).output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&said).contains("needs HTTP/1.1"), "{} bytes", said.len());
}
