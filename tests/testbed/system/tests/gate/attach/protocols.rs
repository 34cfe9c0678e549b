//! NBD and vhost-user behave as their specifications say.

use drystone::OpenMode;
use placement::key;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::process::{Child, Command, Stdio};
use support_os::deadline::Deadline;
use testbed_system::nbd::{Attached, Raw, answer, run};
use testbed_system::{LIMIT, TestCluster, binary, failure, pattern, said, wait_until};
use testbed_vhost_front::{Connection, DEPTH, Front};
use wire::ImageId;

const MIB: u64 = 1 << 20;
/// Kinds of virtio requests, and the result for one that is not supported.
const IDENTITY: u32 = 8;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;
const UNSUPPORTED: u8 = 2;

fn create(cluster: &TestCluster, name: &str, size: &str) {
    cluster.ok(&["image", "create", name, "--pool", "p", "--size", size]);
}

/// A machine whose disk is this image.
fn machine(served: &Attached, name: &str) -> (Front, Connection) {
    let mut front = Front::new().unwrap();
    let connection = served.plug_into(&mut front, name);
    (front, connection)
}

/// Runs Python with libnbd's handle `h`, which does not check what it is asked to send.
fn libnbd(served: &Attached, name: &str, script: &str) -> String {
    let connect = format!(
        "import nbd\nh = nbd.NBD()\nh.set_strict_mode(0)\nh.add_meta_context('base:allocation')\nh.connect_uri('{}')\n",
        served.uri(name)
    );
    run("/usr/bin/python3", &["-c", &(connect + script)]).trim().to_owned()
}

#[test]
fn a_machine_may_change_its_buffers_while_they_are_read_and_written() {
    let cluster = TestCluster::with_image(1, 8 * MIB);
    // A machine has a processor of its own, where there are two.
    let allowed = sched_getaffinity(None).unwrap();
    let cpus: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)).collect();
    let run_on = |cpu: usize| {
        let mut only = CpuSet::new();
        only.set(cpu);
        sched_setaffinity(None, &only).unwrap();
    };
    run_on(cpus[0]);
    let served = Attached::for_machines(&cluster);
    run_on(cpus[cpus.len() - 1]);
    let (mut front, connection) = machine(&served, "i");
    let mut noise = 0;
    for _ in 0..48 {
        (0..DEPTH).for_each(|slot| front.submit(slot, u64::from(slot) * 4096, Some(1)));
        front.kick().unwrap();
        let (deadline, mut left) = (Deadline::after(LIMIT), DEPTH);
        while left > 0 {
            for slot in 0..DEPTH {
                noise += 1;
                front.set_data(slot, [noise]);
            }
            if let Some((_, result)) = front.answer() {
                assert!(result.is_some(), "a write has failed");
                left -= 1;
            }
            assert!(!deadline.passed());
        }
    }
    sched_setaffinity(None, &allowed).unwrap();
    // These reads of different blocks overwrite each other.
    for _ in 0..4 {
        (0..DEPTH).for_each(|slot| front.submit_unwanted(slot, u64::from(slot) * 4096));
        (0..DEPTH).for_each(|_| assert!(answer(&mut front, &connection).1.is_some(), "a read has failed"));
    }
}

/// Makes every slice full, until the image `filler` is removed.
fn fill(cluster: &TestCluster) {
    create(cluster, "filler", "1GiB");
    let client = cluster.client();
    let (filler, data) = (client.open("filler", OpenMode::ReadWrite).unwrap(), pattern(1, MIB as usize));
    (0..128).for_each(|nth| filler.write_at(nth * MIB, &data).unwrap());
    for threshold in ["nearfull", "backfillfull", "full"] {
        cluster.ok(&["set", threshold, "6%"]);
    }
    // Far apart: neighbouring objects share a slice, and slices are found to be full one after the other.
    let mut blocks = (0..).map(|nth| 128 * MIB + nth * (13 * MIB + 4096) % (896 * MIB));
    wait_until("a full pool", || {
        blocks.by_ref().take(32).all(|at| filler.write_at(at, &data[..4096]).is_err())
    });
}

fn wait_for_pause(served: &Attached, name: &str) {
    let oldest = format!("oldest_operation_seconds{{image=\"{name}\"}}");
    wait_until("writes to wait", || served.metric(&oldest) > Some(0.4));
}

fn send_write(device: &mut Raw, offset: u64, data: &[u8]) -> std::io::Result<()> {
    device.send(1, offset, data.len() as u32)?;
    device.stream.write_all(data)
}

#[test]
fn writes_of_devices_and_machines_wait_while_the_pool_is_full() {
    let cluster = TestCluster::with_image(1, 64 * MIB);
    ["device", "killed", "unmapped"].into_iter().for_each(|name| create(&cluster, name, "64MiB"));
    let mut served = Attached::for_machines(&cluster);
    let (mut front, connection) = machine(&served, "i");
    front.submit(0, 0, Some(7));
    assert_eq!(answer(&mut front, &connection), (0, Some(7)));
    fill(&cluster);

    // A machine's writes wait, also through a restart of the service. Its reads and discards are answered meanwhile.
    (1..100).for_each(|slot| front.submit(slot, u64::from(slot) << 17, Some(slot.into())));
    front.kick().unwrap();
    front.submit(0, 0, None);
    assert_eq!(answer(&mut front, &connection), (0, Some(7)));
    wait_for_pause(&served, "i");
    assert!(served.replace(&cluster).success());
    let connection = served.plug(&mut front);
    wait_for_pause(&served, "i");
    front.set_data(0, [0, 8]);
    front.submit_other(0, DISCARD, 16, false);
    assert_eq!(answer(&mut front, &connection), (0, Some(0)));

    // QEMU's own client is told, and pauses its guest.
    let qemu = Command::new("qemu-io").args(["-fraw", "-c", "write 0 4k", &served.uri("device")]).output();
    assert!(String::from_utf8_lossy(&qemu.unwrap().stdout).contains("No space left"));

    // The kernel's client sends more than a connection may have in flight, and then reads and discards.
    let (mut device, data) = (Raw::connect(&served.socket, "device"), pattern(2, 12 * MIB as usize));
    for (nth, part) in data.chunks(MIB as usize).enumerate() {
        send_write(&mut device, 512 + nth as u64 * MIB, part).unwrap();
    }
    wait_for_pause(&served, "device");
    assert_eq!(device.read(32 * MIB, 4096), Ok(vec![0; 4096]));
    device.send(4, 32 * MIB, 4096).unwrap();
    assert_eq!(device.reply(), 0);

    those_who_go_leave_nothing_waiting(&served);

    cluster.ok(&["image", "rm", "filler"]);
    for _ in 1..100 {
        let (slot, stamp) = answer(&mut front, &connection);
        assert_eq!(stamp, Some(slot.into()));
    }
    (0..12).for_each(|_| assert_eq!(device.reply(), 0));
    assert!(device.read(512, data.len() as u32) == Ok(data), "the image differs");
    front.submit(0, 99 << 17, None);
    assert_eq!(answer(&mut front, &connection), (0, Some(99)));
    assert_eq!(Raw::connect(&served.socket, "unmapped").read(0, 4096), Ok(vec![0; 4096]));
}

/// A QEMU that is killed while it stops its machine, and a device that is taken away while the service does not read on.
fn those_who_go_leave_nothing_waiting(served: &Attached) {
    let (mut front, connection) = machine(served, "killed");
    front.submit(0, 0, Some(1));
    front.kick().unwrap();
    wait_for_pause(served, "killed");
    connection.stop_queue().unwrap();
    drop(connection);

    let mut device = Raw::connect(&served.socket, "unmapped");
    let stream = device.stream.try_clone().unwrap();
    std::thread::scope(|scope| {
        let sender =
            scope.spawn(|| (0..64).try_for_each(|nth| send_write(&mut device, nth * MIB, &[1; 1 << 20])));
        let refused = r#"bytes_total{image="unmapped",op="write"}"#;
        wait_until("the bound", || {
            served.metric(refused) > Some((attach_nbd::limits::WAITING_BYTES_MAX + (8 << 20)) as f64)
        });
        stream.shutdown(Shutdown::Both).unwrap();
        assert!(sender.join().unwrap().is_err(), "the service has taken all");
    });
    for name in ["killed", "unmapped"] {
        let connections = format!("connections{{image=\"{name}\"}}");
        wait_until("the image to be given back", || served.metric(&connections).is_none());
    }
}

#[test]
fn virtio_requests_and_memory_may_be_divided_in_any_way() {
    let cluster = TestCluster::with_image(1, 8 * MIB);
    let served = Attached::for_machines(&cluster);
    let (mut front, connection) = machine(&served, "i");
    let buffers_max = connection.config(8).unwrap() >> 32;
    assert!((1..=128 - 2).contains(&buffers_max), "{buffers_max} buffers do not fit a queue of 128");

    for (kind, flags, status) in
        [(DISCARD, 0, 0), (WRITE_ZEROES, 1, 0), (DISCARD, 1, UNSUPPORTED), (WRITE_ZEROES, 2, UNSUPPORTED)]
    {
        front.set_data(0, [0, 8 | flags << 32]);
        front.submit_other(0, kind, 16, false);
        answer(&mut front, &connection);
        assert_eq!(front.outcome(0).1, status, "request {kind} with the flags {flags}");
    }

    // Requests are in flight while the memory changes.
    for stamp in [true, false] {
        (0..DEPTH).for_each(|slot| front.submit(slot, u64::from(slot) * 4096, stamp.then_some(slot.into())));
        front.kick().unwrap();
        if stamp {
            front.split_memory(&connection).unwrap();
        }
        for _ in 0..DEPTH {
            let (slot, found) = answer(&mut front, &connection);
            assert_eq!(found, Some(slot.into()));
        }
    }
}

#[test]
fn disks_with_long_names_get_sockets_and_serial_numbers_of_their_own() {
    let cluster = TestCluster::with_image(1, MIB);
    let served = Attached::for_machines(&cluster);
    // The first 20 bytes of the disk's identity, through the socket that `show` prints; and what `show` warns of.
    let shown = |name: &str| {
        let mut show = cluster.command(&["attach", "show", name, "--for", "vhost-user", "--vhost-user"]);
        let output = show.arg(served.dir.path()).output().unwrap();
        let flags = String::from_utf8_lossy(&output.stdout).into_owned();
        let path = flags.split(',').find_map(|part| part.strip_prefix("path=")).unwrap();
        assert!(path.len() <= 107, "{path}");
        let socket = std::path::Path::new(path).file_stem().unwrap().to_str().unwrap();
        let (mut front, connection) = machine(&served, socket);
        front.submit_other(0, IDENTITY, 20, true);
        answer(&mut front, &connection);
        (String::from_utf8_lossy(&front.outcome(0).0[..20]).trim_end_matches('\0').to_owned(), said(&output))
    };
    let [data, logs] = ["data", "logs"].map(|end| format!("production-database-{}-{end}", "x".repeat(80)));
    create(&cluster, &data, "1MiB");
    create(&cluster, &logs, "1MiB");
    assert_ne!(shown(&data).0, shown(&logs).0);

    // Older images have no label.
    for name in [&data, &logs] {
        cluster.ok(&["image", "label", name, "--remove", "virtio.serial"]);
    }
    let (serial, warning) = shown(&logs);
    assert_eq!(serial, "production-database-");
    let advice = warning.split('`').nth(1).unwrap_or_else(|| panic!("no advice in: {warning}"));
    cluster.ok(&advice.split(' ').skip(1).collect::<Vec<_>>());
    assert_eq!(shown(&logs), ("disk-3".to_owned(), String::new()));
    assert_eq!(shown(&data), ("production-database-".to_owned(), String::new()));
    let snapshot = format!("{logs}@monday");
    cluster.ok(&["snap", "create", &snapshot]);
    cluster.ok(&["snap", "protect", &snapshot]);
    assert_eq!(shown(&snapshot).0, "disk-3@monday");
}

#[test]
fn only_the_listed_images_get_sockets_for_vhost_user() {
    let cluster = TestCluster::with_image(1, MIB);
    let dir = testbed_system::temp_dir();
    let list = dir.path().join("images");
    let offer = |names: &str| {
        std::fs::write(dir.path().join("next"), names).unwrap();
        std::fs::rename(dir.path().join("next"), &list).unwrap();
    };
    let flags =
        [format!("--vhost-user={}", dir.path().display()), format!("--vhost-user-images={}", list.display())];
    assert!(
        cluster
            .fails(&[
                "attach",
                "--socket",
                dir.path().join("nbd.sock").to_str().unwrap(),
                &flags[0],
                &flags[1]
            ])
            .contains("read the images")
    );

    offer("i\nlater\n");
    let socket = dir.path().join("nbd.sock");
    let child = testbed_system::nbd::spawn(&cluster, &socket, &[&flags[0], &flags[1]]);
    let folder = dir.path().to_owned();
    let wait_for = |expected: [bool; 4]| {
        let exists = |name: &str| folder.join(format!("{name}.sock")).exists();
        testbed_system::wait_until("the sockets", || ["i", "i2", "later", "later@s"].map(exists) == expected);
    };
    create(&cluster, "i2", "1MiB");
    create(&cluster, "later", "1MiB");
    cluster.run("snap create later@s");
    cluster.run("snap protect later@s");
    wait_for([true, false, true, true]);

    offer("i2\nlater");
    wait_for([false, true, true, true]);
    cluster.run("image rename i2 other");
    wait_for([false, false, true, true]);
    offer("");
    wait_for([false; 4]);

    offer("i");
    let served = Attached { dir, socket, child };
    let (mut front, connection) = machine(&served, "i");
    front.submit(0, 0, Some(1));
    assert!(answer(&mut front, &connection).1.is_some());
}

#[test]
fn flags_for_vhost_user_suit_the_version_of_qemu_and_any_number_of_processors() {
    let show = |flags: &[&str]| {
        let mut show = Command::new(binary());
        show.args(["attach", "show", "--for", "vhost-user"]).args(flags).env_remove("DRYSTONE_CLUSTER");
        show
    };
    let shown = |flags: &[&str]| String::from_utf8(show(flags).output().unwrap().stdout).unwrap();
    assert!(shown(&["i"]).contains("/i.sock,") && shown(&["i"]).contains(",num-queues=8"));
    assert!(shown(&["i", "--qemu-version", "9.1"]).contains(",reconnect=1 "));
    assert!(shown(&["i", "--qemu-version", "10.2.1"]).contains(",reconnect-ms=1000 "));
    // Command lines have this name, so it is the same in every version.
    let long = shown(&[&"a".repeat(100)]);
    assert!(long.contains("/aaaaaaaaaaaaaaaa~04953434107dee30370ef57768dc1311.sock,"), "{long}");
    let folder = "/d".repeat(50);
    assert!(failure(show(&["image", "--vhost-user", &folder])).contains("shorter folder"));
}

#[test]
fn nbd_keeps_to_the_small_print() {
    let cluster = TestCluster::with_image(1, 8 * MIB);
    let served = Attached::start(&cluster);
    let flags = "
def result(call, *arguments):
    try:
        call(*arguments)
        return 'ok'
    except nbd.Error as error:
        return error.errno
print(result(h.pread, 512, 0, 1 << 9), result(h.trim, 4096, 0, nbd.CMD_FLAG_NO_HOLE), result(h.flush, nbd.CMD_FLAG_DF),
      result(h.pwrite, bytes(512), 0, nbd.CMD_FLAG_REQ_ONE), result(h.zero, 4096, 0, nbd.CMD_FLAG_NO_HOLE | nbd.CMD_FLAG_FUA))";
    assert_eq!(libnbd(&served, "i", flags), "EINVAL EINVAL EINVAL EINVAL ok");

    // A client may close its sending side after saying that it is done, and read on.
    let mut client = Raw::connect(&served.socket, "i");
    (0..16).for_each(|nth| send_write(&mut client, nth * 4096, &[1; 4096]).unwrap());
    client.send(2, 0, 0).unwrap();
    client.stream.shutdown(Shutdown::Write).unwrap();
    (0..16).for_each(|_| assert_eq!(client.reply(), 0));
    assert_eq!(client.stream.read(&mut [0]).unwrap(), 0);

    // Data at 300 MiB and 500 MiB. Who wants one extent is not kept waiting for the rest of the range.
    create(&cluster, "thin", "600MiB");
    let status = "
M = 1 << 20
for at in (300 * M, 500 * M):
    h.pwrite(b'x' * 8192, at - 4096)
for flags in (0, nbd.CMD_FLAG_REQ_ONE):
    h.block_status(600 * M - 512, 512, lambda context, offset, extents, error: print(extents), flags)";
    let (first, second, third) = (300 * MIB - 4608, 200 * MIB - 8192, 100 * MIB - 4096);
    let expected = format!("[{first}, 3, 8192, 0, {second}, 3, 8192, 0, {third}, 3]\n[{first}, 3]");
    assert_eq!(libnbd(&served, "thin", status), expected);
}

#[test]
fn the_list_of_exports_has_more_images_than_one_page() {
    let cluster = TestCluster::with_image(1, MIB);
    let (served, mut admin) = (Attached::start(&cluster), cluster.admin());
    let image = admin.image("i").unwrap();
    // Records only: creating this many images one by one takes too long. The numbers have gaps and different lengths.
    let ids: Vec<u64> = (2..2200).map(|nth| nth * nth).collect();
    for ids in ids.chunks(50) {
        let put = |id: &u64| {
            let record = placement::Image { id: ImageId(*id), name: format!("i{id}"), ..image.clone() };
            let value = serde_json::to_string(&record).unwrap();
            wire::control::Write::Put { key: key::image(record.id), value, lease: None }
        };
        admin.txn(Vec::new(), ids.iter().map(put).collect()).unwrap();
    }
    let list = "
l = nbd.NBD()
l.set_opt_mode(True)
l.connect_uri(h.get_uri())
l.opt_list(lambda name, description: print(name))";
    let expected: Vec<String> =
        ["i".to_owned()].into_iter().chain(ids.iter().map(|id| format!("i{id}"))).collect();
    let listed = libnbd(&served, "i", list);
    assert!(listed.lines().eq(&expected), "{} of {} names", listed.lines().count(), expected.len());
}

/// QEMU's block layer with a disk that reconnects.
struct Qemu(Child);

impl Qemu {
    fn start(served: &Attached, name: &str) -> Self {
        let socket = served.socket.display();
        let disk =
            format!("driver=nbd,server.type=unix,server.path={socket},export={name},reconnect-delay=60");
        let mut command = Command::new("qemu-io");
        Self(
            command
                .args(["--image-opts", &disk])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap(),
        )
    }

    /// What a command prints before the next prompt.
    fn ask(&mut self, command: &str) -> String {
        let mut said = Vec::new();
        writeln!(self.0.stdin.as_mut().unwrap(), "{command}").unwrap();
        BufReader::with_capacity(1, self.0.stdout.as_mut().unwrap()).read_until(b'>', &mut said).unwrap();
        String::from_utf8(said).unwrap()
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_running_qemu_gets_a_grown_disk_and_no_other_connection_is_touched() {
    let cluster = TestCluster::with_image(1, 8 * MIB);
    create(&cluster, "other", "8MiB");
    let served = Attached::start(&cluster);
    let reconnect = |name| ["attach", "reconnect", name, "--socket", served.socket.to_str().unwrap()];
    let mut others = ["i", "other"].map(|name| Raw::connect(&served.socket, name));
    assert!(cluster.fails(&reconnect("other")).contains("no NBD client"));
    let mut qemu = Qemu::start(&served, "i");
    BufReader::with_capacity(1, qemu.0.stdout.as_mut().unwrap()).read_until(b'>', &mut Vec::new()).unwrap();
    assert!(qemu.ask("write -P 1 0 4k").contains("wrote 4096"));

    let resized = cluster.command(&["image", "resize", "i", "--size", "16MiB"]).output().unwrap();
    assert!(said(&resized).contains("drystone attach reconnect"), "{}", said(&resized));
    wait_until("the service to know the size", || others[0].read(8 * MIB, 512).is_ok());
    cluster.ok(&reconnect("i"));
    let read = qemu.ask("read -P 1 0 4k");
    assert!(read.contains("read 4096") && !read.contains("failed"), "{read}");
    qemu.ask("truncate 16M");
    assert!(qemu.ask("write -P 2 12M 4k").contains("wrote 4096"));
    assert_eq!(others[0].read(12 * MIB, 512), Ok(vec![2; 512]));
    assert_eq!(others[1].read(0, 512), Ok(vec![0; 512]));
}
