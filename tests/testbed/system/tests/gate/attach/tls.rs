//! NBD over TCP with TLS and pre-shared keys, with the programs that people use.
#![allow(clippy::disallowed_methods, reason = "the clients of a service, outside any loop")]

use attach_nbd::limits::CONNECTIONS_MAX;
use attach_nbd::proto::{self, option};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use testbed_system::nbd::{Attached, run};
use testbed_system::{LIMIT, TestCluster, binary, failure, pattern, said, temp_dir, wait_until};
use wire::ClusterId;
use wire::access::{Key, Secret};

const IMAGE_BYTES: usize = 96 << 20;
const ANNA: &str = "anna:a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1";
const BERT: &str = "bert:b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2b2";
const CARL: &str = "carl:c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3c3";

/// A service, and where it listens on TCP.
struct Listening {
    served: Attached,
    address: String,
}

impl Listening {
    /// Runs a command that lacks only `attach` and the socket.
    fn start(mut command: Command, dir: testbed_system::TestDir) -> Self {
        let socket = dir.path().join("nbd.sock");
        command.args(["attach", "--threads=2", "--socket"]).arg(&socket).env("RUST_LOG", "info");
        command.stderr(File::create(dir.path().join("log")).unwrap());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let address = line.trim().rsplit(' ').next().unwrap().to_owned();
        let service = Self { served: Attached { dir, socket, child }, address };
        assert!(line.starts_with("serving images at"), "{}", service.log());
        service
    }

    /// As `attach.env` sets it up.
    fn with_keys(cluster: &TestCluster, keys: &str) -> Self {
        let (dir, mut command) = (temp_dir(), cluster.command(&[]));
        let file = dir.path().join("service.psk");
        std::fs::write(&file, keys).unwrap();
        command.env("DRYSTONE_ATTACH_LISTEN", "127.0.0.1:0").env("DRYSTONE_TLS_PSK", file);
        Self::start(command, dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.served.dir.path().join(name)
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap()
    }

    /// What `attach show` prints for a client that has this line in its file.
    fn shown(&self, line: &str, program: &str) -> String {
        let (user, key) = line.split_once(':').unwrap();
        let dir = self.path(&format!("keys of {user} {:08x}", wire::block_crc(key.as_bytes())));
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("keys.psk"), format!("{line}\n")).unwrap();
        let mut show = Command::new(binary());
        show.args(["attach", "show", "i", "--pin=false", "--for", program, "--tcp", &self.address]);
        show.args(["--tls-user", user, "--tls-psk"]).arg(dir.join("keys.psk"));
        let output = show.env_remove("DRYSTONE_CLUSTER").output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    fn uri(&self, line: &str) -> String {
        self.shown(line, "nbd")
    }

    /// A tool of QEMU with the key as `attach show` gives it, and the image's name for it.
    fn qemu(&self, line: &str, tool: &[&str]) -> (Command, String) {
        let shown = self.shown(line, "qemu");
        let [_, object, _, blockdev, _] = shown.split('\'').collect::<Vec<_>>()[..] else {
            panic!("{shown}")
        };
        let mut image: serde_json::Value = serde_json::from_str(blockdev).unwrap();
        // A refusal is to be final.
        (image["open-timeout"], image["reconnect-delay"]) = (0.into(), 0.into());
        let mut command = Command::new(tool[0]);
        command.args(&tool[1..]).args(["--object", object]);
        (command, format!("json:{}", serde_json::json!({ "driver": "raw", "file": image })))
    }

    /// `qemu-io` with the image open.
    fn open(&self, line: &str) -> Child {
        let (mut command, image) = self.qemu(line, &["qemu-io"]);
        let mut child = command.arg(image).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        assert!(reads(&mut child));
        child
    }

    /// A connection that has had the greeting.
    fn greeted(&self) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.read_exact(&mut [0; 18]).unwrap();
        stream
    }
}

/// Whether an open `qemu-io` can read.
fn reads(child: &mut Child) -> bool {
    child.stdin.as_mut().unwrap().write_all(b"read 0 512\n").unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
    lines.find(|line| line.contains("ops/sec") || line.contains("failed")).unwrap().contains("ops/sec")
}

fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", said(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn refused(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{command:?}");
    said(&output)
}

#[test]
fn programs_with_a_key_use_an_image_and_others_do_not() {
    let cluster = TestCluster::with_image(1, IMAGE_BYTES as u64);
    let keys = format!("\u{feff}# Our hosts\r\n{ANNA}\r\n\r\n{BERT}  # an old one\r\n");
    let mut service = Listening::with_keys(&cluster, &keys);
    large_copies_arrive_whole(&cluster, &service);
    who_lacks_the_key_is_refused(&service);
    what_is_sent_in_the_clear_is_not_taken(&service);
    keys_change_while_the_service_runs(&service);
    assert!(
        !service.log().contains("a1a1a1a1a1a1") && !service.log().contains("b2b2b2b2b2b2"),
        "{}",
        service.log()
    );
    service.served.end();
}

fn large_copies_arrive_whole(cluster: &TestCluster, service: &Listening) {
    let (before, after) = (service.path("before.raw"), service.path("after.raw"));
    let (before, after) = (before.to_str().unwrap(), after.to_str().unwrap());
    let uri = service.uri(ANNA);
    assert!(run("nbdinfo", &[&uri]).contains("with TLS"));
    assert!(run("nbdinfo", &["--list", &uri]).contains("export=\"i\""));

    // More in flight than a connection has room for, so that the client has to wait.
    std::fs::write(before, pattern(1, IMAGE_BYTES)).unwrap();
    run("nbdcopy", &["--request-size=4194304", "--queue-size=67108864", "--connections=1", before, &uri]);
    let (mut compare, image) = service.qemu(BERT, &["qemu-img", "compare"]);
    succeeds(compare.args([before, &image]));

    let data = pattern(2, IMAGE_BYTES);
    std::fs::write(before, &data).unwrap();
    let (mut convert, image) = service.qemu(ANNA, &["qemu-img", "convert", "-n", "-W"]);
    succeeds(convert.args([before, &image]));
    run("nbdcopy", &["--request-size=33554432", "--queue-size=67108864", &uri, after]);
    assert!(std::fs::read(after).unwrap() == data && cluster.export("i") == data);

    let (mut io, image) = service.qemu(ANNA, &["qemu-io"]);
    let out = succeeds(io.args(["-c", "write -P 7 512 32M", "-c", "read -P 7 512 32M", &image]));
    assert!(!out.contains("failed"), "{out}");
    assert!(run("nbdinfo", &[&service.served.uri("i")]).contains("without TLS"), "the unix socket");
    assert!(!service.log().contains("refused") && !service.log().contains("is closed"), "{}", service.log());
}

fn who_lacks_the_key_is_refused(service: &Listening) {
    let wrong = ANNA.replace("a1", "a2");
    for (line, logged) in [(&*wrong, "does not have the key of user \"anna\""), (CARL, "has no key here")] {
        refused(Command::new("nbdinfo").arg(service.uri(line)));
        let (mut info, image) = service.qemu(line, &["qemu-img", "info"]);
        assert!(refused(info.arg(image)).contains("TLS handshake failed"));
        assert_eq!(service.log().matches(logged).count(), 2, "{}", service.log());
    }
    let warnings =
        service.log().lines().filter(|line| line.contains("WARN") && line.contains("refused")).count();
    assert_eq!(warnings, 1, "{}", service.log());
    let plain = format!("nbd://{}/i", service.address);
    assert!(refused(Command::new("qemu-img").args(["info", &plain])).contains("TLS negotiation required"));
    refused(Command::new("nbdinfo").arg(&plain));
    refused(Command::new("nbdinfo").args(["--list", &plain]));
}

fn what_is_sent_in_the_clear_is_not_taken(service: &Listening) {
    let option =
        |number: u32| [&proto::OPTION_MAGIC.to_be_bytes()[..], &number.to_be_bytes(), &[0; 4]].concat();
    let start = [&proto::FIXED_NEWSTYLE.to_be_bytes()[..], &option(option::STARTTLS)].concat();
    let rest = |mut stream: TcpStream| {
        let mut rest = Vec::new();
        let end = stream.read_to_end(&mut rest).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)), "{end:?}");
        rest
    };
    let mut early = service.greeted();
    early.write_all(&[start.clone(), option(option::LIST)].concat()).unwrap();
    assert_eq!(rest(early), b"");

    let mut late = service.greeted();
    late.write_all(&start).unwrap();
    late.read_exact(&mut [0; 20]).unwrap();
    late.write_all(&option(option::LIST)).unwrap();
    assert!(rest(late).len() <= 7, "more than an alert");
}

fn keys_change_while_the_service_runs(service: &Listening) {
    let (mut anna, mut bert) = (service.open(ANNA), service.open(BERT));
    std::fs::write(service.path("service.psk"), format!("{ANNA}\n{CARL}x\n")).unwrap();
    wait_until("the wrong line to be named", || service.log().contains("line 2 has a key that is not"));
    assert!(reads(&mut bert) && !service.log().contains("c3c3c3c3c3c3"));

    std::fs::write(service.path("service.psk"), format!("{ANNA}\n{CARL}\n")).unwrap();
    wait_until("a connection to end", || service.log().contains("its key was removed or changed"));
    assert!(!reads(&mut bert) && reads(&mut anna));
    run("nbdinfo", &[&service.uri(CARL)]);
    refused(Command::new("nbdinfo").arg(service.uri(BERT)));
    for mut child in [anna, bert] {
        child.wait().unwrap();
    }
}

#[test]
fn connections_without_a_key_keep_nobody_out() {
    let cluster = TestCluster::with_image(1, 1 << 20);
    let service = Listening::with_keys(&cluster, ANNA);
    let mut anna = service.open(ANNA);
    let mut silent: Vec<TcpStream> = (0..=CONNECTIONS_MAX).map(|_| service.greeted()).collect();
    assert!(!silent[0].read(&mut [0]).is_ok_and(|len| len > 0));
    run("nbdinfo", &[&service.uri(ANNA)]);
    silent.push(service.greeted());
    run("nbdinfo", &[&service.served.uri("i")]);
    assert!(reads(&mut anna));
    anna.wait().unwrap();
}

#[test]
fn a_service_with_unusable_keys_does_not_start_and_repeats_none() {
    let (cluster, dir) = (TestCluster::prepared(1), temp_dir());
    let (file, socket) = (dir.path().join("keys.psk"), dir.path().join("nbd.sock"));
    let start = |flags: &[&str]| {
        let mut command = cluster.command(&["attach", "--socket", socket.to_str().unwrap()]);
        command.args(flags).arg("--tls-psk").arg(&file);
        failure(command)
    };
    let listen = ["--listen", "127.0.0.1:0"];
    assert!(start(&listen).contains("No such file"));
    let utf16: Vec<u8> = format!("\u{feff}{ANNA}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (bytes, why) in [(ANNA.replace(':', " ").into_bytes(), "line 1 is not USER:KEY"), (utf16, "UTF-8")] {
        std::fs::write(&file, bytes).unwrap();
        let said = start(&listen);
        assert!(said.contains(why) && !said.contains("a1a1a1a1a1a1"), "{said}");
    }
    assert!(start(&[]).contains("there is no --listen") && !socket.exists());
}

#[test]
fn beyond_loopback_a_service_listens_only_with_tls_or_when_told_to_go_without() {
    let key = Key::new(ClusterId(7), Secret::new([7; 32])).reveal();
    let service = |listen: &str| {
        let mut command = Command::new("unshare");
        // A network of its own, in which nobody is reached.
        command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        command.args(["--net", "sh", "-c", "ip link set lo up && exec \"$0\" \"$@\""]).arg(binary());
        command.env("DRYSTONE_CLUSTER", "127.0.0.1:7700").env("DRYSTONE_ATTACH_LISTEN", listen);
        command.env("DRYSTONE_KEY", &key);
        command
    };

    let dir = temp_dir();
    let mut exposed = service("0.0.0.0:0");
    exposed.args(["attach", "--socket"]).arg(dir.path().join("nbd"));
    assert!(testbed_system::failure(exposed).contains("--without-tls"));

    std::fs::write(dir.path().join("keys.psk"), ANNA).unwrap();
    let keys = dir.path().join("keys.psk").into_os_string();
    for variable in [("DRYSTONE_TLS_PSK", keys), ("DRYSTONE_ATTACH_WITHOUT_TLS", "yes".into())] {
        let mut command = service("0.0.0.0:0");
        command.envs([variable]);
        Listening::start(command, temp_dir());
    }
    Listening::start(service("127.0.0.1:0"), temp_dir());
}
