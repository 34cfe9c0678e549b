//! A night's backups as in docs/backup/send.md, beside the running clients. Each is then restored on the second cluster, and read.

use super::media::{Bucket, Database, Documents};
use super::site::{IDLE_IMAGES, Site, connect};
use super::workload::{BLOCKS, DISK_BLOCKS, Workload};
use drystone::OpenMode;
use std::net::SocketAddr;
use testbed_system::clients::verify_copy;
use testbed_system::files::mounted::Mounted;
use testbed_system::hosts::Host;
use testbed_system::s3::http_client::S3;

const RESTORED_STORE_PORT: u16 = 9100;

pub fn back_up_everything(site: &mut Site, workload: &Workload) {
    let target = site.backup_host();
    site.ok("meta backup drystone.json");
    for image in IDLE_IMAGES {
        send(site, image);
    }

    let before = workload.rounds();
    for image in ["i", "fs/home", "s3/main"] {
        send(site, image);
    }
    let after = workload.rounds();
    let [disk, database, documents, objects] = std::array::from_fn(|client| before[client]..=after[client]);

    site.verify_idle_images(target, |image| newest_backup(target, image));
    let image = connect(target).open(&newest_backup(target, "i"), OpenMode::ReadOnly).unwrap();
    verify_copy(&image, DISK_BLOCKS, disk);

    let snapshot = newest_backup(target, "fs/home").replace("fs/", "");
    target.ok(&format!("fs check {snapshot}"));
    target.ok(&format!("fs clone {snapshot} restored"));
    let mount = Mounted::by(target.command(""), "restored", target.path("mnt"), &[]);
    verify_copy(&Database::open_to_read(&mount.path), BLOCKS, database);
    verify_copy(&Documents(mount.path.clone()), BLOCKS, documents);
    target.ok("fs unmount mnt");
    target.ok("fs rm restored");

    let snapshot = newest_backup(target, "s3/main").replace("s3/", "");
    target.ok(&format!("s3 check {snapshot}"));
    target.ok(&format!("s3 clone {snapshot} restored"));
    target.ok(&format!("s3 set restored --port {RESTORED_STORE_PORT}"));
    let address = SocketAddr::new(target.address.parse().unwrap(), RESTORED_STORE_PORT);
    verify_copy(&Bucket(S3 { address, ..workload.bucket.0.clone() }), BLOCKS, objects);
    target.ok("s3 rm restored");
}

fn send(site: &Site, image: &str) {
    let target = &site.backup_host().address;
    let report = site.first_host().json(&format!("image send {image} --to {target} --keep 2 --verify"));
    assert_eq!(report["warnings"], serde_json::json!([]), "{image}");
}

/// Its name, as `IMAGE@SNAPSHOT`.
fn newest_backup(target: &Host, image: &str) -> String {
    let snapshots = target.json(&format!("snap ls {image}"));
    let newest = snapshots.as_array().unwrap().iter().max_by_key(|snapshot| snapshot["created_ms"].as_u64());
    format!("{image}@{}", newest.unwrap()["name"].as_str().unwrap())
}
