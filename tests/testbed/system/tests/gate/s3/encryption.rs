//! Server-side encryption, with the store's master key and with those of clients.

use s3_protocol::*;
use std::fs;
use std::path::Path;
use testbed_system::restoring::wait_for_catalogues;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::{S3Rig, read};
use testbed_system::{pattern, use_short_leases, wait_until};

const PART: usize = 5 << 20;
const SERVER: [(&str, &str); 1] = [("x-amz-server-side-encryption", "AES256")];
/// Keys of 32 equal bytes, 1 and 2, with their MD5s.
pub(super) const CUSTOMER: [(&str, &str); 3] =
    customer("AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=", "4Funlf7OsLF0HL+vKU+fkg==");
const STRANGER: [(&str, &str); 3] =
    customer("AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=", "F3apf5enN9TQbA8CaOS4/g==");
const SOURCE_KEY: [(&str, &str); 3] = [
    ("x-amz-copy-source-server-side-encryption-customer-algorithm", "AES256"),
    ("x-amz-copy-source-server-side-encryption-customer-key", CUSTOMER[1].1),
    ("x-amz-copy-source-server-side-encryption-customer-key-md5", CUSTOMER[2].1),
];

const fn customer(key: &'static str, md5: &'static str) -> [(&'static str, &'static str); 3] {
    [
        ("x-amz-server-side-encryption-customer-algorithm", "AES256"),
        ("x-amz-server-side-encryption-customer-key", key),
        ("x-amz-server-side-encryption-customer-key-md5", md5),
    ]
}

fn start_with_master_key(services: usize) -> (S3Rig, S3, String) {
    let (mut rig, s3) = start(services);
    let file = rig.add_master_key();
    (rig, s3, file.display().to_string())
}

/// The rig's own lookup is that of a gateway that knows no encryption.
fn look_up(rig: &S3Rig, key: &str) -> BeginReply {
    let begin = BeginRequest {
        bucket: Some("box".into()),
        key: Some(key.into()),
        documents: vec![ENCRYPTION.into()],
        ..BeginRequest::default()
    };
    rig.client().call(Op::Begin(begin)).unwrap()
}

fn address_of(rig: &S3Rig, key: &str) -> u64 {
    look_up(rig, key).object.unwrap().content.address
}

fn contains(file: &Path, text: &str) -> bool {
    let status = std::process::Command::new("grep").args(["-qaF", "-e", text]).arg(file).status().unwrap();
    assert!(matches!(status.code(), Some(0 | 1)));
    status.success()
}

fn warnings(rig: &S3Rig) -> String {
    String::from_utf8(rig.cluster.command(&["status"]).output().unwrap().stdout).unwrap()
}

#[test]
fn every_size_and_range_comes_back_with_either_key() {
    let (_rig, s3, _) = start_with_master_key(1);
    let package = PACKAGE_DATA_BYTES as usize;

    for (put_headers, get_headers) in [(&SERVER[..], &[][..]), (&CUSTOMER[..], &CUSTOMER[..])] {
        for size in [0, 1, 4096, package - 1, package, package + 1, 4 * package, 9 * package + 5] {
            let data = pattern(size as u64, size);
            let put = s3.put("/box/k").with_all(put_headers).body(&data).ok();
            let found = s3.get("/box/k").with_all(get_headers).ok();
            assert!(found.body == data, "{size}");
            assert_eq!([put.header(put_headers[0].0), found.header(put_headers[0].0)], ["AES256"; 2]);
            assert_eq!(s3.get("/box?list-type=2&prefix=k").ok().all("Size"), [size.to_string()]);

            // Only with the server's key is the ETag the data's MD5.
            let plain = s3.put("/box/plain").body(&data).ok();
            assert_eq!(plain.header("etag") == found.header("etag"), get_headers.is_empty());
        }

        let data = pattern(1, PART + 3 + package);
        let upload = s3.begin_upload("/box/parts", put_headers);
        let mut parts = String::new();
        for (number, bytes) in
            [(2, &data[..PART + 3]), (2, &data[..PART + 3]), (7, &data[PART + 3..])].into_iter()
        {
            let put = s3.put(&format!("{upload}&partNumber={number}")).with_all(get_headers).body(bytes).ok();
            let part =
                format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", put.header("etag"));
            parts = if number == 2 { part } else { parts + &part };
        }
        s3.post(&upload).body(format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")).ok();

        for (first, last) in
            [(0, data.len() - 1), (package - 1, package), (PART - 70_000, PART + 9), (PART + 3, PART + 3)]
        {
            let found = s3
                .get("/box/parts")
                .with_all(get_headers)
                .with("range", format!("bytes={first}-{last}"))
                .ok();
            assert!(found.body == data[first..=last], "{first}-{last}");
        }
    }
}

#[test]
fn no_disk_and_no_stream_has_the_contents_or_a_key_and_a_rescue_needs_the_keys() {
    use_short_leases();
    let (mut rig, s3, master_key) = start_with_master_key(1);
    let dir = rig.cluster.dir.path().to_owned();
    let marked = |marker: &str| format!("{marker} ").repeat(20_000);
    s3.put("/box/control").body(marked("MARKER-IN-THE-CLEAR")).ok();

    let secret = marked("MARKER-OF-A-SECRET");
    s3.put("/box/server").with_all(&SERVER).body(&secret).ok();
    s3.put("/box/customer").with_all(&CUSTOMER).body(&secret).ok();
    s3.copy("/box/server", "/box/retyped").with("x-amz-metadata-directive", "REPLACE").ok();
    rig.cluster.ok(&["s3", "bucket", "set", "box", "--encryption", "on"]);
    s3.put("/box/default").body(&secret).ok();
    s3.upload("/box/parts", &[], &[secret.as_bytes()]);
    s3.copy("/box/customer", "/box/rekeyed").with_all(&SOURCE_KEY).ok();
    s3.copy_in_parts("/box/server", "/box/copied-parts", secret.len(), PART);

    let source = dir.join("source");
    fs::write(&source, &secret).unwrap();
    let put = ["s3", "object", "put", source.to_str().unwrap(), "box", "command"];
    assert!(rig.cluster.fails(&put).contains("--master-key"));
    rig.cluster.ok(&[&put[..], &["--master-key", &master_key]].concat());
    assert!(
        rig.cluster.ok(&["s3", "object", "get", "box", "default", "-", "--master-key", &master_key])
            == secret
    );

    let stream = dir.join("stream");
    rig.cluster.ok(&["snap", "create", "s3/main@now"]);
    rig.cluster.ok(&["image", "export", "s3/main@now", stream.to_str().unwrap(), "--stream"]);
    rig.cluster.ok(&["s3", "check", "main"]);
    rig.stop(0);
    wait_for_catalogues(&rig.cluster);
    rig.cluster.fleet.stop(0).unwrap();

    let disks = rig.cluster.fleet.nodes[0].disks.clone();
    let keys = fs::read_to_string(&master_key).unwrap();
    assert!(disks.iter().any(|disk| contains(disk, "MARKER-IN-THE-CLEAR")));
    assert!(contains(&stream, "MARKER-IN-THE-CLEAR"));
    for file in disks.iter().chain([&stream]) {
        for text in ["MARKER-OF-A-SECRET", keys.lines().last().unwrap(), CUSTOMER[1].1] {
            assert!(!contains(file, text), "{text} is in {file:?}");
        }
    }

    let rescue = |name: &str, flags: &[&str]| {
        let to = dir.join(name);
        fs::create_dir(&to).unwrap();
        let args = ["disk", "rescue", "--image", "s3/main", "--to", to.to_str().unwrap()];
        let output = rig.cluster.command(&args).args(&disks).args(flags).output().unwrap();
        (output, to.join("box"))
    };
    let (output, objects) = rescue("without", &[]);
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stdout).contains("need --master-key"), "{output:?}");
    assert_eq!(fs::read_dir(objects).unwrap().count(), 1);

    fs::write(&master_key, format!("{keys}{}\n", CUSTOMER[1].1)).unwrap();
    let (output, objects) = rescue("with", &["--master-key", &master_key]);
    assert!(output.status.success(), "{}", testbed_system::said(&output));
    for name in ["server", "customer", "retyped", "default", "parts", "rekeyed", "copied-parts", "command"] {
        assert!(fs::read_to_string(objects.join(name)).unwrap() == secret, "{name}");
    }
}

#[test]
fn a_copy_shares_ciphertext_unless_its_key_changes() {
    let (rig, s3, _) = start_with_master_key(1);
    let data = pattern(3, 200_000);
    s3.put("/box/server").with_all(&SERVER).body(&data).ok();
    s3.put("/box/customer").with_all(&CUSTOMER).body(&data).ok();

    let cases = [
        ("server", &[][..], true),
        ("server", &SERVER, true),
        ("server", &CUSTOMER, false),
        ("customer", &CUSTOMER, true),
        ("customer", &STRANGER, false),
        ("customer", &SERVER, false),
    ];
    for (source, headers, is_shared) in cases {
        let source_key = if source == "customer" { &SOURCE_KEY[..] } else { &[] };
        s3.copy(&format!("/box/{source}"), "/box/copy").with_all(source_key).with_all(headers).ok();

        let key = if headers.len() == CUSTOMER.len() { headers } else { &[] };
        assert!(s3.get("/box/copy").with_all(key).ok().body == data, "{source} {headers:?}");
        assert_eq!(address_of(&rig, "copy") == address_of(&rig, source), is_shared, "{source} {headers:?}");
    }
    assert_eq!(s3.copy("/box/customer", "/box/other").code(), "InvalidRequest");
    rig.cluster.ok(&["s3", "check", "main"]);
}

#[test]
fn a_wrong_customer_key_gets_no_byte_and_stores_nothing() {
    let (_rig, s3) = start(1);
    s3.put("/box/k").with_all(&CUSTOMER).body("contents").ok();
    s3.put("/box/plain").body("contents").ok();
    let upload = s3.begin_upload("/box/parts", &CUSTOMER);

    let short = customer("AQEB", "EvAj8G5+wSmG8f8KLiYYjg==");
    let wrong_md5 = customer(CUSTOMER[1].1, STRANGER[2].1);
    for headers in [&short[..], &wrong_md5, &CUSTOMER[..2], &CUSTOMER[1..]] {
        assert_eq!(s3.put("/box/new").with_all(headers).body("x").code(), "InvalidArgument", "{headers:?}");
    }
    for (headers, code) in
        [(&STRANGER[..], "InvalidArgument"), (&short, "InvalidArgument"), (&[], "InvalidRequest")]
    {
        assert_eq!(s3.get("/box/k").with_all(headers).code(), code);
        assert_eq!(s3.put(&format!("{upload}&partNumber=1")).with_all(headers).body("x").code(), code);
    }

    assert_eq!(s3.get("/box/plain").with_all(&CUSTOMER).code(), "InvalidRequest");
    assert_eq!(s3.get("/box?list-type=2").ok().all("Key"), ["k", "plain"]);
    assert!(s3.get(&upload).ok().all("PartNumber").is_empty());
}

#[test]
fn altered_ciphertext_is_an_error_and_a_bucket_that_encrypts_takes_no_plaintext() {
    let (rig, s3, _) = start_with_master_key(1);
    let data = pattern(4, 1 << 20);
    s3.put("/box/k").with_all(&SERVER).body(&data).ok();

    let client = rig.client();
    let mut found = look_up(&rig, "k");
    assert_eq!(client.block_on(async |store| read(&store, &found).await), Err(Error::Io));

    // The ciphertext is stored again with one bit changed, as somebody with a key of the cluster could do.
    let object = found.object.as_mut().unwrap();
    let details = object.details.clone();
    let stored = Placement::of(object.content.address).stored_range(object.entry.size);
    object.content.address = stored.start;
    object.entry.size = stored.end - stored.start;
    for (key, position) in [("first", 100), ("last", 1 << 20)] {
        client.block_on(async |store| {
            let mut ciphertext = read(&store, &found).await.unwrap();
            ciphertext[position] ^= 1;
            let mut writer = store.writer(ciphertext.len() as u64).await.unwrap();
            writer.write(&ciphertext).await.unwrap();

            let put = |extent: Extent| {
                let address = Placement::Encrypted(extent.address).to_address();
                Op::Put {
                    name: ObjectName::new(found.bucket.as_ref().unwrap().id, key),
                    data: ObjectData {
                        extent: Extent { address, size: 1 << 20, ..extent },
                        ..ObjectData::default()
                    },
                    details: details.clone(),
                    condition: Condition::default(),
                }
            };
            writer.commit::<StoredVersion>(put).await.unwrap();
        });
    }

    assert_eq!(s3.get("/box/first").code(), "InternalError");
    let cut = s3.get("/box/last").ok().body;
    assert!(cut.len() < data.len() && data.starts_with(&cut));

    // The leader itself refuses plaintext, as from an upload that began before the bucket's setting.
    rig.cluster.ok(&["s3", "bucket", "set", "box", "--encryption", "on"]);
    let bucket = found.bucket.unwrap().id;
    let put = client.block_on(async |store| testbed_system::s3::rig::put(&store, bucket, "new", b"x").await);
    assert_eq!(put, Err(Error::Changed));
}

#[test]
fn the_master_key_changes_without_new_data_and_a_gateway_without_it_says_so() {
    let (rig, s3, master_key) = start_with_master_key(1);
    s3.put("/box/old").with_all(&SERVER).body("old").ok();
    s3.put("/box/plain").body("plain").ok();
    let address = address_of(&rig, "old");
    let first_key = fs::read_to_string(&master_key).unwrap();

    let said = rig.cluster.ok(&["s3", "master-key", "create", &master_key, "--append"]);
    assert!(said.contains("if this key is lost"), "{said}");
    let second_key = fs::read_to_string(&master_key).unwrap().replace(&first_key, "");
    rig.cluster.ok(&["s3", "master-key", "rotate", "--master-key", &master_key]);
    assert!(rig.cluster.ok(&["--json", "audit"]).contains("rotated_master_key"));

    let serves = || s3.get("/box/old").code() == "200";
    fs::write(&master_key, &first_key).unwrap();
    wait_until("the warning", || !serves() && warnings(&rig).contains("lacks the master key"));
    let refused = s3.put("/box/new").with_all(&SERVER).body("new").send();
    assert!(refused.status == 503 && refused.text().contains("master key"), "{}", refused.text());
    assert_eq!(s3.get("/box/plain").ok().body, b"plain");

    fs::write(&master_key, &second_key).unwrap();
    wait_until("the new key", || serves() && !warnings(&rig).contains("master key"));
    s3.put("/box/new").with_all(&SERVER).body("new").ok();
    assert_eq!([s3.get("/box/old").ok().body, s3.get("/box/new").ok().body], [b"old", b"new"]);
    assert_eq!(address_of(&rig, "old"), address);

    // The service continues with what it has read, but could not start again.
    fs::remove_file(&master_key).unwrap();
    wait_until("the warning of the file", || warnings(&rig).contains("cannot load its master key"));
    assert!(serves());
}

#[test]
fn rotations_and_rollbacks_check_the_keys_of_the_gateways() {
    let (mut rig, s3) = start(2);
    let files = ["ahead", "behind"].map(|name| rig.cluster.dir.path().join(name));
    let [ahead, behind] = files.each_ref().map(|file| file.to_str().unwrap());
    let id_from = |line: &str| rig.cluster.data(line)["master_key"].as_str().unwrap().to_owned();
    let first = id_from(&format!("s3 master-key create {behind}"));
    let second = id_from(&format!("s3 master-key create {ahead}"));
    let [second_key, first_key] = files.each_ref().map(|file| fs::read_to_string(file).unwrap());

    fs::write(ahead, &first_key).unwrap();
    (0..2).for_each(|index| rig.restart_with(index, "--s3-master-key", &files[index]));
    let cluster = &rig.cluster;
    cluster.run("snap create s3/main@plain");
    s3.put("/box/k").with_all(&SERVER).body("secret").ok();
    cluster.run("snap create s3/main@monday");

    let rotate = format!("s3 master-key rotate --master-key {ahead}");
    fs::write(ahead, format!("{first_key}{second_key}")).unwrap();
    cluster.refuses(&rotate, "invalid", &format!("lack master key {second}"));
    cluster.run(&format!("{rotate} --force"));
    cluster.run("snap create s3/main@tuesday");

    let health = || [0, 1].map(|index| S3::new(&rig, index, None).get("/_health").send().status);
    wait_until("the gateway without the key to fail its probe", || health() == [200, 503]);

    // A former key is appended, as for a restore.
    fs::write(ahead, format!("{second_key}{first_key}")).unwrap();
    cluster.refuses(&rotate, "invalid", "an earlier rotation has replaced");

    files.iter().for_each(|file| fs::write(file, &second_key).unwrap());
    wait_until("both gateways to have only the new key", || {
        let view = cluster.admin().keys(&[placement::files::SERVICES.to_owned()]).unwrap().view().unwrap();
        view.files.records.values().all(|record| record.master_keys() == Some(std::slice::from_ref(&second)))
    });
    wait_until("the probes to pass", || health() == [200, 200]);

    let needs = |own: &str, other: &str, snapshot: &str| {
        let expected = serde_json::json!([own, [{ "master_key": other, "snapshots": [snapshot] }]]);
        wait_until("the list of keys", || {
            let info = cluster.data("s3 info");
            serde_json::json!([info["master_key"], info["snapshot_master_keys"]]) == expected
        });
    };
    needs(&second, &first, "monday");

    cluster.run("s3 stop main");
    cluster.refuses("snap rollback s3/main@monday --yes", "invalid", &format!("need master key {first}"));
    fs::write(ahead, format!("{first_key}{second_key}")).unwrap();
    cluster.run("snap rollback s3/main@monday --yes");
    cluster.run("s3 start main");
    needs(&first, &second, "tuesday");
    assert_eq!(s3.get("/box/k").ok().body, b"secret");
}

#[test]
fn uploads_in_parts_keep_their_encryption_and_pass_a_policy_that_demands_it() {
    let (rig, s3, master_key) = start_with_master_key(1);
    assert!(!rig.cluster.fails(&["s3", "master-key", "create", &master_key]).contains("remove"));

    s3.put("/box/source").with_all(&SERVER).body("secret").ok();
    let plain = s3.begin_upload("/box/plain", &[]);
    assert_eq!(s3.copy("/box/source", &format!("{plain}&partNumber=1")).code(), "InvalidRequest");

    let policy = serde_json::json!({ "Statement": [{
        "Effect": "Deny", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::box/*",
        "Condition": { "Null": { "s3:x-amz-server-side-encryption": "true" } },
    }]});
    s3.put("/box?policy").body(policy.to_string()).ok();
    assert_eq!(s3.put(&format!("{plain}&partNumber=1")).body("x").code(), "AccessDenied");

    let encrypted = s3.begin_upload("/box/k", &SERVER);
    s3.post(&encrypted).body(s3.put_parts(&encrypted, &[b"x"])).ok();
}
