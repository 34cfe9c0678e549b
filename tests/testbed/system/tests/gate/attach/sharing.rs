//! The disks of one thread share its connections, and none stops another.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use testbed_system::nbd::{Attached, Raw, answer};
use testbed_system::{TestCluster, pattern, said, use_short_leases, wait_until};
use testbed_vhost_front::{DEPTH, Front};

const MIB: u32 = 1 << 20;
const GIB: u32 = 1 << 30;
/// NBD's commands.
const READ: u16 = 0;
const TRIM: u16 = 4;

fn fstrim(disk: &mut Raw) {
    for nth in 0..16 {
        disk.send(TRIM, nth * u64::from(GIB), GIB).unwrap();
    }
}

fn wait_for_pause(served: &Attached, name: &str) {
    let oldest = format!("oldest_operation_seconds{{image=\"{name}\"}}");
    wait_until("requests to wait", || served.metric(&oldest) > Some(0.0));
}

fn wait_until_closed(served: &Attached, name: &str) {
    let connections = format!("connections{{image=\"{name}\"}}");
    wait_until("the image to be closed", || served.metric(&connections).is_none());
}

#[test]
fn a_stopped_pool_hangs_no_disk_of_another_and_its_guests_leave_nothing_behind() {
    use_short_leases();
    let mut cluster = TestCluster::with_image(3, 64 << 20);
    cluster.run("pool create q --ec 2+1 --min-copies 3 --pgs 4");
    cluster.settle();
    let names: Vec<String> = (0..16).map(|nth| format!("x{nth}")).collect();
    let mut admin = cluster.admin();
    for name in names.iter().map(String::as_str).chain(["deep"]) {
        admin.create_image(name, "q", 16 << 30).unwrap();
    }

    let served = Attached::with_threads(&cluster, 1);
    let mut sound = Raw::connect(&served.socket, "i");
    let mut stopped: Vec<Raw> = names.iter().map(|name| Raw::connect(&served.socket, name)).collect();
    let offloading = Attached::with_threads(&cluster, 2);
    let mut front = Front::new().unwrap();
    let connection = offloading.plug_into(&mut front, "deep");
    for _ in 0..50 {
        (0..DEPTH).for_each(|slot| front.submit(slot, u64::from(slot) << 22, None));
        (0..DEPTH).for_each(|_| assert!(answer(&mut front, &connection).1.is_some()));
    }

    cluster.fleet.stop(2).unwrap();
    let data = pattern(1, 16 * MIB as usize);
    sound.write(0, &data).unwrap();

    // Together they ask for all parts and all buffers of the thread.
    for (disk, name) in stopped.iter_mut().zip(&names) {
        fstrim(disk);
        disk.send(READ, 0, 32 * MIB).unwrap();
        wait_for_pause(&served, name);
    }
    assert!(sound.read(0, 16 * MIB) == Ok(data));
    sound.write(0, &pattern(2, MIB as usize)).unwrap();
    sound.send(TRIM, 0, 64 * MIB).unwrap();
    assert_eq!(sound.reply(), 0);

    (0..DEPTH).for_each(|slot| front.submit(slot, u64::from(slot) << 22, Some(1)));
    front.kick().unwrap();
    wait_for_pause(&offloading, "deep");

    drop((stopped, connection));
    names.iter().for_each(|name| wait_until_closed(&served, name));
    wait_until_closed(&offloading, "deep");
    assert_eq!(front.answer(), None, "a machine that connects again must not have seen errors");
}

#[test]
fn a_throttled_fstrim_does_not_hold_up_its_neighbour() {
    let cluster = TestCluster::with_image(1, MIB.into());
    cluster.run("image create x --size 16G --pool p");
    cluster.run("image set x --iops 1 --bandwidth 1MiB");
    let served = Attached::with_threads(&cluster, 1);
    let mut neighbour = Raw::connect(&served.socket, "i");
    let mut trimming = Raw::connect(&served.socket, "x");

    fstrim(&mut trimming);
    let discards = || served.metric(r#"operations_total{image="x",op="zero"}"#);
    wait_until("the first discard", || discards() == Some(1.0));
    for _ in 0..100 {
        neighbour.read(0, 4096).unwrap();
    }
    assert_eq!(discards(), Some(1.0), "the reads have waited for a discard");
}

#[test]
fn machines_share_connections_but_no_holds_and_one_that_hangs_stops_no_other() {
    let cluster = TestCluster::with_image(1, 64 << 20);
    let served = Attached::with_threads(&cluster, 1);
    let mut machines = served.busy_machines(&cluster, 0..1);
    let connections = served.connections();
    machines.extend(served.busy_machines(&cluster, 1..6));
    // A request that waits has its path probed, on a connection of its own.
    wait_until("the probes to end", || served.connections() <= connections);

    let second =
        Command::new("qemu-io").args(["-fraw", "-c", "write 0 4k", &served.uri("vm0")]).output().unwrap();
    assert!(!second.status.success() && said(&second).contains("drystone attach"), "{}", said(&second));

    // A QEMU that asks for the features, and stops in the middle of its next message.
    let get_features = [1u32, 1, 0].map(u32::to_ne_bytes).concat();
    let mut hung = UnixStream::connect(served.dir.path().join("i.sock")).unwrap();
    hung.write_all(&[&get_features[..], &get_features[..5]].concat()).unwrap();
    hung.read_exact(&mut [0; 20]).unwrap();

    let client = cluster.client();
    let _taken = client.open("vm0", drystone::OpenMode::TakeOver).unwrap();
    for (nth, (front, connection)) in machines.iter_mut().enumerate() {
        front.submit_broken(1);
        assert_eq!(answer(front, connection), (1, None));
        front.submit(0, 0, Some(7));
        assert_eq!(answer(front, connection), (0, (nth > 0).then_some(7)), "only the first is fenced");
    }
}
