//! Raw block volumes. The other worker is an attach service with `qemu-io`, since one kernel maps an image only once.

use crate::rig::*;
use crate::worker::Worker;
use std::io::{BufRead, BufReader, Write};

fn first_byte(device: &str) -> String {
    sh(&format!("dd if={device} bs=4k count=1 iflag=direct | head -c1"))
}

/// Writes a block on another worker, which keeps the volume open. The function gives what `qemu-io` says.
fn other_worker(rig: &Rig, id: &str, flags: &str) -> (Process, impl FnMut(u8) -> String + use<>) {
    let (service, mut client) = rig.client(id, flags);
    let mut client = Process::start(client.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut lines = BufReader::new(client.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    (service, move |byte| {
        writeln!(client.0.stdin.as_ref().unwrap(), "write -P{byte} 0 4k").unwrap();
        lines.find(|line| line.contains("wrote") || line.contains("failed")).unwrap()
    })
}

#[test]
#[ignore = "in the guest"]
fn two_workers_write_one_raw_volume() {
    let worker = Worker::new();
    let (rig, id) = (&worker.rig, &worker.rig.create(blank("v", MIB)));
    let device = &worker.up(id, &access("block", MultiNodeMultiWriter));
    let (_service, mut write) = other_worker(rig, id, "--shared");
    assert!(write(b'a').contains("wrote"));
    assert_eq!(first_byte(device), "a");
    worker.expand(id, 2 * MIB);
    assert_eq!(worker.statistics(id).usage[0].total, 2 * MIB);
    sh(&format!("dd if={device} of={device} bs=4k count=1 seek=256 iflag=direct oflag=direct"));
    rig.io(id, "read -P97 1M 4k").unwrap();
    refused!(
        rig,
        FailedPrecondition,
        NodeUnstageVolumeRequest { volume_id: id, staging_target_path: &worker.paths(id)[0] }
    );
    worker.down(id);
    worker.up(id, &access("block", MultiNodeReaderOnly));
    assert!(std::fs::write(device, "b").is_err());
    assert_eq!(first_byte(device), "a");
    worker.down(id);
}

#[test]
#[ignore = "in the guest"]
fn a_dead_worker_is_fenced() {
    let worker = Worker::new();
    let (rig, id) = (&worker.rig, &worker.rig.create(blank("v", MIB)));
    let (mut service, mut write) = other_worker(rig, id, "");
    assert!(write(b'a').contains("wrote"));
    assert!(rig.call(worker.staging(id, &block())).unwrap_err().message().contains("in use by"));
    service.signal(Signal::STOP);
    until(|| rig.call(worker.staging(id, &block())).is_ok());
    let device = &worker.up(id, &block());
    service.signal(Signal::CONT);
    assert!(write(b'b').contains("failed"));
    assert_eq!(first_byte(device), "a");
    worker.down(id);
}
