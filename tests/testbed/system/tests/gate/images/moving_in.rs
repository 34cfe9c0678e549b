//! The manual's pages on bringing disks from other systems work as they are typed.

use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Stdio};
use support_os::child::Child;
use testbed_system::hosts::assert_says;
use testbed_system::nbd::{Attached, Raw};
use testbed_system::pages::{blocks, read};
use testbed_system::{TestCluster, pattern};

const MIB: usize = 1 << 20;

/// A cluster with its attach service, the file `disk.raw` with holes, and a page that names this pool and socket.
fn stage(page: &str) -> (TestCluster, Attached, Vec<u8>, String) {
    let cluster = TestCluster::with_image(1, 4096);
    let attached = Attached::start(&cluster);
    let disk = [pattern(1, MIB), vec![0; 13 * MIB], pattern(2, 2 * MIB)].concat();
    std::fs::write(cluster.dir.path().join("disk.raw"), &disk).unwrap();

    let socket = attached.socket.to_str().unwrap();
    let page = read(page).replace("--pool ssd", "--pool p").replace("/run/drystone/nbd.sock", socket);
    let page = page.replace("--for nbd", &format!("--for nbd --socket {socket}"));
    (cluster, attached, disk, page)
}

#[test]
fn the_disks_of_vmware_arrive_exact_and_thin() {
    let (cluster, _attached, mut disk, page) = stage("docs/start/from-vmware.md");
    let [unpack, convert] = blocks(&page, "sh")[..] else { panic!("the page has other commands") };

    // An appliance, and then a flat disk with a snapshot above it.
    cluster.run_script(
        "qemu-img convert -f raw -O vmdk -o subformat=streamOptimized disk.raw vm1-disk1.vmdk
        tar -cf vm1.ova --remove-files vm1-disk1.vmdk",
    );
    assert_says(&cluster.run_script(&format!("{unpack}{convert}")), "Images are identical.");
    assert!(cluster.export("vm1") == disk);
    assert_eq!(cluster.data("image info vm1")["space"]["used_bytes"], 3 * MIB);

    cluster.run_script(
        "drystone image rm vm1 --force
        qemu-img convert -f raw -O vmdk -o subformat=monolithicFlat disk.raw vm1.vmdk
        qemu-img create -f vmdk -b vm1.vmdk -F vmdk vm1-000001.vmdk
        qemu-io -f vmdk -c 'write -P 7 4M 64k' vm1-000001.vmdk",
    );
    disk[4 * MIB..][..64 << 10].fill(7);
    assert_says(&cluster.run_script(&format!("source=vm1-000001.vmdk\n{convert}")), "Images are identical.");
    assert!(cluster.export("vm1") == disk);
}

/// QEMU's block layer without a machine. Its NBD export stands for the guest.
struct StorageDaemon {
    _process: Child,
    commands: ChildStdin,
    replies: BufReader<ChildStdout>,
    events: Vec<Value>,
}

impl StorageDaemon {
    fn start(cluster: &TestCluster) -> Self {
        let mut command = cluster.shell(
            "qemu-img convert -f raw -O qcow2 disk.raw disk.qcow2
            exec qemu-storage-daemon --chardev stdio,id=qmp --monitor qmp \
                --blockdev qcow2,node-name=old,file.driver=file,file.filename=disk.qcow2 \
                --nbd-server addr.type=unix,addr.path=guest.sock --export nbd,id=guest,node-name=old,name=guest,writable=on",
        );
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let commands = child.stdin.take().unwrap();
        let replies = BufReader::new(child.stdout.take().unwrap());

        let mut daemon = Self { _process: Child(child), commands, replies, events: Vec::new() };
        daemon.receive();
        daemon.execute(r#"{"execute": "qmp_capabilities"}"#);
        daemon
    }

    fn receive(&mut self) -> Value {
        let mut line = String::new();
        self.replies.read_line(&mut line).unwrap();
        let message: Value = serde_json::from_str(&line).unwrap();

        assert!(message.get("error").is_none() && message["data"].get("error").is_none(), "{message}");
        self.events.extend(message.get("event").cloned());
        message
    }

    /// Sends each of these commands, and waits for its reply.
    fn execute(&mut self, commands: &str) {
        for command in serde_json::Deserializer::from_str(commands).into_iter::<Value>() {
            writeln!(self.commands, "{}", command.unwrap()).unwrap();
            while self.receive().get("return").is_none() {}
        }
    }

    fn await_event(&mut self, name: &str) {
        while !self.events.iter().any(|event| event == name) {
            self.receive();
        }
    }
}

#[test]
fn qemu_moves_a_disk_that_is_being_written() {
    let (cluster, _attached, mut disk, page) = stage("docs/use/move-running-disk.md");
    let [mirror, switch] = blocks(&page, "json")[..] else { panic!("the page has other commands") };
    cluster.run_script(&blocks(&page, "sh").concat().replace("100GiB", "16MiB"));

    let mut qemu = StorageDaemon::start(&cluster);
    let mut guest = Raw::connect(&cluster.dir.path().join("guest.sock"), "guest");
    let mut write = |round: u64| {
        let offset = (round as usize * 37 % 512) * 4096;
        let data = pattern(round + 10, 4096);
        guest.write(offset as u64, &data).unwrap();
        disk[offset..][..4096].copy_from_slice(&data);
    };

    #[allow(clippy::disallowed_methods, reason = "the guest writes beside the test")]
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            qemu.execute(mirror);
            qemu.await_event("BLOCK_JOB_READY");
            qemu.execute(switch);
            qemu.await_event("BLOCK_JOB_COMPLETED");
        });
        (1..).take_while(|_| !mover.is_finished()).for_each(&mut write);
    });

    // This write reaches only the new disk.
    write(0);
    assert!(cluster.export("vm1") == disk);
}
