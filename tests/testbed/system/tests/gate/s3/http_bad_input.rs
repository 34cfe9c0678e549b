//! Requests that are odd, wrong or not allowed: each gets S3's own error, and nothing is half stored.

use s3_protocol::{AccessKey, Bucket, BucketSetting, Op, POLICY};
use std::net::Shutdown;
use testbed_system::pattern;
use testbed_system::s3::http_client::*;

fn raw(s3: &S3, bytes: impl AsRef<[u8]>) -> Response {
    let mut connection = s3.connect();
    connection.write(bytes);
    connection.0.get_ref().shutdown(Shutdown::Write).unwrap();
    connection.response()
}

fn assert_empty(s3: &S3) {
    assert_eq!(s3.get("/box").ok().all("Key"), [""; 0]);
}

#[test]
fn odd_keys_stay_the_bytes_that_they_are_and_stay_text() {
    let (rig, s3) = start(1);
    let long = "é".repeat(512);
    let mut keys = [
        "..",
        "../box/x",
        "./a",
        "a//b",
        "a+b",
        "a b",
        "%",
        "%2F",
        "a\r\nx-y: z",
        "\0\x01\x1b[2J",
        "<a>&amp;",
        " ",
        "?#",
        &long,
    ];
    keys.sort_unstable();
    let path = |key| format!("/box/{}", escape(key, "/+"));
    for key in keys {
        s3.put(&path(key)).body(key).ok();
        assert_eq!(s3.get(&path(key)).ok().text(), key);
        s3.put("/box/copy").with("x-amz-copy-source", path(key)).ok();
        assert_eq!(s3.get("/box/copy").ok().text(), key);
        let missing = s3.get(&format!("{}-", path(key))).send();
        assert!(
            missing.status / 100 == 4
                && !missing.text().trim_start_matches(|c| c != '\n')[1..].contains(char::is_control)
        );
    }
    s3.delete("/box/copy").ok();
    assert_eq!(s3.get("/box?encoding-type=url").ok().all("Key"), keys.map(|key| escape(key, "/")));
    let listed = s3.get("/box").ok().all("Key");
    assert!(
        listed.contains(&"a&#xd;&#xa;x-y: z".into()) && listed.contains(&"&lt;a&gt;&amp;amp;".into()),
        "{listed:?}"
    );
    assert_eq!(s3.put(&format!("{}a", path(&long))).code(), "KeyTooLongError");
    assert_eq!(s3.put("/box/%FF").code(), "InvalidURI");
    assert_eq!(s3.get("/box/..?response-content-type=a%0D%0Ax-y%3Az").code(), "InvalidArgument");

    let objects: String = listed.iter().map(|key| format!("<Object><Key>{key}</Key></Object>")).collect();
    assert_eq!(s3.post("/box?delete").body(format!("<Delete>{objects}</Delete>")).ok().all("Key"), listed);
    assert_empty(&s3);
    let log = std::fs::read_to_string(rig.cluster.dir.path().join("service0-1.log")).unwrap();
    assert!(!log.contains('\0') && !log.contains("\nx-y"), "{log}");
}

#[test]
fn wrong_expired_and_replayed_signatures_are_refused() {
    let (rig, s3) = start(1);
    let (put, anybody) = (s3.put("/box/k").body("data"), S3 { key: None, ..s3.clone() });
    let other = |change: fn(&mut AccessKey)| {
        let mut key = rig.key.clone();
        change(&mut key);
        S3::new(&rig, 0, Some(&key)).put("/box/k").code()
    };
    assert_eq!(other(|key| key.secret.push('a')), "SignatureDoesNotMatch");
    assert_eq!(other(|key| key.id.push('A')), "InvalidAccessKeyId");
    assert_eq!([-1000, 1000].map(|ahead_s| put.clone().at(ahead_s).code()), ["RequestTimeTooSkewed"; 2]);
    assert_eq!(anybody.put(&put.clone().at(-100).presign(60)).code(), "AccessDenied");
    assert_eq!(anybody.put(&put.clone().presign(8 * 86400)).code(), "AccessDenied");

    // A signature that was overheard is good for nothing else.
    let (heard, url) = (put.head() + "data", put.clone().presign(60));
    for (from, to, code) in [
        ("PUT", "DELETE", "SignatureDoesNotMatch"),
        ("/box/k", "/box/j", "SignatureDoesNotMatch"),
        ("/box/k", "/box/k?tagging", "SignatureDoesNotMatch"),
        ("\r\n\r\ndata", "\r\n\r\nevil", "XAmzContentSHA256Mismatch"),
        ("\r\nhost", "\r\nx-amz-meta-a: b\r\nhost", "AccessDenied"),
    ] {
        assert_eq!(raw(&s3, heard.replacen(from, to, 1)).code(), code, "{to}");
    }
    assert_eq!(anybody.put(&url).with("x-amz-copy-source", "box/secret").code(), "AccessDenied");
    let mut swapped = s3.put("/box/k").body(pattern(1, 128 << 10)).chunked(true, None);
    swapped.body[..2 * (65_536 + 90)].rotate_left(65_536 + 90);
    assert_eq!(swapped.code(), "SignatureDoesNotMatch");
    assert_empty(&s3);

    // As behind a proxy that passes its own name on.
    let shown = raw(&s3, heard.replace(&s3.address.to_string(), "upstream")).all("CanonicalRequest");
    assert!(shown[0].starts_with("PUT&#xa;/box/k&#xa;&#xa;host:upstream&#xa;"), "{shown:?}");
    assert_eq!(raw(&s3, &heard).status, 200);
    anybody.put(&url).ok();
    rig.client().call::<()>(Op::RemoveAccessKey(rig.key.id.clone())).unwrap();
    assert_eq!([raw(&s3, &heard).code(), anybody.put(&url).code()], ["InvalidAccessKeyId"; 2]);
}

#[test]
fn bodies_that_are_not_as_announced_store_nothing() {
    let (rig, s3) = start(1);
    let data = pattern(1, 3 << 20);
    let put = s3.put("/box/k").with("x-amz-content-sha256", UNSIGNED).body(&data);
    assert_eq!(raw(&s3, [put.head().as_bytes(), &data[1..]].concat()).code(), "IncompleteBody");
    for length in [data.len() - 1, data.len() + 1] {
        assert_eq!(
            put.clone().with("x-amz-decoded-content-length", length).chunked(false, None).code(),
            "IncompleteBody"
        );
    }
    assert_eq!(s3.put("/box/k").body("longer").with("content-length", 4).code(), "XAmzContentSHA256Mismatch");
    assert_eq!(put.clone().with("content-md5", base64([0; 16])).code(), "BadDigest");
    assert_eq!(
        put.clone().with("x-amz-trailer", "x-amz-checksum-crc32").chunked(false, None).code(),
        "MalformedTrailerError"
    );
    assert_eq!(put.clone().with("content-encoding", "aws-chunked").code(), "InvalidRequest");
    assert_eq!(
        put.clone().with("transfer-encoding", "chunked").open().response().code(),
        "MissingContentLength"
    );
    assert_eq!(put.clone().with("content-length", 6u64 << 30).open().response().code(), "EntityTooLarge");
    assert_eq!(put.clone().with("x-amz-meta-a", "a".repeat(3000)).code(), "MetadataTooLarge");
    assert_eq!(s3.put("/box/k").with("a", "a".repeat(200_000)).code(), "431");
    rig.cluster.ok(&["s3", "bucket", "set", "box", "--quota", "1MiB"]);
    assert_eq!(put.with("expect", "100-continue").open().response().code(), "QuotaExceeded");
    assert_empty(&s3);
}

#[test]
fn xml_that_is_huge_deep_or_has_entities_is_refused_and_all_of_it_together_is_bounded() {
    let (_rig, s3) = start(1);
    s3.put("/box/k").ok();
    let delete = |text: &str| s3.post("/box?delete").body(text);
    let naming = |key: &str| format!("<Delete><Object><Key>{key}</Key></Object></Delete>");
    assert_eq!(delete(&(naming("k") + &" ".repeat(4 << 20))).code(), "MaxMessageLengthExceeded");
    for text in [
        "<a>".repeat(100_000),
        naming("&k;"),
        format!("<!DOCTYPE d [<!ENTITY k \"k\">]>{}", naming("&k;")),
        naming("k")[1..].into(),
    ] {
        assert_eq!(delete(&text).code(), "MalformedXML");
    }
    s3.get("/box/k").ok();

    let large = delete(&(naming("none") + &" ".repeat(3 << 20))).with("x-amz-content-sha256", UNSIGNED);
    let mut held: Vec<_> = (0..32).map(|_| large.admitted()).collect();
    held.iter_mut().for_each(|connection| connection.write(&large.body[..3 << 20]));
    // An answer comes before the body is whole only to one that is refused.
    testbed_system::wait_until("a refusal", || {
        held.iter().any(|it| {
            rustix::net::recv(
                it.0.get_ref(),
                &mut [0],
                rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT,
            )
            .is_ok()
        })
    });
    delete(&naming("k")).ok();

    // All bodies end before an answer is awaited: on a busy machine, the last would time out while the others are parsed.
    for connection in &mut held {
        let _ = std::io::Write::write_all(connection.0.get_mut(), &large.body[3 << 20..]);
    }
    let codes = held.iter_mut().map(|connection| connection.response().code());
    assert_eq!(Vec::from_iter(std::collections::BTreeSet::from_iter(codes)), ["200", "SlowDown"]);
    large.ok();
}

#[test]
fn what_is_not_implemented_is_refused() {
    let (_rig, s3) = start(1);
    for (name, value) in [
        ("x-amz-server-side-encryption", "AES256"),
        ("x-amz-server-side-encryption", "aws:kms"),
        ("x-amz-meta-snowball-auto-extract", "true"),
        ("x-amz-storage-class", "GLACIER"),
        ("x-amz-write-offset-bytes", "0"),
        ("x-amz-checksum-algorithm", "XXHASH3"),
        ("x-amz-of-next-year", "on"),
        ("x-amz-content-sha256", "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD"),
        ("if-unmodified-since", "Thu, 01 Jan 1970 00:00:00 GMT"),
    ] {
        assert_eq!(s3.put("/box/k").with(name, value).code(), "NotImplemented", "{name}");
    }
    let presigned = s3.put("/box/k?x-amz-server-side-encryption=AES256").presign(60);
    for request in [
        S3 { key: None, ..s3.clone() }.put(&presigned),
        s3.delete("/box?website"),
        s3.put("/box/k?renameObject"),
    ] {
        assert_eq!(request.code(), "NotImplemented");
    }
    assert_eq!(s3.put("/box/k").with("x-amz-acl", "public-read").code(), "AccessControlListNotSupported");
    assert_empty(&s3);
}

#[test]
fn nothing_is_public_and_a_key_reaches_only_what_it_was_given() {
    let (rig, s3) = start(1);
    let (guest, anybody) = (S3::new(&rig, 0, Some(&rig.add_key("guest"))), S3::new(&rig, 0, None));
    ["/box/secret", "/box/guest/k", "/box/open/k"].iter().for_each(|path| drop(s3.put(path).body(path).ok()));
    let upload = s3.begin_upload("/box/secret", &[]);
    guest.put("/own").ok();
    let assert_kept_out = |who: &S3| {
        let many = who.post("/box?delete").body("<Delete><Object><Key>secret</Key></Object></Delete>");
        let copy = who.put("/own/k").with("x-amz-copy-source", "box/secret");
        let reads = [
            "/box",
            "/box?versions",
            "/box?policy",
            "/box/secret",
            "/box/none",
            "/box/secret?prefix=guest%2F",
            &upload,
        ]
        .map(|it| who.get(it));
        for request in [
            many,
            copy,
            who.put("/box/secret"),
            who.delete("/box/secret"),
            who.delete("/box"),
            who.delete(&upload),
        ]
        .iter()
        .chain(&reads)
        {
            assert_eq!(request.code(), "AccessDenied", "{}", request.head());
        }
    };
    [&guest, &anybody].into_iter().for_each(assert_kept_out);
    assert_eq!(
        [anybody.get("/").code(), anybody.put("/new").code(), anybody.get("/box/open/k").code()],
        ["AccessDenied"; 3]
    );

    rig.cluster.ok(&["s3", "allow", "box/guest/", "--to", "guest"]);
    rig.cluster.ok(&["s3", "allow", "box/open/", "--public", "--read-only"]);
    [&guest, &anybody].into_iter().for_each(assert_kept_out);
    assert_eq!(guest.get("/box?prefix=guest%2F").ok().all("Key"), ["guest/k"]);
    assert_eq!(guest.get("/box/guest/none").code(), "NoSuchKey");
    guest.put("/box/guest/copy").with("x-amz-copy-source", "box/open/k").ok();
    let elsewhere = upload.replace("secret", "guest/k");
    assert_eq!([guest.get(&elsewhere).code(), guest.delete(&elsewhere).code()], ["NoSuchUpload"; 2]);
    assert_eq!(anybody.get("/box/open/k").ok().text(), "/box/open/k");
    assert_eq!(anybody.put("/box/open/k").code(), "AccessDenied");

    // What the command writes is a policy that a client may put, too.
    let policy = s3.get("/box?policy").ok().text();
    s3.put("/box?policy").body(&policy).ok();
    let all = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": "*", "Resource": "*", "Condition": {"Bool": {"aws:SecureTransport": false}}}}"#;
    assert_eq!(
        s3.put("/box?policy").body(all.replace("SecureTransport", "ViaAWSService")).code(),
        "MalformedPolicy"
    );
    s3.put("/box?policy").body(all).ok();
    assert_eq!(s3.get("/box/secret").code(), "AccessDenied");
    s3.delete("/box?policy").ok();
    assert_eq!(s3.get("/box/secret").ok().text(), "/box/secret");
}

#[test]
fn a_form_from_an_allowed_page_stores_only_what_its_policy_says_also_by_the_buckets_host_name() {
    let (rig, s3) = start(1);
    rig.cluster.ok(&["s3", "set", "main", "--domain", "s3.test"]);
    let rule = "<CORSRule><AllowedOrigin>https://page.test</AllowedOrigin><AllowedMethod>POST</AllowedMethod></CORSRule>";
    s3.put("/box?cors").body(format!("<CORSConfiguration>{rule}</CORSConfiguration>")).ok();
    let browser = S3::new(&rig, 0, None);
    let signer = s3.post("/").signer();
    let from =
        |origin, method| browser.request(method, "/").with("host", "box.s3.test").with("origin", origin);
    let asks = |origin| from(origin, "OPTIONS").with("access-control-request-method", "POST").code();
    testbed_system::wait_until("the domain", || asks("https://page.test") == "200");
    assert_eq!(asks("https://other.test"), "AccessForbidden");

    let conditions = r#"{"bucket": "box"}, ["starts-with", "$key", "in/"], ["content-length-range", 1, 100000],
        {"x-amz-algorithm": "AWS4-HMAC-SHA256"}, ["starts-with", "$x-amz-credential", ""]"#;
    let policy = base64(format!(r#"{{"expiration": "{}", "conditions": [{conditions}]}}"#, stamp(600)));
    let post = |key: &str, signed: &str, file: &str, end: &str| {
        let (credential, signature) = (signer.credential(), signer.sign(signed));
        let fields = [
            ("key", key),
            ("policy", &policy),
            ("x-amz-algorithm", "AWS4-HMAC-SHA256"),
            ("x-amz-credential", &credential),
            ("x-amz-signature", &signature),
            ("file\"; filename=\"f", file),
        ];
        let fields = fields.map(|(name, value)| {
            format!("--edge\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
        });
        from("https://page.test", "POST")
            .with("content-type", "multipart/form-data; boundary=edge")
            .body(fields.concat() + end)
            .send()
    };
    let (file, end) = ("a\r\n--".repeat(20_000), "--edge--\r\n");
    assert_eq!(post("out/k", &policy, &file, end).code(), "AccessDenied");
    assert_eq!(post("in/k", "another", &file, end).code(), "SignatureDoesNotMatch");
    assert_eq!(post("in/k", &policy, &(file.clone() + "a"), end).code(), "EntityTooLarge");
    assert_eq!(post("in/k", &policy, "cut", "").code(), "MalformedPOSTRequest");
    assert_empty(&s3);
    let stored = post("in/${filename}", &policy, &file, end);
    assert_eq!((stored.status, stored.header("access-control-allow-origin")), (204, "https://page.test"));
    assert!(s3.get("/in/f").with("host", "box.s3.test").ok().text() == file);
    assert!(s3.get("/in/f").with("host", "box.s3.test.").ok().text() == file);
}

#[test]
fn slips_destroy_nothing_and_a_stored_one_is_named() {
    let (rig, s3) = start(1);
    s3.put("/box/k").body("data").ok();
    assert_eq!(s3.delete("/box/k?versionId=").code(), "InvalidArgument");
    let many = s3.post("/box?delete").body("<Delete><Object><Key>k</Key><VersionId/></Object></Delete>");
    assert_eq!(many.ok().all("Code"), ["NoSuchVersion"]);

    let policy = r#"{"Statement": {"Effect": "Deny", "Principal": "*", "Action": ["s3:PutObject", "s3:DeleteObjects"], "Resource": "*"}}"#;
    assert_eq!(s3.put("/box?policy").body(policy).code(), "MalformedPolicy");

    // As a gateway of an earlier release stores it.
    let all = Op::Buckets { owner: None, prefix: "box".into(), after: String::new(), limit: 1 };
    let bucket = rig.client().call::<Vec<Bucket>>(all).unwrap()[0].id;
    let setting = BucketSetting::Document { name: POLICY.into(), text: Some(policy.into()), was: None };
    rig.client().call::<()>(Op::SetBucket { bucket, setting }).unwrap();
    assert_eq!(s3.put("/box/k").code(), "AccessDenied");
    assert_eq!(s3.get("/box/k").ok().text(), "data");
    let found = rig.cluster.run("s3 check main");
    assert!(found.contains("policy of bucket box") && found.contains("s3:deleteobjects"), "{found}");
}

#[test]
fn lifecycle_gives_back_the_header_that_terraform_waits_for() {
    let (_rig, s3) = start(1);
    let header = "x-amz-transition-default-minimum-object-size";
    let rule = "<Rule><Status>Enabled</Status><Filter/><Expiration><Days>9</Days></Expiration></Rule>";
    let put =
        s3.put("/box?lifecycle").body(format!("<LifecycleConfiguration>{rule}</LifecycleConfiguration>"));

    put.clone().with(header, "varies_by_storage_class").ok();
    assert_eq!(s3.get("/box?lifecycle").ok().header(header), "varies_by_storage_class");
    put.ok();
    assert_eq!(s3.get("/box?lifecycle").ok().header(header), "all_storage_classes_128K");
}
