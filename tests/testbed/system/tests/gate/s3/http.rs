//! What users of other servers have run into, over HTTP.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::io::BufReader;
use std::sync::Arc;
use testbed_system::damage::spoil;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::S3Rig;
use testbed_system::{pattern, run_cases, wait_until};

const PART: usize = 5 << 20;

#[test]
fn of_conditional_puts_through_two_gateways_one_wins_and_none_holds_up_a_reader() {
    let (rig, s3) = start(2);
    let mut etag = String::new();
    for (round, name) in ["if-none-match", "if-match"].into_iter().enumerate() {
        let value = if round == 0 { "*" } else { &etag };
        let body = |index: usize| pattern((round * 8 + index) as u64, 10_000);
        let put = |index: usize| {
            S3::new(&rig, index % 2, Some(&rig.key)).put("/box/k").with(name, value).body(body(index))
        };
        let mut racers: Vec<_> = (0..8).map(|index| put(index).admitted()).collect();
        racers.iter_mut().enumerate().for_each(|(index, racer)| racer.write(&body(index)[..9_999]));
        assert_eq!(s3.get("/box/k").code(), ["NoSuchKey", "200"][round]);
        racers.iter_mut().enumerate().for_each(|(index, racer)| racer.write(&body(index)[9_999..]));
        let mut codes: Vec<_> = racers.iter_mut().map(|racer| racer.response().code()).collect();
        let found = s3.get("/box/k").ok();
        assert!(found.body == body(codes.iter().position(|code| code == "200").unwrap()));
        codes.retain(|code| code != "PreconditionFailed");
        assert_eq!(codes, ["200"]);
        etag = found.header("etag").to_owned();
    }
    assert_eq!(s3.delete("/box/k").with("if-match", "\"other\"").code(), "PreconditionFailed");
    assert_eq!(
        s3.put("/box/k")
            .with("x-amz-copy-source", "box/k")
            .with("x-amz-metadata-directive", "REPLACE")
            .with("if-none-match", "*")
            .code(),
        "PreconditionFailed"
    );
    s3.delete("/box/k").with("if-match", etag).ok();
}

#[test]
fn uploads_checksums_and_listings_follow_the_protocol() {
    let rig = S3Rig::on(small_cluster(), 1, false);
    run_cases!(
        &rig,
        an_upload_is_shown_until_it_is_complete_and_then_neither_an_abort_nor_a_repetition_harms_it,
        every_framing_with_every_checksum_stores_the_data_and_nothing_else,
        the_checksums_of_parts_give_the_objects_in_both_kinds,
        an_empty_put_is_told_to_continue_and_an_early_error_arrives_and_closes,
        listings_have_only_what_was_put_on_pages_of_any_size
    );
}

fn an_upload_is_shown_until_it_is_complete_and_then_neither_an_abort_nor_a_repetition_harms_it(rig: &S3Rig) {
    let s3 = with_bucket(rig, "uploads");
    let (data, upload) = (pattern(1, PART + 7), s3.begin_upload("/uploads/k", &[]));
    let parts = s3.put_parts(&upload, &[&data[..PART], &data[PART..]]);
    assert_eq!(s3.get("/uploads?uploads").ok().all("Key"), ["k"]);
    assert_eq!(s3.get(&upload).ok().all("Size"), [PART, 7].map(|size| size.to_string()));
    let first = s3.post(&upload).body(&parts).ok().text();
    assert_eq!(s3.delete(&upload).code(), "NoSuchUpload");
    assert_eq!(s3.put(&format!("{upload}&partNumber=1")).body("late").code(), "NoSuchUpload");
    let with_namespace = parts.replacen('>', " xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">", 1);
    assert_eq!(s3.post(&upload).body(with_namespace).ok().text(), first);
    assert!(s3.get("/uploads?uploads").ok().all("Key").is_empty() && s3.get("/uploads/k").ok().body == data);
    assert_eq!(s3.get("/uploads/k?partNumber=2").ok().body, data[PART..]);
    assert_eq!(
        s3.get("/uploads/k").with("range", format!("bytes={}-", PART - 2)).ok().body,
        data[PART - 2..]
    );
}

#[test]
fn a_download_during_an_overwrite_is_of_one_version() {
    let (_rig, s3) = start(1);
    // More than sockets and the gateway read ahead.
    let old = pattern(1, 1 << 20).repeat(32);
    let etag = s3.put("/box/k").body(&old).ok().header("etag").to_owned();
    let mut download = s3.get("/box/k").open();
    let head = download.head();
    s3.put("/box/k").body("new").ok();
    let found = download.rest(head);
    assert!(found.header("etag") == etag && found.body == old);
    assert_eq!(s3.get("/box/k").ok().body, b"new");
}

#[test]
fn data_that_cannot_be_read_gives_an_error_at_first_and_later_a_cut_connection_that_is_counted() {
    let (rig, s3) = start(1);
    let (block, before) = (pattern(7, 4096), pattern(8, 4 << 20));
    s3.put("/box/first").body([&block[..], &before].concat()).ok();
    s3.put("/box/last").body([&before[..], &block].concat()).ok();
    spoil(&rig.cluster, &block);
    assert_eq!(s3.get("/box/first").code(), "InternalError");
    let cut = s3.get("/box/last").ok();
    assert!(
        cut.header("content-length") == (before.len() + 4096).to_string() && before.starts_with(&cut.body)
    );
    let metrics = S3 { address: rig.services[0].metrics, key: None };
    wait_until("the count", || {
        metrics.get("/metrics").ok().text().contains("cut_downloads_total{store=\"main\"} 1\n")
    });
}

fn every_framing_with_every_checksum_stores_the_data_and_nothing_else(rig: &S3Rig) {
    let s3 = with_bucket(rig, "framings");
    for (size, name) in
        [0, 1, 65_535, 65_536, 65_537].into_iter().flat_map(|size| CHECKSUMS.map(|name| (size, name)))
    {
        let (data, header) = (pattern(size as u64, size), format!("x-amz-checksum-{name}"));
        let framings = |value: &str| {
            let (put, trailer) = (s3.put("/framings/k").body(&data), Some((&*header, value)));
            let plain = put.clone().with(&header, value);
            let unsigned = plain.clone().with("x-amz-content-sha256", UNSIGNED);
            [
                plain.clone(),
                unsigned,
                plain.chunked(true, None),
                put.clone().chunked(true, trailer),
                put.chunked(false, trailer),
            ]
        };
        let right = base64(checksum(name, &data));
        for (good, bad) in framings(&right).iter().zip(framings(&base64(checksum(name, b"other")))) {
            assert!(size > 1 || bad.code() == "BadDigest", "{name} of {size}");
            assert_eq!(good.ok().header(&header), right);
            let found = s3.get("/framings/k").with("x-amz-checksum-mode", "ENABLED").ok();
            assert!(found.body == data && found.header(&header) == right, "{name} of {size}");
            assert_eq!(found.header("content-encoding"), "");
        }
    }
}

fn the_checksums_of_parts_give_the_objects_in_both_kinds(rig: &S3Rig) {
    let s3 = with_bucket(rig, "parts");
    let data = pattern(1, PART + 65_537);
    let parts = [&data[..PART + 1], &data[PART + 1..]];
    for (name, kind) in
        CHECKSUMS.into_iter().zip(["COMPOSITE", "FULL_OBJECT", "FULL_OBJECT", "COMPOSITE", "COMPOSITE"])
    {
        let upload = s3.begin_upload(
            "/parts/k",
            &[("x-amz-checksum-algorithm", &name.to_uppercase()), ("x-amz-checksum-type", kind)],
        );
        let whole = match kind {
            "COMPOSITE" => base64(checksum(name, &parts.map(|part| checksum(name, part)).concat())) + "-2",
            _ => base64(checksum(name, &data)),
        };
        let (complete, header) =
            (s3.post(&upload).body(s3.put_parts(&upload, &parts)), format!("x-amz-checksum-{name}"));
        assert_eq!(complete.clone().with(&header, base64(checksum(name, b""))).code(), "BadDigest");
        complete.with(&header, &whole).ok();
        let found = s3.request("HEAD", "/parts/k").with("x-amz-checksum-mode", "ENABLED").ok();
        assert_eq!((found.header(&header), found.header("x-amz-checksum-type")), (&*whole, kind));
    }
}

fn an_empty_put_is_told_to_continue_and_an_early_error_arrives_and_closes(rig: &S3Rig) {
    let s3 = with_bucket(rig, "early");
    let mut connection = s3.put("/early/empty").admitted();
    assert_eq!(connection.response().status, 200);
    assert_eq!(connection.ask(&s3.get("/early/empty")).status, 200);

    // What is left of the body must not be taken for a request.
    let body = [s3.delete("/early/empty").head().into_bytes(), vec![b'a'; 16 << 20]].concat();
    let refused = connection.ask(&s3.put("/none/k").body(body));
    assert_eq!((&*refused.code(), refused.header("connection")), ("NoSuchBucket", "close"));
    assert!(connection.is_closed());
    assert_eq!(s3.put("/none/k").body("a").with("expect", "100-continue").open().head().status, 404);
    s3.get("/early/empty").ok();
}

fn listings_have_only_what_was_put_on_pages_of_any_size(rig: &S3Rig) {
    let s3 = with_bucket(rig, "listed");
    s3.put("/listed?versioning")
        .body("<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>")
        .ok();
    let keys = ["/a", "a", "a/", "a//b", "a/b", "a/b", "b/c/d", "c/gone"];
    keys.iter().for_each(|key| drop(s3.put(&format!("/listed/{key}")).body(key).ok()));
    s3.post("/listed?delete").body("<Delete><Object><Key>c/gone</Key></Object></Delete>").ok();
    keys[..7].iter().for_each(|key| assert_eq!(s3.get(&format!("/listed/{key}")).ok().text(), *key));
    let walk = |query: &str, markers: &[(&str, &str)]| {
        let (mut all, mut next) = (Vec::new(), String::new());
        loop {
            let page = s3.get(&format!("/listed?max-keys=1&{query}{next}")).ok();
            all.extend(page.all("Key").into_iter().chain(page.all("Prefix").into_iter().skip(1)));
            let marker = |(name, element): &(&str, &str)| {
                Some(format!("&{name}={}", escape(page.all(element).first()?, "")))
            };
            next = markers.iter().filter_map(marker).collect();
            if page.all("IsTruncated") == ["false"] {
                return all;
            }
        }
    };
    let of_versions = [("key-marker", "NextKeyMarker"), ("version-id-marker", "NextVersionIdMarker")];
    assert_eq!(walk("versions", &of_versions), [&keys[..], &["c/gone"]].concat());
    assert_eq!(walk("versions&delimiter=%2F", &of_versions), ["/", "a", "a/", "b/", "c/"]);
    assert_eq!(walk("delimiter=%2F", &[("marker", "NextMarker")]), ["/", "a", "a/", "b/"]);
    assert_eq!(
        walk("list-type=2&prefix=a%2F", &[("continuation-token", "NextContinuationToken")]),
        keys[2..5]
    );
}

#[test]
fn a_lock_holds_against_every_deletion_and_lets_new_versions_come() {
    let (_rig, s3) = start(1);
    s3.put("/safe").with("x-amz-bucket-object-lock-enabled", true).ok();
    let locked = |path| {
        s3.put(path)
            .with("x-amz-object-lock-mode", "COMPLIANCE")
            .with("x-amz-object-lock-retain-until-date", stamp(3600))
    };
    assert_eq!(locked("/box/k").code(), "InvalidRequest");
    let version = locked("/safe/k").body("kept").ok().header("x-amz-version-id").to_owned();
    let target = format!("/safe/k?versionId={version}");
    let many = format!("<Delete><Object><Key>k</Key><VersionId>{version}</VersionId></Object></Delete>");
    for attempt in [
        s3.delete(&target),
        s3.post("/safe?delete").body(many),
        s3.put(&format!("{target}&retention")).body("<Retention/>"),
    ] {
        assert_eq!(attempt.with("x-amz-bypass-governance-retention", true).code(), "AccessDenied");
    }
    s3.put("/safe/k").body("newer").ok();
    assert_eq!(s3.delete("/safe/k").ok().header("x-amz-delete-marker"), "true");
    assert_eq!(s3.delete("/safe").code(), "BucketNotEmpty");
    assert_eq!(s3.get(&target).ok().body, b"kept");
}

#[test]
#[allow(deprecated, reason = "the service's own provider")]
fn a_new_certificate_is_taken_without_a_refusal_or_a_cut_connection() {
    let rig = S3Rig::on(small_cluster(), 1, true);
    let (s3, cert) = (S3::new(&rig, 0, Some(&rig.key)), &rig.tls.as_ref().unwrap().0);
    let old = CertificateDer::from_pem_file(cert).unwrap();
    let connect = |trusted: &CertificateDer<'static>| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(trusted.clone()).unwrap();
        let builder =
            rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = builder
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (mut tls, mut socket) =
            (rustls::ClientConnection::new(Arc::new(config), s3.address.ip().into()).unwrap(), s3.socket());
        tls.complete_io(&mut socket)
            .ok()
            .map(|_| Connection(BufReader::new(rustls::StreamOwned::new(tls, socket))))
    };
    assert_eq!(s3.put("/box").code(), "InvalidRequest");
    let mut upload = connect(&old).unwrap();
    assert_eq!(upload.ask(&s3.put("/box")).status, 200);
    upload.write(s3.put("/box/k").body("before, after").head() + "before");

    let key = rig.tls.as_ref().unwrap().1.to_str().unwrap();
    let expired = testbed_system::disk_rig::tool(
        "openssl",
        &["x509", "-in", cert.to_str().unwrap(), "-key", key, "-days", "-1"],
    );
    std::fs::write(cert, expired).unwrap();
    testbed_system::disk_rig::wait_for_problem(&rig.cluster, &["keeps its old", "has expired"]);
    assert!(connect(&old).is_some());

    rig.make_certificate();
    let new = CertificateDer::from_pem_file(cert).unwrap();
    wait_until("the new certificate", || {
        let (mut connection, is_new) =
            connect(&old).map_or_else(|| (connect(&new).unwrap(), true), |it| (it, false));
        assert_eq!(connection.ask(&s3.get("/box")).status, 200);
        is_new
    });
    upload.write(", after");
    assert_eq!(upload.response().status, 200);
    assert_eq!(upload.ask(&s3.get("/box/k")).body, b"before, after");
}
