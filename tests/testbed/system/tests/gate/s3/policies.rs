//! Policies that come from MinIO: version ids, escapes, proxies, and what is shown of them.

use serde_json::{Value, json};
use std::path::Path;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{TestCluster, wait_until};

const VERSIONING: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

fn statement(effect: &str, user: &str, action: &str, keys: &str) -> Value {
    json!({
        "Effect": effect,
        "Principal": {"AWS": [user]},
        "Action": format!("s3:{action}"),
        "Resource": format!("arn:aws:s3:::box/{keys}"),
    })
}

fn readable_if(keys: &str, condition: Value) -> Value {
    let mut readable = statement("Allow", "*", "GetObject", keys);
    readable["Condition"] = condition;
    readable
}

fn put_policy(s3: &S3, statements: &[Value]) {
    s3.put("/box?policy").body(json!({"Version": "2012-10-17", "Statement": statements}).to_string()).ok();
}

fn is_shown_as_public(rig: &S3Rig) -> bool {
    let shown: Value = rig.cluster.ok(&["--json", "s3", "bucket", "info", "box"]).parse().unwrap();
    shown["public"].as_bool().unwrap()
}

#[test]
fn a_version_id_passes_no_deny_and_reads_only_the_current_version() {
    let (rig, s3) = start(1);
    let anybody = S3::new(&rig, 0, None);
    let guest = S3::new(&rig, 0, Some(&rig.add_key("guest")));
    s3.put("/box/secret").body("x").ok();

    let mut all_but_deleting = statement("Allow", "guest", "DeleteObject", "*");
    all_but_deleting["NotAction"] = all_but_deleting.as_object_mut().unwrap().remove("Action").unwrap();
    let denied = [statement("Allow", "guest", "*", "*"), statement("Deny", "guest", "DeleteObject", "*")];
    let batch = "<Delete><Object><Key>secret</Key><VersionId>null</VersionId></Object></Delete>";
    for policy in [&denied[..], &[all_but_deleting]] {
        put_policy(&s3, policy);
        assert_eq!(guest.delete("/box/secret?versionId=null").code(), "AccessDenied");
        assert_eq!(guest.post("/box?delete").body(batch).code(), "AccessDenied");
        guest.get("/box/secret?versionId=null").ok();
    }

    put_policy(&s3, &[statement("Allow", "*", "*", "*"), statement("Deny", "*", "GetObject", "secret")]);
    assert_eq!(anybody.get("/box/secret?versionId=null").code(), "AccessDenied");
    assert_eq!(anybody.copy("/box/secret?versionId=null", "/box/copy").code(), "AccessDenied");

    let attributes =
        anybody.get("/box/secret?attributes&versionId=null").with("x-amz-object-attributes", "ETag");
    put_policy(&s3, &[statement("Allow", "*", "GetObject", "*")]);
    attributes.ok();
    put_policy(&s3, &[statement("Allow", "*", "*", "*"), statement("Deny", "*", "GetObjectAttributes", "*")]);
    assert_eq!(attributes.code(), "AccessDenied");

    s3.put("/box?versioning").body(VERSIONING).ok();
    let put =
        |body| format!("/box/k?versionId={}", s3.put("/box/k").body(body).ok().header("x-amz-version-id"));
    let [old, current] = ["old", "current"].map(put);
    put_policy(
        &s3,
        &[statement("Allow", "*", "GetObject", "*"), statement("Allow", "*", "DeleteObject", "*")],
    );
    assert_eq!(anybody.get(&current).ok().text(), "current");
    assert_eq!([anybody.get(&old).code(), anybody.delete(&current).code()], ["AccessDenied"; 2]);
    anybody.delete("/box/k").ok();
    assert_eq!(anybody.get(&current).code(), "AccessDenied");
}

#[test]
fn an_escape_matches_only_its_character() {
    let (rig, s3) = start(1);
    let anybody = S3::new(&rig, 0, None);
    let referred = readable_if("x", json!({"StringEquals": {"aws:Referer": "${$}{a}"}}));
    put_policy(&s3, &[statement("Allow", "*", "GetObject", "${$}${*}${?}/*"), referred]);

    for (key, code) in [("$*?/k", "200"), ("$a?/k", "AccessDenied"), ("$*a/k", "AccessDenied"), ("x", "200")]
    {
        let target = format!("/box/{}", escape(key, "/"));
        s3.put(&target).ok();
        assert_eq!(anybody.get(&target).with("referer", "${a}").code(), code, "{key}");
    }
}

#[test]
fn only_a_trusted_proxy_names_the_client_and_status_warns_until_the_service_is_told() {
    let (mut rig, s3) = start(1);
    let anybody = S3::new(&rig, 0, None);
    let has_warning = |rig: &S3Rig| rig.cluster.ok(&["--json", "status"]).contains("s3_proxy_undeclared");
    let from = |hops: &str| anybody.get("/box/intranet").with("x-forwarded-for", hops).code();
    let by = |protocol: &str| anybody.get("/box/secure").with("x-forwarded-proto", protocol).code();
    let policy = [
        readable_if("intranet", json!({"IpAddress": {"aws:SourceIp": "10.1.0.0/16"}})),
        readable_if("secure", json!({"Bool": {"aws:SecureTransport": true}})),
    ];
    s3.put("/box/intranet").ok();
    s3.put("/box/secure").ok();

    put_policy(&s3, &policy[..1]);
    assert!(is_shown_as_public(&rig));
    wait_until("the warning", || has_warning(&rig));
    s3.delete("/box?policy").ok();
    assert!(!is_shown_as_public(&rig));
    wait_until("the warning's end", || !has_warning(&rig));

    put_policy(&s3, &policy);
    assert_eq!([from("10.1.0.1"), by("https")], ["AccessDenied"; 2]);
    wait_until("the warning", || has_warning(&rig));
    rig.restart_with(0, "--s3-trusted-proxy", Path::new("none"));
    assert_eq!([from("10.1.0.1"), by("https")], ["AccessDenied"; 2]);
    wait_until("the warning's end", || !has_warning(&rig));

    let log = rig.cluster.dir.path().join("access.log");
    rig.services[0].flags.extend(["--s3-access-log".to_owned(), log.display().to_string()]);
    rig.restart_with(0, "--s3-trusted-proxy", Path::new("127.0.0.0/8,10.9.0.1"));
    for hops in ["10.1.0.7", "10.1.0.1:4711", "10.2.0.1, 10.1.0.1, 10.9.0.1", "ü, ::ffff:10.1.0.1"] {
        assert_eq!(from(hops), "200", "{hops}");
    }
    for hops in ["10.2.0.1", "10.1.0.1, 10.2.0.1", "10.1.0.1, unknown", "10.9.0.1"] {
        assert_eq!(from(hops), "AccessDenied", "{hops}");
    }
    assert_eq!(["https", "http", "https, http"].map(by), ["200", "AccessDenied", "AccessDenied"]);

    wait_until("the client in the log", || {
        let text = std::fs::read_to_string(&log).unwrap_or_default();
        text.lines().any(|line| line.contains(r#""client":"10.1.0.7""#) && line.contains(r#""proxy":"127."#))
    });
}

#[test]
fn an_undeclared_proxy_meets_no_address_and_carries_no_customer_key_and_a_repeated_key_is_refused() {
    let (rig, s3) = start(1);
    let anybody = S3::new(&rig, 0, None);
    let local = json!({"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}});
    s3.put("/box/intranet").ok();

    put_policy(&s3, &[readable_if("intranet", local.clone())]);
    assert_eq!(anybody.get("/box/intranet").code(), "200");
    assert_eq!(anybody.get("/box/intranet").with("x-forwarded-for", "127.0.0.1").code(), "AccessDenied");

    let mut denial = readable_if("intranet", json!({"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}));
    denial["Effect"] = "Deny".into();
    put_policy(&s3, &[denial]);
    assert_eq!(s3.get("/box/intranet").code(), "200");
    assert_eq!(s3.get("/box/intranet").with("forwarded", "for=192.0.2.1").code(), "AccessDenied");

    let forwarded = s3.put("/box/secret").with("x-forwarded-proto", "https");
    let sealed =
        super::encryption::CUSTOMER.iter().fold(forwarded, |put, (name, value)| put.with(name, value));
    assert_eq!(sealed.code(), "InvalidRequest");

    let statement = readable_if("intranet", local);
    let twice = format!(r#"{{"Statement": [{statement}], "Statement": [{statement}]}}"#);
    assert_eq!(s3.put("/box?policy").body(twice).code(), "MalformedPolicy");
}

#[test]
fn a_user_lists_the_buckets_that_it_owns_or_was_granted_and_acls_show_as_public() {
    let (rig, s3) = start(1);
    let guest = S3::new(&rig, 0, Some(&rig.add_key("guest")));
    guest.put("/own").ok();
    for name in ["closed", "open", "shared"] {
        s3.put(&format!("/{name}")).ok();
    }
    rig.cluster.ok(&["s3", "allow", "open", "--public"]);
    rig.cluster.ok(&["s3", "allow", "shared/in/", "--to", "guest", "--read-only"]);
    put_policy(&s3, &[statement("Deny", "guest", "GetObject", "*")]);

    assert_eq!(guest.get("/").ok().all("Name"), ["own", "shared"]);
    let first = guest.get("/?max-buckets=1").ok();
    let token = &first.all("ContinuationToken")[0];
    let second = guest.get(&format!("/?continuation-token={token}&max-buckets=1")).ok();
    assert_eq!([first.all("Name"), second.all("Name")], [["own"], ["shared"]]);
    assert!(second.all("ContinuationToken").is_empty());

    rig.cluster.ok(&["s3", "disallow", "shared/in/", "--to", "guest"]);
    assert_eq!(guest.get("/").ok().all("Name"), ["own"]);

    assert!(!is_shown_as_public(&rig));
    rig.cluster.ok(&["s3", "bucket", "set", "box", "--acls", "on"]);
    s3.put("/box/k").with("x-amz-acl", "public-read").ok();
    S3::new(&rig, 0, None).get("/box/k?versionId=null").ok();
    assert!(is_shown_as_public(&rig));
}

#[test]
fn minios_dialect_denies_what_only_aws_allows() {
    let (rig, s3) = start(1);
    let guest = S3::new(&rig, 0, Some(&rig.add_key("guest")));
    s3.put("/box/$k").body("x").ok();

    let of_guest = |effect, action, keys| statement(effect, "guest", action, keys);
    let mut listing = of_guest("Allow", "ListBucket", "");
    listing["Resource"] = json!("arn:aws:s3:::box");
    let download = guest.get("/box/%24k");
    let cases = [
        (vec![of_guest("Allow", "*", "*"), of_guest("Deny", "GetObjectVersion", "*")], download.clone()),
        (vec![of_guest("Allow", "DeleteObjectVersion", "*")], guest.delete("/box/other?versionId=null")),
        (
            vec![of_guest("Allow", "GetObject", "*")],
            guest.get("/box/%24k?attributes").with("x-amz-object-attributes", "ETag"),
        ),
        (vec![listing, of_guest("Deny", "*", "*")], guest.get("/box")),
        (vec![readable_if("*", json!({"Null": {"aws:Referer": true}}))], download.clone()),
        (vec![of_guest("Allow", "GetObject", "${$}k")], download.clone()),
    ];

    for (policy, request) in &cases {
        put_policy(&s3, policy);
        request.ok();
    }

    // The port's connections are closed when the dialect changes.
    let mut idle = guest.connect();
    idle.ask(&download);
    rig.cluster.ok(&["s3", "set", "main", "--policy-dialect", "minio"]);
    wait_until("the connection to close", || idle.is_closed());
    wait_until("the dialect", || download.code() == "AccessDenied");
    for (policy, request) in &cases {
        put_policy(&s3, policy);
        assert_eq!(request.code(), "AccessDenied", "{policy:?}");
    }

    put_policy(&s3, &[of_guest("Allow", "GetObject", "*")]);
    download.ok();
}

#[test]
fn the_copy_and_the_clone_of_a_store_deny_what_its_dialect_denies() {
    let (rig, s3) = start(1);
    s3.put("/box/open").body("x").ok();
    s3.put("/box/secret").body("x").ok();
    put_policy(
        &s3,
        &[statement("Allow", "*", "GetObject", "*"), statement("Deny", "*", "GetObjectVersion", "secret")],
    );

    let there = small_cluster();
    let send = format!("image send s3/main --to {}", there.fleet.cluster_flag());
    let dialect = |cluster: &TestCluster, image: &str| {
        let mut admin = cluster.admin();
        let id = admin.image(image).unwrap().id;
        admin.options(id).unwrap().fs.policy_dialect.unwrap_or_default().name()
    };
    for name in ["minio", "aws", "minio"] {
        rig.cluster.run(&format!("s3 set main --policy-dialect {name}"));
        rig.cluster.run(&send);
        assert_eq!(dialect(&there, "s3/main"), name);
    }

    rig.cluster.run_script(
        "drystone snap create s3/main@monday
        drystone s3 clone main@monday old
        drystone image export s3/main@monday - --stream | drystone image import - s3/imported",
    );
    assert_eq!(["s3/old", "s3/imported"].map(|image| dialect(&rig.cluster, image)), ["minio"; 2]);

    there.run("s3 start main");
    let second_site = S3Rig::on(there, 1, false);
    let anybody = S3::new(&second_site, 0, None);
    anybody.get("/box/open").ok();
    assert_eq!(anybody.get("/box/secret").code(), "AccessDenied");
}
