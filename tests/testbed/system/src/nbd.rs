//! A running `drystone attach`, and its clients.

use crate::{LIMIT, TestCluster, binary, said, temp_dir, wait_until};
use attach_nbd::proto;
use demo::fleet::send_signal;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_vhost_front::{Connection, Front, Signal as Told};

/// A busy machine has a request in each of these parts of its disk, which lie in different placement groups.
const STRIPES: u16 = 32;
const STRIPE_BYTES: u64 = placement::PG_STRIPE_OBJECTS * wire::OBJECT_BYTES as u64;

/// The service as a process; killed when dropped.
pub struct Attached {
    pub dir: crate::TestDir,
    pub socket: PathBuf,
    pub child: Child,
}

/// Runs a program and demands success; returns what it printed.
pub fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program} {args:?}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

/// Tries to connect to an image's socket until that succeeds. The file appears a moment before the service listens there.
pub fn when_listening<T>(mut connect: impl FnMut() -> std::io::Result<T>) -> T {
    let mut connection = None;
    wait_until("the image's socket", || {
        connection = connect().ok();
        connection.is_some()
    });
    connection.unwrap()
}

/// Starts the service and waits until it serves.
pub fn spawn(cluster: &TestCluster, socket: &Path, flags: &[&str]) -> Child {
    serving(cluster.command(&["attach", "--socket", socket.to_str().unwrap()]).args(flags))
}

/// With two threads on any machine, unless a flag says otherwise.
pub fn serving(command: &mut Command) -> Child {
    command.env("DRYSTONE_ATTACH_THREADS", "2");
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.starts_with("serving images at"), "{line}");
    child
}

impl Attached {
    pub fn start(cluster: &TestCluster) -> Self {
        let dir = temp_dir();
        let socket = dir.path().join("nbd.sock");
        let child = spawn(cluster, &socket, &[]);
        Self { dir, socket, child }
    }

    /// As if on another host.
    pub fn elsewhere(cluster: &TestCluster) -> Self {
        let dir = temp_dir();
        let socket = dir.path().join("nbd.sock");
        let mut command = Command::new("unshare");
        command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        command.args(["--uts", "sh", "-c", "hostname elsewhere && exec \"$0\" \"$@\""]).arg(binary());
        command.args(["--cluster", &cluster.fleet.cluster_flag(), "attach", "--socket"]).arg(&socket);
        Self { child: serving(&mut command), dir, socket }
    }

    /// With vhost-user and its event index, too.
    pub fn for_machines(cluster: &TestCluster) -> Self {
        let dir = temp_dir();
        let socket = dir.path().join("nbd.sock");
        let machines = format!("--vhost-user={}", dir.path().display());
        let child = spawn(cluster, &socket, &[&machines, "--event-index"]);
        Self { dir, socket, child }
    }

    /// With vhost-user, and this many threads that do not poll.
    pub fn with_threads(cluster: &TestCluster, threads: usize) -> Self {
        let dir = temp_dir();
        let socket = dir.path().join("nbd.sock");
        let machines = format!("--vhost-user={}", dir.path().display());
        let child = spawn(cluster, &socket, &[&machines, &format!("--threads={threads}"), "--spin-us=0"]);
        Self { dir, socket, child }
    }

    /// Makes the images `vmN`, and for each a machine that has used all of its length.
    pub fn busy_machines(
        &self,
        cluster: &TestCluster,
        numbers: std::ops::Range<usize>,
    ) -> Vec<(Front, Connection)> {
        let mut admin = cluster.admin();
        let mut machines = Vec::new();
        for number in numbers {
            let name = format!("vm{number}");
            admin.create_image(&name, "p", u64::from(STRIPES) * STRIPE_BYTES).unwrap();

            let mut front = Front::new().unwrap();
            let connection = self.plug_into(&mut front, &name);
            machines.push((front, connection));
        }
        write_and_verify(&mut machines);
        machines
    }

    /// Its TCP connections.
    pub fn connections(&self) -> usize {
        let files = std::fs::read_dir(format!("/proc/{}/fd", self.child.id())).unwrap().flatten();
        let is_tcp = |file: &std::fs::DirEntry| {
            let mut protocol = [0; 32];
            rustix::fs::getxattr(file.path(), "system.sockprotoname", &mut protocol).is_ok()
                && protocol.starts_with(b"TCP")
        };
        files.filter(is_tcp).count()
    }

    /// Starts another service in its place, and says how this one has ended.
    pub fn replace(&mut self, cluster: &TestCluster) -> ExitStatus {
        let machines = format!("--vhost-user={}", self.dir.path().display());
        let next = spawn(cluster, &self.socket, &["--replace", &machines, "--event-index"]);
        std::mem::replace(&mut self.child, next).wait().unwrap()
    }

    /// Connects a machine's disk to the image `i`.
    pub fn plug(&self, front: &mut Front) -> Connection {
        self.plug_into(front, "i")
    }

    /// The same for any image or snapshot.
    pub fn plug_into(&self, front: &mut Front, name: &str) -> Connection {
        let socket = self.dir.path().join(format!("{name}.sock"));
        when_listening(|| front.connect(&socket))
    }

    /// The value of `drystone_attached_{series}`.
    pub fn metric(&self, series: &str) -> Option<f64> {
        let pages = UnixStream::connect(self.socket.with_extension("sock.http")).unwrap();
        let (page, series) = (
            admin_cluster::scrape::page_from_stream(pages, "x", "/metrics").unwrap(),
            format!("drystone_attached_{series} "),
        );
        page.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
    }

    /// The address of an image, as the command shows it.
    pub fn uri(&self, name: &str) -> String {
        let mut show = Command::new(binary());
        show.args(["attach", "show", "--for", "nbd", "--socket"]).arg(&self.socket).arg("--").arg(name);
        let output = show.env_remove("DRYSTONE_CLUSTER").output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    /// Ends it as systemd does; it must leave no socket behind.
    pub fn end(&mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        let status = wait_for_exit(&mut self.child, Deadline::after(LIMIT)).unwrap();
        assert!(status.is_some_and(|status| status.success()), "{status:?}");
        assert!(!self.socket.exists());
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for the next answer to a machine.
pub fn answer(front: &mut Front, connection: &Connection) -> (u16, Option<u64>) {
    loop {
        if let Some(answer) = front.answer() {
            return answer;
        }
        assert_ne!(front.wait(connection).unwrap(), Told::Closed);
    }
}

/// Has all of these machines write at the same time, and then read what they wrote.
pub fn write_and_verify(machines: &mut [(Front, Connection)]) {
    let stamp = |machine: usize, slot: u16| (machine as u64 + 1) << 16 | u64::from(slot);
    for writes in [true, false] {
        for (machine, (front, _)) in machines.iter_mut().enumerate() {
            for slot in 0..STRIPES {
                front.submit(slot, u64::from(slot) * STRIPE_BYTES, writes.then(|| stamp(machine, slot)));
            }
            front.kick().unwrap();
        }
        for (machine, (front, connection)) in machines.iter_mut().enumerate() {
            for _ in 0..STRIPES {
                let (slot, found) = answer(front, connection);
                assert_eq!(found, Some(stamp(machine, slot)));
            }
        }
    }
}

/// A client of few words, for what no program would do.
pub struct Raw {
    pub stream: UnixStream,
    /// The image's size as it was told.
    pub size_bytes: u64,
}

impl Raw {
    pub fn connect(socket: &Path, image: &str) -> Self {
        let mut stream = UnixStream::connect(socket).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        let mut greeting = [0; 18];
        stream.read_exact(&mut greeting).unwrap();
        let mut hello = (proto::FIXED_NEWSTYLE | proto::NO_ZEROES).to_be_bytes().to_vec();
        hello.extend_from_slice(&proto::OPTION_MAGIC.to_be_bytes());
        hello.extend_from_slice(&proto::option::EXPORT_NAME.to_be_bytes());
        hello.extend_from_slice(&(image.len() as u32).to_be_bytes());
        hello.extend_from_slice(image.as_bytes());
        stream.write_all(&hello).unwrap();
        let (mut size, mut flags) = ([0; 8], [0; 2]);
        stream.read_exact(&mut size).unwrap();
        stream.read_exact(&mut flags).unwrap();
        Self { stream, size_bytes: u64::from_be_bytes(size) }
    }

    /// Sends a request; a write's data follows.
    pub fn send(&mut self, command: u16, offset: u64, len: u32) -> std::io::Result<()> {
        let mut bytes = proto::REQUEST_MAGIC.to_be_bytes().to_vec();
        bytes.extend_from_slice(&[0, 0]);
        bytes.extend_from_slice(&command.to_be_bytes());
        bytes.extend_from_slice(&offset.to_be_bytes());
        bytes.extend_from_slice(&offset.to_be_bytes());
        bytes.extend_from_slice(&len.to_be_bytes());
        self.stream.write_all(&bytes)
    }

    /// The next reply's error.
    pub fn reply(&mut self) -> u32 {
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply).unwrap();
        assert_eq!(reply[..4], proto::SIMPLE_REPLY_MAGIC.to_be_bytes());
        u32::from_be_bytes(reply[4..8].try_into().unwrap())
    }

    /// Reads a range.
    pub fn read(&mut self, offset: u64, len: u32) -> Result<Vec<u8>, u32> {
        self.send(0, offset, len).unwrap();
        match self.reply() {
            0 => {
                let mut data = vec![0; len as usize];
                self.stream.read_exact(&mut data).unwrap();
                Ok(data)
            }
            errno => Err(errno),
        }
    }

    /// Writes a range.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), u32> {
        self.send(1, offset, data.len() as u32).unwrap();
        self.stream.write_all(data).unwrap();
        match self.reply() {
            0 => Ok(()),
            errno => Err(errno),
        }
    }
}

/// Two services take an image from each other in turns, each time while its holder is stopped with writes in flight.
pub fn replace_stopped_holders(rounds: u8) {
    const EIO: u32 = 5;
    const WRITES: u64 = 16;
    let cluster = TestCluster::with_image(1, 8 << 20);
    let services = [Attached::start(&cluster), Attached::start(&cluster)];
    let signal = |service: &Attached, signal| send_signal(Pid::from_child(&service.child), signal).unwrap();
    let mut holder = Raw::connect(&services[0].socket, "i");
    holder.write(0, &[0; 4096]).unwrap();
    for round in 1..=rounds {
        let [old, new] = [1, 0].map(|other| &services[usize::from(round + other) % 2]);
        // On their way, or with the service, when it is stopped.
        for block in 0..WRITES {
            holder.send(1, block * 4096, 4096).unwrap();
            holder.stream.write_all(&[round + 100; 4096]).unwrap();
        }
        signal(old, Signal::STOP);
        cluster.ok(&["attach", "admit", "i"]);
        let mut next = Raw::connect(&new.socket, "i");
        next.write(0, &[round; WRITES as usize * 4096]).unwrap();
        signal(old, Signal::CONT);
        let refused = (0..WRITES).filter(|_| holder.reply() != 0).count();
        assert_eq!(holder.write(0, &[round + 100; 4096]), Err(EIO), "{refused} were refused before");
        assert!(
            next.read(0, WRITES as u32 * 4096).unwrap().iter().all(|byte| *byte == round),
            "round {round}"
        );
        holder = next;
    }
}
