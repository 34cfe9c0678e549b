//! Whoever reconnects gets the image and the past that it had, or is refused. And what `drystone map` says of its devices.

use attach_nbd::proto::{self, option};
use attach_service::map::export;
use demo::fleet::send_signal;
use drystone::{IoError, OpenMode, blocking};
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use testbed_system::nbd::{Attached, Raw, answer, run, spawn};
use testbed_system::{LIMIT, TestCluster, binary, said, temp_dir, wait_until};
use testbed_vhost_front::Front;
use wire::fields::Fields;

const OTHER_PAST: &str = "rolled back, made smaller or imported into";
const OTHER_DISK: &str = "was renamed or removed";

/// Runs commands that are separated by semicolons.
fn script(cluster: &TestCluster, lines: &str) {
    for line in lines.split(';') {
        cluster.ok(&line.split_whitespace().collect::<Vec<_>>());
    }
}

/// Asks for an export as QEMU does. A refusal is the server's words.
pub fn choose<S: Read + Write>(mut stream: S, export: &str) -> Result<S, String> {
    stream.read_exact(&mut [0; 18]).unwrap();
    stream.write_all(&(proto::FIXED_NEWSTYLE | proto::NO_ZEROES).to_be_bytes()).unwrap();
    let go = [&(export.len() as u32).to_be_bytes()[..], export.as_bytes(), &[0, 0]].concat();
    for (option, data) in [(option::STRUCTURED_REPLY, Vec::new()), (option::GO, go)] {
        let (magic, len) = (proto::OPTION_MAGIC.to_be_bytes(), (data.len() as u32).to_be_bytes());
        stream.write_all(&[&magic[..], &option.to_be_bytes(), &len, &data].concat()).unwrap();
        loop {
            let mut head = [0; 20];
            stream.read_exact(&mut head).unwrap();
            let mut fields = Fields(&head[12..]);
            let (kind, mut data) = (fields.u32().unwrap(), vec![0; fields.u32().unwrap() as usize]);
            stream.read_exact(&mut data).unwrap();
            match kind {
                proto::answer::ACK => break,
                proto::answer::INFO => {}
                _ => return Err(String::from_utf8(data).unwrap()),
            }
        }
    }
    Ok(stream)
}

pub fn connect(socket: &Path, export: &str) -> Result<UnixStream, String> {
    let stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    choose(stream, export)
}

pub fn service(cluster: &TestCluster, flags: &[&str]) -> Attached {
    let dir = temp_dir();
    let socket = dir.path().join("nbd.sock");
    Attached { child: spawn(cluster, &socket, flags), dir, socket }
}

pub fn assert_refused<S>(result: Result<S, String>, words: &str) {
    let why = result.err().unwrap_or_else(|| panic!("not refused with '{words}'"));
    assert!(why.contains(words), "{why}");
}

fn wait_for_lease_end(cluster: &TestCluster) {
    let mut admin = cluster.admin();
    wait_until("the holder's lease to end", || {
        admin.range(placement::key::HOLDS).unwrap().iter().all(|item| !item.key.ends_with("/alive"))
    });
}

/// Every way to change what a name means while the service is away, and some that change nothing.
fn users_of_a_service_that_was_away(flags: &[&str], kill: bool) {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let (full, increment) = (cluster.dir.path().join("full"), cluster.dir.path().join("increment"));
    let (full, increment) = (full.display(), increment.display());
    for name in ["back", "left", "right", "gone", "trashed", "small", "large"] {
        script(&cluster, &format!("image create {name} --pool p --size 1M"));
    }
    script(
        &cluster,
        &format!(
            "snap create back@s i@1; snap create i@2; image export i@1 {full} --stream; \
             image export i@2 {increment} --since 1; image import {full} copy --pool p"
        ),
    );
    let cases = [
        ("back", "snap rollback back@s", Some(OTHER_PAST)),
        ("back@s", "snap create back@t", None),
        ("left", "image mv left aside; image mv right left; image mv aside right", Some(OTHER_DISK)),
        ("gone", "image rm gone; image create gone --pool p --size 1M", Some(OTHER_DISK)),
        ("trashed", "trash move trashed; trash restore trashed", None),
        ("small", "image resize small --size 64K --shrink; image resize small --size 1M", Some(OTHER_PAST)),
        ("large", "image resize large --size 2M; snap create large@s", None),
        ("copy", &format!("image import {increment} copy"), Some(OTHER_PAST)),
        ("i@1", "snap rm i@1; snap create i@1", Some(OTHER_DISK)),
    ];
    let mut served = service(&cluster, flags);
    let _open: Vec<_> = cases.iter().map(|(name, ..)| connect(&served.socket, name).unwrap()).collect();
    if kill {
        served.child.kill().and_then(|()| served.child.wait()).unwrap();
        wait_for_lease_end(&cluster);
        // A sharer has no lease, and the kernel closes the sockets of a ring some time after its process.
        wait_until("the node to lose the service's connections", || {
            cluster.data("image ls").as_array().unwrap().iter().all(|image| image["users"][0].is_null())
        });
    } else {
        served.end();
    }
    cases.iter().for_each(|(_, lines, _)| script(&cluster, lines));
    served.child = spawn(&cluster, &served.socket, flags);
    for (name, lines, refusal) in cases {
        match (connect(&served.socket, name), refusal) {
            (Ok(_), None) => {}
            (Err(why), Some(words)) if why.contains(words) => {}
            (result, _) => panic!("{name} after `{lines}`: {result:?}"),
        }
        // Another process is a new user.
        run("nbdinfo", &["--size", &served.uri(name)]);
    }
}

#[test]
fn a_holder_whose_service_was_killed_gets_its_own_disk_or_none() {
    users_of_a_service_that_was_away(&[], true);
}

#[test]
fn a_reader_whose_service_was_stopped_gets_its_own_disk_or_none() {
    users_of_a_service_that_was_away(&["--read-only"], false);
}

#[test]
fn a_sharer_whose_service_was_killed_gets_its_own_disk_or_none() {
    users_of_a_service_that_was_away(&["--shared"], true);
}

#[test]
fn qemu_and_vhost_user_write_nothing_into_a_disk_that_was_replaced() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    script(
        &cluster,
        "image create a -p p -s 1M; image create restored -p p -s 1M; snap create i@s; snap create i@t",
    );
    script(&cluster, "image create vm -p p -s 1M; snap create vm@s; snap protect i@t");
    let mut served = Attached::for_machines(&cluster);
    let socket = served.socket.display().to_string();
    let mut programs = ["i", "a"].map(|name| {
        let disk =
            format!("driver=nbd,server.type=unix,server.path={socket},export={name},reconnect-delay=2");
        let mut qemu = Command::new("qemu-io");
        qemu.args(["--image-opts", &disk]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    });
    let mut writes = || {
        programs
            .iter_mut()
            .for_each(|qemu| qemu.stdin.as_mut().unwrap().write_all(b"write -P 1 0 4k\n").unwrap());
        programs.each_mut().map(|qemu| {
            let mut lines = BufReader::new(qemu.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
            lines.find(|line| line.contains("wrote") || line.contains("failed")).unwrap().contains("wrote")
        })
    };
    assert_eq!(writes(), [true, true]);
    let mut machines = ["vm", "i@t"].map(|name| {
        let mut front = Front::new().unwrap();
        let connection = served.plug_into(&mut front, name);
        front.submit(0, 0, None);
        answer(&mut front, &connection);
        (name, front, connection)
    });
    served.end();
    wait_for_lease_end(&cluster);
    script(&cluster, "snap rollback i@s; snap rollback vm@s; image mv a old; image mv restored a");
    script(&cluster, "snap unprotect i@t; snap rm i@t; snap create i@t; snap protect i@t");
    served.replace(&cluster);
    assert_eq!(writes(), [false, false]);
    for (name, front, _) in &mut machines {
        let socket = served.dir.path().join(format!("{name}.sock"));
        wait_until("the image's socket", || socket.exists());
        assert!(front.connect(&socket).is_err(), "{name}");
    }
    assert!(["i", "a"].iter().all(|name| cluster.export(name).iter().all(|byte| *byte == 0)));
    for mut qemu in programs {
        qemu.kill().and_then(|()| qemu.wait()).unwrap();
    }
}

#[test]
#[allow(clippy::disallowed_methods, reason = "an NBD client knows nothing of the seam")]
fn over_tcp_the_export_name_pins_the_disk() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    script(&cluster, "snap create i@s");
    let at = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let _served = service(&cluster, &["--listen", &at, "--read-only"]);
    let show = |name, flags: &[&str]| cluster.ok(&[&["attach", "show", name, "--tcp", &at], flags].concat());
    let export = |name| {
        let flags = show(name, &["--for", "qemu"]);
        flags.split("\"export\":\"").nth(1).unwrap().split('"').next().unwrap().to_owned()
    };
    let open = |export: &str| choose(TcpStream::connect(&at).unwrap(), export).map(drop);
    let (image, snapshot) = (export("i"), export("i@s"));
    assert_eq!((open(&image), open(&snapshot)), (Ok(()), Ok(())));
    assert!(show("i", &["--for", "qemu"]).contains("drive=disk-i"));
    assert!(show("i", &["--for", "libvirt", "--pin=false"]).contains("name='i'"));
    let uri = show("i", &["--for", "nbd", "--pin"]);
    run("nbdinfo", &["--map=qemu:dirty-bitmap:s", uri.trim()]);

    script(&cluster, "snap rollback i@s");
    assert_refused(open(&image), OTHER_PAST);
    assert_eq!((open(&export("i")), open(&snapshot)), (Ok(()), Ok(())));
    script(&cluster, "image mv i old; image create i -p p -s 1M; snap create i@s");
    assert_refused(open(&image), OTHER_DISK);
    assert_refused(open(&snapshot), "--pin");
}

#[test]
fn a_holder_that_hangs_is_fenced_by_a_rollback() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    script(&cluster, "image create j -p p -s 1M; snap create i@s j@s");
    let served = Attached::start(&cluster);
    let mut users = ["i", "j"].map(|name| Raw::connect(&served.socket, name));
    users.iter_mut().for_each(|user| user.write(0, &[1; 4096]).unwrap());
    assert!(cluster.fails(&["snap", "rollback", "i@s"]).contains("--force"));

    let signal = |signal| send_signal(Pid::from_child(&served.child), signal).unwrap();
    signal(Signal::STOP);
    // These lie in the service's sockets when it wakes up.
    for user in &mut users {
        user.send(1, 0, 4096).and_then(|()| user.stream.write_all(&[2; 4096])).unwrap();
    }
    script(&cluster, "snap rollback i@s --force");
    wait_for_lease_end(&cluster);
    script(&cluster, "snap rollback j@s; snap rollback j@s");
    signal(Signal::CONT);
    for (name, user) in ["i", "j"].into_iter().zip(&mut users) {
        assert_ne!(user.reply(), 0);
        wait_until("reads to fail, too", || user.read(0, 4096).is_err());
        let mut next = Raw::connect(&served.socket, name);
        assert_eq!(next.read(0, 4096), Ok(vec![0; 4096]));
        assert_eq!((next.write(0, &[3; 4096]), user.write(0, &[4; 4096]).is_err()), (Ok(()), true));
        assert_eq!(next.read(0, 4096), Ok(vec![3; 4096]));
    }
}

#[test]
fn a_forced_rollback_ends_those_who_share_the_image_and_spares_its_snapshots() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    script(&cluster, "snap create i@s");
    let client = cluster.client();
    let writer = client.open("i", OpenMode::ReadWrite).unwrap();
    let snapshot = client.open("i@s", OpenMode::ReadOnly).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| script(&cluster, "snap rollback i@s --force"));
        wait_until("the writer to be refused", || writer.write_at(0, &[1; 4096]).is_err());
    });
    let next = client.open("i", OpenMode::ReadWrite).unwrap();
    assert!(matches!(writer.write_at(0, &[1; 4096]), Err(blocking::Error::Io(IoError::FENCED))));
    assert!(writer.read_at(0, &mut [0; 4096]).is_err());
    assert!(cluster.export("i").iter().all(|byte| *byte == 0));
    snapshot.read_at(0, &mut [0; 4096]).and_then(|()| next.write_at(0, &[2; 4096])).unwrap();
}

/// Runs a shell script as root in namespaces of its own, where `/sys/block` shows devices of the images numbered 1 to `count`.
/// A kernel without an NBD client can do that, too. `$R` is the folder of the devices' records.
fn among_devices(cluster_id: &str, count: u32, addresses: &str, lines: &str) -> String {
    let dir = temp_dir();
    let setup = format!(
        "set -e; mount -t tmpfs none /sys/block; R=$PWD/run/drystone/maps; mkdir -p $R
        for n in $(seq {count}); do
            mkdir /sys/block/nbd$n; echo drystone:{cluster_id}:$n >/sys/block/nbd$n/backend; echo 43:$n >/sys/block/nbd$n/dev
            printf 'DRYSTONE_IMAGE=i%s\\nDRYSTONE_POOL=p\\nDRYSTONE_SOCKET=s\\n' $n >$R/drystone:{cluster_id}:$n
        done
        {lines}"
    );
    let mut command = Command::new("unshare");
    command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
    command.args(["--mount", "--pid", "--fork", "--mount-proc", "sh", "-c", &setup]).current_dir(dir.path());
    command.env("D", binary()).env("DRYSTONE_MAP_ROOT", dir.path()).env("DRYSTONE_CLUSTER", addresses);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn map_ls_reads_each_process_once_or_not_at_all() {
    let lines = "mkdir m; mount -t tmpfs /dev/nbd2 m
        for words in '' i2 'i2 --no-users' other; do
            strace -f -e trace=openat -o trace $D --json map ls $words; grep -c '\"/proc/1/fd\"' trace || true
        done";
    let printed = among_devices("ab", 20, "127.0.0.1:1", lines);
    let values: Vec<Value> =
        serde_json::Deserializer::from_str(&printed).into_iter().map(Result::unwrap).collect();
    let [all, scans, one, _, quick, no_scans, none, _] = &values[..] else { panic!("{printed}") };
    assert_eq!((all.as_array().unwrap().len(), scans, no_scans), (20, &json!(1), &json!(0)));
    assert_eq!((&all[0]["used"], one), (&json!([]), &json!([all[1]])));
    assert!(one[0]["used"][0].as_str().unwrap().ends_with("/m"), "{one}");
    assert_eq!(
        (&quick[0]["device"], &quick[0]["used"], none),
        (&json!("/dev/nbd2"), &Value::Null, &json!([]))
    );
}

#[test]
fn unmap_names_a_process_of_the_namespace_that_has_the_mount() {
    let lines = "mkdir m; mkfifo up; mount -t tmpfs /dev/nbd1 m
        unshare --mount sh -c 'echo >up; read never <>up2' & agent=$!
        read line <up; umount m; echo $agent
        ! $D unmap i1 2>&1";
    let printed = among_devices("ab", 1, "127.0.0.1:1", &format!("mkfifo up2; {lines}"));
    let (pid, refusal) = printed.split_once('\n').unwrap();
    assert!(refusal.contains(&format!("/m in the mount namespace of sh (process {pid})")), "{refusal}");
    assert!(refusal.contains(&format!("nsenter --target {pid} --mount umount")), "{refusal}");
}

#[test]
fn an_owner_leaves_a_device_that_has_another_owner_or_a_user() {
    let lines = "printf '#owner=a\\n#owner=b\\n#owner=pid:999999\\n' >>$R/drystone:ab:1
        $D unmap i1 --owner a; $D unmap i1 --owner stranger
        mkdir m; mount -t tmpfs /dev/nbd1 m; $D unmap i1 --owner b";
    let printed = among_devices("ab", 1, "127.0.0.1:1", lines);
    let [first, second, last] = printed.lines().collect::<Vec<_>>()[..] else { panic!("{printed}") };
    assert_eq!([first, second], ["i1: it stays mapped, for b"; 2]);
    assert!(last.starts_with("i1: it stays mapped, since it is mounted at"), "{last}");
}

#[test]
fn releasing_an_image_ends_the_connection_of_its_device_and_no_other() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    script(&cluster, "image create j --pool p --size 1M");
    let served = service(&cluster, &["--threads", "2"]);
    let socket = &served.socket;
    let [mut device, other_device] = ["i", "j"]
        .map(|name| export::open(export::connect(socket).unwrap(), socket, name).unwrap().connection);
    let program = connect(socket, "i").unwrap();

    export::release(socket, "i").unwrap();
    device.set_read_timeout(Some(LIMIT)).unwrap();
    assert_eq!(device.read(&mut [0]).unwrap(), 0);
    for mut connection in [&other_device, &program] {
        connection.set_nonblocking(true).unwrap();
        assert_eq!(connection.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    }

    drop(program);
    let mut admin = cluster.admin();
    let hold = placement::key::hold(admin.image("i").unwrap().id);
    wait_until("the image to be free", || admin.value::<placement::Hold>(&hold).unwrap().unwrap().free);
}

#[test]
fn an_image_is_not_mapped_through_the_service_of_another_cluster() {
    let [own, other] = [(); 2].map(|()| TestCluster::with_image(1, 1 << 20));
    let served = service(&own, &[]);
    let lines = format!("$D map i --socket {} 2>&1 || true", served.socket.display());
    let printed = among_devices("ab", 0, &other.fleet.cluster_flag(), &lines);
    assert!(printed.contains("belongs to another cluster"), "{printed}");
}

#[test]
fn a_mapped_device_is_not_connected_to_another_past() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    script(&cluster, "snap create i@s");
    let id = cluster.fleet.cluster.to_string();
    let number = cluster.admin().image("i").unwrap().id;
    let lines = format!(
        "printf 0 >$R/.drystone:{id}:{number}.generation
        $D map i --socket none 2>&1 || true; echo ===; $D snap rollback i@s >/dev/null; $D map i --socket none 2>&1 || true"
    );
    let printed = among_devices(&id, number.0 as u32, &cluster.fleet.cluster_flag(), &lines);
    let (before, after) = printed.split_once("===").unwrap();
    assert!(
        !before.contains("fenced") && after.contains("is fenced") && after.contains(OTHER_PAST),
        "{printed}"
    );
}
