//! The client's host, with its attach service, its FUSE mounts and a virtual machine. That guest has what this kernel may lack: the
//! drivers nbd and ublk, and the NFS client. Both are behind one cable, and the script `steps.sh` does the work on both.

use crate::network::Network;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use support_os::deadline::poll_until;
use testbed_system::binary;
use testbed_system::hosts::{in_network, lan_host};

/// Its port on the switch.
pub const INDEX: usize = 3;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nightly/outages/steps.sh");
const CLUSTER: &str = "192.0.2.1:7700,192.0.2.2:7700,192.0.2.3:7700";
const HOST_ADDRESS: &str = "192.0.2.4";
const GUEST_ADDRESS: &str = "192.0.2.9";
const GUEST_SHELL_PORT: u16 = 9000;
const GUEST_CARD: &str =
    "-netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile=";
/// The longest time for the guest's boot, and for a step.
const STEP_LIMIT: Duration = Duration::from_secs(600);
const BOOT_POLL: Duration = Duration::from_millis(500);
/// The guest's shell prints this and the exit code after a step.
const END_OF_STEP: &str = "the step has ended with ";
const KERNEL_ERRORS: [&str; 5] = ["I/O error", "EXT4-fs error", "lost async page write", "BUG:", "Oops"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Host,
    Guest,
}

impl Place {
    pub fn address(self) -> &'static str {
        match self {
            Self::Host => HOST_ADDRESS,
            Self::Guest => GUEST_ADDRESS,
        }
    }
}

/// A way into the cluster. Its image or file system has its name, by which the script also knows how to mount it.
#[derive(Clone, Copy)]
pub struct Way {
    pub name: &'static str,
    pub place: Place,
    /// Where its PostgreSQL listens.
    pub port: u16,
}

pub const WAYS: [Way; 7] = [
    Way { name: "qemu-nbd", place: Place::Guest, port: 5401 },
    Way { name: "map-nbd", place: Place::Guest, port: 5402 },
    Way { name: "map-ublk", place: Place::Guest, port: 5403 },
    Way { name: "fuse", place: Place::Host, port: 5404 },
    Way { name: "writeback", place: Place::Host, port: 5405 },
    Way { name: "nfs3", place: Place::Guest, port: 5406 },
    Way { name: "nfs4", place: Place::Guest, port: 5407 },
];

/// Its services and servers end with the test's PID namespace.
pub struct ClientHost {
    /// The guest writes here too. They stay until the next run.
    pub logs: PathBuf,
    guest: Option<Child>,
}

impl ClientHost {
    /// Plugs it in, stores an empty database for each way, and boots the guest.
    pub fn install(network: &mut Network) -> Self {
        assert_eq!(network.plug_in().address, HOST_ADDRESS);
        for line in [
            "link add bridge up type bridge",
            "address flush dev eth0",
            &format!("address add {HOST_ADDRESS}/24 dev bridge"),
            "tuntap add tap0 mode tap",
            "link set eth0 master bridge",
            "link set tap0 master bridge up",
        ] {
            lan_host(INDEX).ip(line).unwrap();
        }

        let logs = Path::new(env!("CARGO_TARGET_TMPDIR")).join("outages/logs");
        let _ = std::fs::remove_dir_all(logs.parent().unwrap());
        std::fs::create_dir_all(&logs).unwrap();

        let mut client = Self { logs, guest: None };
        client.must(Place::Host, "store_databases");
        client.boot_guest();
        client
    }

    fn boot_guest(&mut self) {
        let disk = self.must(Place::Host, "start_attach_for_qemu");
        let log = File::create_new(self.logs.join("guest.log")).unwrap();
        let listen = self.line_of(&format!("listen {GUEST_ADDRESS} {GUEST_SHELL_PORT}"));

        // The guest's cache is relative to the repository.
        let mut command = Command::new(binary().with_file_name("guest"));
        command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."));
        command.arg("exec").arg(format!("--qemu-options={GUEST_CARD} {}", disk.replace("\\\n", " ").trim()));
        command.arg(&self.logs).arg("--").args(listen.split(' '));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let guest = self.guest.insert(in_network(INDEX, || command.spawn().unwrap()));

        let is_up = poll_until(STEP_LIMIT, BOOT_POLL, || {
            assert_eq!(guest.try_wait().unwrap(), None, "the guest has ended: see {}", self.logs.display());
            connect_to_guest().is_ok()
        });
        assert!(is_up, "the guest does not answer: see {}", self.logs.display());
        self.must(Place::Guest, "map_images");
    }

    fn line_of(&self, step: &str) -> String {
        let programs = binary().parent().unwrap().display().to_string();
        let path = format!("{programs}:/usr/sbin:/usr/bin:/sbin:/bin");
        format!(
            "env PATH={path} DRYSTONE_CLUSTER={CLUSTER} LOGS={} bash {SCRIPT} {step}",
            self.logs.display()
        )
    }

    /// Calls a function of the script, and returns what it has printed.
    pub fn step(&self, place: Place, step: &str) -> Result<String, String> {
        let line = format!("timeout {} {} </dev/null 2>&1", STEP_LIMIT.as_secs(), self.line_of(step));
        let (is_ok, printed) = match place {
            Place::Host => run_on_host(&line),
            Place::Guest => run_in_guest(&line).map_err(|error| format!("{step}: {error}"))?,
        };
        if is_ok { Ok(printed) } else { Err(format!("{step}: {printed}")) }
    }

    #[track_caller]
    pub fn must(&self, place: Place, step: &str) -> String {
        self.step(place, step).unwrap()
    }

    /// What the guest's kernel has logged of failed requests and of its own crashes.
    pub fn kernel_errors(&self) -> Vec<String> {
        let log = self.must(Place::Guest, "dmesg");
        let errors = log.lines().filter(|line| KERNEL_ERRORS.iter().any(|sign| line.contains(sign)));
        errors.map(|line| format!("the guest's kernel: {line}")).collect()
    }
}

impl Drop for ClientHost {
    fn drop(&mut self) {
        let _ = self.guest.take().map(|mut guest| guest.kill().and_then(|()| guest.wait()));
    }
}

fn run_on_host(line: &str) -> (bool, String) {
    let output = in_network(INDEX, || Command::new("sh").args(["-c", line]).output().unwrap());
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
}

fn connect_to_guest() -> std::io::Result<TcpStream> {
    let address = SocketAddr::new(GUEST_ADDRESS.parse().unwrap(), GUEST_SHELL_PORT);
    in_network(INDEX, || TcpStream::connect_timeout(&address, testbed_system::LIMIT))
}

fn run_in_guest(line: &str) -> std::io::Result<(bool, String)> {
    let mut shell = connect_to_guest()?;
    shell.set_read_timeout(Some(STEP_LIMIT))?;
    shell.write_all(format!("{line}; echo {END_OF_STEP}$?; exit\n").as_bytes())?;

    let mut printed = String::new();
    for line in BufReader::new(shell).lines() {
        let line = line?;
        if let Some((rest, code)) = line.split_once(END_OF_STEP) {
            return Ok((code == "0", printed + rest));
        }
        printed += &format!("{line}\n");
    }
    Err(std::io::ErrorKind::UnexpectedEof.into())
}
