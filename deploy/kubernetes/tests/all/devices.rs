//! Raw block volumes. The other worker is an attach service with `qemu-io`, since one kernel maps an image only once.

use crate::rig::*;
use crate::worker::Worker;
use std::io::{BufRead, BufReader, Write};

/// Of `drystone map`.
const DRIVERS: [&str; 2] = ["nbd", "ublk"];

pub fn first_byte(device: &str) -> String {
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
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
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
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn a_dead_worker_is_fenced() {
    let worker = Worker::new();
    let (rig, id) = (&worker.rig, &worker.rig.create(blank("v", MIB)));
    let (mut service, mut write) = other_worker(rig, id, "");
    assert!(write(b'a').contains("wrote"));
    let refusal =
        refused!(rig, FailedPrecondition, NodeStageVolumeRequest { ..worker.staging(id, &block()) });
    assert!(refusal.message().contains("in use by"));
    for driver in DRIVERS {
        let said =
            output(&mut rig.net.command(&drystone_program(), &format!("--json map {id} --driver={driver}")))
                .unwrap_err();
        assert!(said.contains(r#""kind":"in_use""#), "{said}");
    }
    service.signal(Signal::STOP);
    until(|| rig.call(worker.staging(id, &block())).is_ok());
    let device = &worker.up(id, &block());
    service.signal(Signal::CONT);
    assert!(write(b'b').contains("failed"));
    assert_eq!(first_byte(device), "a");
    worker.down(id);
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn a_fenced_device_stays_fenced_when_its_service_restarts() {
    let mut worker = Worker::new();
    let write = |byte: char| {
        DRIVERS.map(|name| {
            let script =
                format!("echo {byte} | dd of=/dev/drystone/ssd/{name} bs=4k conv=sync,nocreat oflag=direct");
            output(command("sh", "-c").arg(script)).is_ok()
        })
    };
    let socket = worker.rig.files.path("other.sock");
    let mut other = worker.rig.net.command("unshare", "--uts sh -c");
    other.arg(format!("hostname other; exec {} attach --socket={socket}", drystone_program()));
    let _other = worker.rig.files.start("other", &mut other);
    let write_there = |name: &str| {
        output(
            command("qemu-io", &format!("-f raw nbd+unix:///{name}?socket={socket} -c"))
                .arg("write -P98 0 4k"),
        )
    };
    for name in DRIVERS {
        worker.rig.net.drystone(&format!("image create {name} --pool=ssd --size=1M"));
        worker.rig.net.drystone(&format!("map {name} --driver={name} --owner=csi:{name}"));
    }
    assert_eq!(write('a'), [true; 2]);

    // The other host comes and goes while nothing here could notice.
    worker.services.clear();
    DRIVERS.iter().for_each(|name| until(|| write_there(name).is_ok()));
    worker.restart_services();
    assert_eq!(write('c'), [false; 2]);
    for name in DRIVERS {
        let said =
            output(&mut worker.rig.net.command(&drystone_program(), &format!("map {name}"))).unwrap_err();
        assert!(said.contains("is fenced"), "{said}");
        write_there(name).unwrap();
    }

    // New devices are sound, also as the destination of a migration.
    worker.rig.call(worker.staging("nbd", &block())).unwrap();
    for words in ["unmap ublk", "attach admit ublk", "map ublk --driver=ublk"] {
        worker.rig.net.drystone(words);
    }
    assert_eq!(DRIVERS.map(|name| first_byte(&format!("/dev/drystone/ssd/{name}"))), ["b"; 2]);
    assert_eq!(write('d'), [true; 2]);
    worker.restart_services();
    assert_eq!(write('e'), [true; 2]);
}

#[test]
#[ignore = "needs kernel drivers: `make kubernetes-test PARTS=guest` runs it in the guest"]
fn a_node_serves_with_one_cpu_512_mib_and_no_privileges() {
    let mut worker = Worker::new();
    let group = &worker.rig.files.path("cgroup");
    sh(&format!(
        "mkdir {group}; mount -t cgroup2 none {group}; cd {group}; echo +cpu +memory >cgroup.subtree_control
         mkdir pod; echo 100000 100000 >pod/cpu.max; echo 512M >pod/memory.max; echo 0 >pod/memory.swap.max"
    ));
    // As the operator's pod without `disks`, with the locked memory that container runtimes allow.
    let confined = format!(
        "echo $$ >{group}/pod/cgroup.procs; ulimit -l 8192
         exec setpriv --no-new-privs --bounding-set=-all --inh-caps=-all {} node --config={}",
        drystone_program(),
        worker.rig.files.path("n1.toml")
    );
    let restart = |rig: &mut Rig| {
        rig.nodes.clear();
        until(|| {
            [7700, 7710, 7780]
                .iter()
                .all(|port| std::net::TcpListener::bind(format!("{}.1:{port}", rig.net.0)).is_ok())
        });
        let starts =
            || std::fs::read_to_string(rig.files.path("node.log")).unwrap().matches("ready {").count();
        let (before, node) = (starts(), rig.files.start("node", command("sh", "-ec").arg(&confined)));
        until(|| starts() > before);
        assert!(sh(&format!("grep CapPrm /proc/{}/status", node.0.id())).ends_with("0000000000000000"));
        rig.nodes.push(node);
    };
    restart(&mut worker.rig);
    let id = &worker.rig.create(blank("v", 64 * MIB));
    let device = worker.up(id, &block());
    sh(&format!("qemu-io -f raw -t none -c 'write -P7 0 64M' {device}"));
    restart(&mut worker.rig);
    sh(&format!("qemu-io -f raw -t none -c 'read -P7 0 64M' {device}"));
    worker.down(id);
    let counts = sh(&format!("cat {group}/pod/memory.peak {group}/pod/memory.events; umount {group}"));
    println!("peak bytes: {counts}");
    assert!(counts.contains("\nmax 0\n") && !counts.starts_with('0'));
}
