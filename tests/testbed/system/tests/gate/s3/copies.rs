//! Copies that share the data of their source.

use s3_protocol::{Op, Part, PartsFrom};
use std::collections::BTreeSet;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::{S3Rig, begin};
use testbed_system::{pattern, wait_until};

const PART: usize = 5 << 20;

/// The blocks of the volume that hold an object.
fn blocks_of(rig: &S3Rig, key: &str) -> BTreeSet<u64> {
    let client = rig.client();
    let object = client.block_on(async |store| begin(&store, "box", key).await).unwrap().object.unwrap();
    let extents: Vec<Part> = match object.entry.upload {
        Some(upload) => client.call(Op::Parts { upload, from: PartsFrom::Offset(0), limit: 1000 }).unwrap(),
        None => vec![Part { address: object.content.address, size: object.entry.size, ..Part::default() }],
    };
    extents.iter().flat_map(|it| it.address / 4096..(it.address + it.size).div_ceil(4096)).collect()
}

fn pool_bytes(rig: &S3Rig) -> u64 {
    let image: serde_json::Value =
        serde_json::from_str(&rig.cluster.ok(&["--json", "image", "info", "s3/main"])).unwrap();
    image["space"]["used_bytes"].as_u64().unwrap()
}

#[test]
fn copies_of_every_kind_share_their_data_until_the_last_is_deleted() {
    let (rig, s3) = start(1);
    rig.cluster.ok(&["s3", "set", "main", "--keep-deleted", "1s"]);
    let data = pattern(1, 3 * PART + 12_345);
    s3.put("/box/whole").body(&data).ok();
    s3.upload("/box/parts", &[], &[&data[..PART + 1], &data[PART + 1..2 * PART + 7], &data[2 * PART + 7..]]);

    // The parts of these copies begin within blocks, and span those of their source.
    let copies = [("whole", "a"), ("parts", "b"), ("whole", "c"), ("parts", "d"), ("d", "e"), ("e", "f")];
    for (source, target) in copies {
        let (from, to) = (format!("/box/{source}"), format!("/box/{target}"));
        match target {
            "a" | "b" | "e" => drop(s3.copy(&from, &to).ok()),
            "c" | "d" => drop(s3.copy_in_parts(&from, &to, data.len(), PART + 1001)),
            _ => drop(s3.copy_in_parts(&from, &to, data.len(), 2 * PART + 3)),
        }
        assert!(blocks_of(&rig, target) == blocks_of(&rig, source), "{target}");
    }

    // A part's ETag is its MD5, however it was found.
    s3.upload("/box/reference", &[], &Vec::from_iter(data.chunks(PART + 1001)));
    let etag = |key: &str| s3.request("HEAD", &format!("/box/{key}")).ok().header("etag").to_owned();
    assert_eq!([etag("c"), etag("d"), etag("e")], ["reference"; 3].map(etag));
    s3.copy_in_parts("/box/d", "/box/g", data.len(), PART + 1001);
    assert_eq!(etag("g"), etag("reference"));

    for key in ["whole", "parts", "reference", "b", "a", "d", "e", "g"] {
        s3.delete(&format!("/box/{key}")).ok();
    }
    wait_until("the space of the reference", || pool_bytes(&rig) < 5 * data.len() as u64 / 2);
    rig.cluster.ok(&["s3", "check", "main"]);
    rig.cluster.ok(&["s3", "repair", "main", "--yes"]);
    for key in ["c", "f"] {
        assert!(s3.get(&format!("/box/{key}")).ok().body == data, "{key}");
        assert!(
            s3.get(&format!("/box/{key}")).with("range", "bytes=5243000-5245000").ok().body
                == data[5_243_000..=5_245_000]
        );
        s3.delete(&format!("/box/{key}")).ok();
    }

    wait_until("all space", || pool_bytes(&rig) < data.len() as u64 / 2);
    rig.cluster.ok(&["s3", "check", "main"]);
}

#[test]
fn a_copy_onto_itself_changes_only_the_metadata_and_counts_against_quotas_like_any_object() {
    let (rig, s3) = start(1);
    let data = pattern(2, 100_000);
    s3.put("/box/k").body(&data).ok();
    let before = blocks_of(&rig, "k");
    rig.cluster.ok(&["s3", "bucket", "set", "box", "--quota", "150000"]);

    let changes = [
        ("x-amz-metadata-directive", "REPLACE"),
        ("content-type", "video/mp4"),
        ("x-amz-checksum-algorithm", "SHA256"),
    ];
    let copied = s3.copy("/box/k", "/box/k").with_all(&changes).ok();
    assert_eq!(copied.all("ChecksumSHA256"), [base64(checksum("sha256", &data))]);

    let found = s3.get("/box/k").ok();
    assert!(found.body == data && found.header("content-type") == "video/mp4");
    assert_eq!(blocks_of(&rig, "k"), before);
    assert_eq!(s3.copy("/box/k", "/box/other").code(), "QuotaExceeded");
    rig.cluster.ok(&["s3", "check", "main"]);
}
