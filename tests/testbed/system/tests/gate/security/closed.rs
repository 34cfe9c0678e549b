//! A closed cluster on the wire: who gets no further than the door, and that nobody else notices.

#![allow(clippy::disallowed_methods, reason = "it speaks to the nodes that it has started, byte by byte")]

use admin_cluster::cluster::{Cluster, Contact};
use drystone::{Denial, Hosting, IoError, KeySource, OpenMode, Options, blocking};
use placement::{Image, PgRecord, key, pg_of};
use reactor::backend::{CoreOptions, ForeignCore};
use reactor::session::{Identity, Link, Refusal, WAITING_MAX};
use reactor::{Env, Event, Frame, IoBuf, Service, frames};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use testbed_system::{LIMIT, TestCluster, pattern, said, use_short_leases, wait_until};
use wire::access::{Key, SessionClaim};
use wire::control::{ControlMsg, MetaRequest, Role};
use wire::{BlockCrcs, FrameKind, Header, HoldNumber, NodeId, ObjectId, Status};

/// Three closed nodes with the images `i` and `other` in pool `p`.
struct Closed {
    cluster: TestCluster,
    secret: PathBuf,
}

impl Closed {
    fn start(encrypt: bool) -> Self {
        let mut cluster = TestCluster::prepared(3);
        let secret = cluster.fleet.close(encrypt).unwrap();
        cluster.fleet.start_all().unwrap();
        let closed = Self { cluster, secret };
        closed.root(&["pool", "create", "p", "--copies", "3", "--pgs", "8"]);
        closed.root(&["status", "--wait-clean", "60"]);
        for image in ["i", "other"] {
            closed.root(&["image", "create", image, "--pool", "p", "--size", "16M"]);
        }
        closed
    }

    fn root(&self, args: &[&str]) -> String {
        self.cluster.ok(&[args, &["--key-file", self.secret.to_str().unwrap()]].concat())
    }

    fn admin(&self) -> Cluster {
        let cluster = Some(self.cluster.fleet.cluster_flag());
        Contact { cluster, key: KeySource::file(&self.secret), ..Contact::default() }.connect().unwrap()
    }

    /// Makes a key; returns its file.
    fn key(&self, name: &str, rights: &[&str]) -> PathBuf {
        let file = self.cluster.dir.path().join(name);
        self.root(&[&["key", "create", name, "--output", file.to_str().unwrap()], rights].concat());
        file
    }

    fn open(&self, at: &[SocketAddr], key: &Path, image: &str) -> Result<blocking::Image, blocking::Error> {
        blocking::Cluster::connect_with_key(at, Options::default(), KeySource::file(key))?
            .open(image, OpenMode::ReadWrite)
    }

    /// The address of the primary of an image's first object, and a request of any kind for its first block.
    fn first_block(&self, image: &str) -> (SocketAddr, Header) {
        let mut admin = self.admin();
        let Image { pool, id, .. } = admin.image(image).unwrap();
        let object = ObjectId { pool, image: id, index: 0 };
        let pg = pg_of(object, 8);
        let record: PgRecord = admin.value(&key::pg(pg)).unwrap().unwrap();
        let nodes: Vec<placement::Node> = admin.list(key::NODES).unwrap();
        let core_of = |node: &placement::Node| {
            let mut slices = node.disks.iter().flat_map(|disk| &disk.slices);
            slices
                .find(|slice| Some(slice.id) == record.primary)
                .map(|slice| node.cores[usize::from(slice.core)])
        };
        let header = Header { pg, object, epoch: record.epoch, blocks: 1, ..Header::new(FrameKind::Read, 1) };
        (nodes.iter().find_map(core_of).unwrap(), header)
    }

    fn denied(&self, why: &str) -> u64 {
        let line = format!("drystone_denied_total{{why=\"{why}\"}} ");
        let of = |index| {
            self.cluster.metrics(index).lines().find_map(|one| one.strip_prefix(&line)?.parse::<u64>().ok())
        };
        (0..3).map(|index| of(index).unwrap()).sum()
    }

    /// No node has logged refusals more often than once a minute.
    fn assert_quiet_since(&self, start: &Stopwatch) {
        for node in &self.cluster.fleet.nodes {
            let log = std::fs::read_to_string(node.dir.join("log")).unwrap();
            let lines =
                log.lines().filter(|line| line.contains("refused") || line.contains("protocol")).count();
            assert!(lines as u64 <= 1 + start.elapsed().as_secs() / 60, "{log}");
        }
    }
}

fn key_in(file: &Path) -> Option<Key> {
    Some(std::fs::read_to_string(file).unwrap().parse().unwrap())
}

/// A peer that sends what it is told to.
struct Peer {
    me: Identity<'static>,
    link: Link,
    greeted: Option<Result<(), Refusal>>,
    heard: Vec<Frame>,
    is_closed: bool,
}

impl Service for Peer {
    fn start(&mut self, _: &mut dyn Env) {}
    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Connected { .. } => drop(self.link.connected(env, &self.me, 1)),
            Event::Frame { frame, .. } if self.greeted.is_none() => {
                self.greeted = self.link.answered(env, &self.me, None, &frame).map(|answer| answer.map(drop));
            }
            Event::Frame { frame, .. } => self.heard.push(frame),
            Event::Closed { .. } => self.is_closed = true,
            _ => {}
        }
    }
    fn flush(&mut self, _: &mut dyn Env) {}
}

struct Caller(ForeignCore<Peer>);

impl Caller {
    fn identity(key: Option<Key>) -> Identity<'static> {
        let claim = SessionClaim(support_os::random_u128().unwrap() as u64);
        Identity { key, claim, ..Identity::new(None, Role::Client, claim.session()) }
    }

    fn greet(at: SocketAddr, me: Identity<'static>) -> Result<Self, Refusal> {
        let peer = Peer { me, link: Link::default(), greeted: None, heard: Vec::new(), is_closed: false };
        let options = CoreOptions { arena_bytes: 1 << 20, registered_bytes_max: 0, ..CoreOptions::default() };
        let mut caller = Self(ForeignCore::new(options, net_tcp::TcpTransport::boxed(), peer).unwrap());
        caller.0.with(|peer, env| peer.link.connect(env, at));
        caller.until(|peer| peer.greeted.is_some() || peer.is_closed);
        caller.0.service().greeted.unwrap_or(Err(Refusal::Malformed)).map(|()| caller)
    }

    fn until(&mut self, done: impl Fn(&Peer) -> bool) {
        let deadline = Deadline::after(LIMIT);
        while !done(self.0.service()) {
            assert!(!deadline.passed(), "the node neither answers nor closes");
            self.0.poll(Some(Duration::from_millis(50))).unwrap();
        }
    }

    /// Sends a frame. Returns the first answer; `None` if the node closes the connection.
    fn ask(&mut self, frame: Frame) -> Option<Header> {
        self.0.service_mut().heard.clear();
        self.0.with(|peer, env| env.send(peer.link.ready().unwrap(), frame).unwrap());
        self.until(|peer| !peer.heard.is_empty() || peer.is_closed);
        self.0.service().heard.first().map(|frame| frame.header)
    }
}

/// A well-formed frame of this kind, with a block if that is what the kind carries.
fn frame(header: Header, kind: FrameKind) -> Frame {
    let mut frame = frames::bare(Header { kind, ..header });
    if matches!(kind, FrameKind::Write | FrameKind::SubWrite | FrameKind::SubPush) {
        let block = IoBuf::copy_of(&[0xee; 4096]).unwrap();
        (frame.header.payload_len, frame.crcs, frame.payload) =
            (4096, BlockCrcs::of(block.as_slice()), Some(block));
    }
    frame.crcs = (0..kind.crc_count(frame.header.payload_len as usize))
        .map(|at| frame.crcs.as_slice().get(at).copied().unwrap_or(0))
        .collect();
    frame
}

fn bytes_of(frame: &Frame) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame.header.encode_into(&frame.crcs, &mut bytes);
    bytes.extend(frame.payload.iter().flat_map(IoBuf::as_slice));
    bytes
}

/// Sends bytes, and returns all that comes back until the node closes the connection.
fn send(to: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let (mut stream, mut answer) = (TcpStream::connect(to).unwrap(), Vec::new());
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let ended = stream.write_all(bytes).and_then(|()| stream.read_to_end(&mut answer));
    assert!(!ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "it stays open");
    answer
}

/// Runs `work` beside a client that writes and verifies `other`, and must meet no error.
fn beside_a_client(closed: &Closed, work: impl FnOnce()) {
    let image = closed.open(&closed.cluster.fleet.controls(), &closed.secret, "other").unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                let (written, mut read) = (pattern(round, 200 << 10), vec![0; 200 << 10]);
                image.write_at((round % 64) << 17, &written).unwrap();
                image.read_at((round % 64) << 17, &mut read).unwrap();
                assert!(read == written);
                std::thread::park_timeout(Duration::from_millis(20));
            }
        });
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_over.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

#[test]
fn no_kind_of_frame_gets_anywhere_without_the_right_key() {
    let (start, closed) = (Stopwatch::start(), Closed::start(false));
    let (control, (data, block)) = (closed.cluster.fleet.controls()[0], closed.first_block("i"));
    let image = closed.open(&[control], &closed.secret, "i").unwrap();
    image.write_at(0, &pattern(1, 4096)).unwrap();
    let [for_other, monitor, reader, removed] = [
        ("for-other", &["--image", "other"][..]),
        ("monitor", &["--role", "monitor"]),
        ("reader", &["--image", "i", "--read-only"]),
        ("removed", &["--role", "admin"]),
    ]
    .map(|(name, rights)| key_in(&closed.key(name, rights)));
    closed.root(&["key", "rm", "removed"]);
    wait_until("all nodes to forget the key", || {
        [control, data].iter().all(|at| Caller::greet(*at, Caller::identity(removed)).is_err())
    });
    // Offers of RDMA end in the transport, and pings are answered for whoever is let in.
    let kinds: Vec<FrameKind> = (0..=u8::MAX).filter_map(FrameKind::from_u8).collect();
    let is_request = |kind: &&FrameKind| !matches!(kind, FrameKind::Link | FrameKind::Ping);

    beside_a_client(&closed, || {
        for at in [control, data] {
            for kind in kinds.iter().filter(|kind| **kind != FrameKind::Link) {
                let answer = send(at, &bytes_of(&frame(block, *kind)));
                let status = Header::decode(&answer).map(|(header, _)| header.status);
                assert!(answer.is_empty() || status == Ok(Status::DENIED), "{kind:?} at {at}: {status:?}");
            }
            let as_node = |key| Identity {
                cluster: Some(closed.cluster.fleet.cluster),
                role: Role::Node(NodeId(9)),
                ..Caller::identity(key)
            };
            let of_another = Identity { session: Caller::identity(None).session, ..Caller::identity(reader) };
            for (me, denial) in [
                (Caller::identity(None), Denial::NoKey),
                (Caller::identity(removed), Denial::UnknownKey),
                (as_node(None), Denial::NoKey),
                (as_node(for_other), Denial::NoRight),
                (of_another, Denial::BadProof),
            ] {
                let refusal = Caller::greet(at, me).err();
                assert!(
                    matches!(refusal, Some(Refusal::Denied(why, _)) if why == denial),
                    "{me:?}: {refusal:?}"
                );
            }
        }
        let fences = frames::bare(block.with_hold(HoldNumber(99)));
        for (key, allowed) in
            [(for_other, &[][..]), (monitor, &[]), (reader, &[FrameKind::Read, FrameKind::List])]
        {
            let mut caller = Caller::greet(data, Caller::identity(key)).unwrap();
            assert_eq!(caller.ask(fences.clone()).unwrap().status, Status::DENIED);
            for kind in kinds.iter().filter(is_request).filter(|kind| (**kind as u8).is_multiple_of(2)) {
                let sent = frame(block, *kind);
                // These have no answer of their own.
                if FrameKind::from_u8(*kind as u8 + 1).is_none() {
                    let mut caller = Caller::greet(data, Caller::identity(key)).unwrap();
                    assert_eq!(caller.ask(sent), None, "{kind:?}");
                } else {
                    let expected = if allowed.contains(kind) { Status::Ok } else { Status::DENIED };
                    assert_eq!(caller.ask(sent).unwrap().status, expected, "{kind:?} of {key:?}");
                }
            }
            for msg in [ControlMsg::Raft { bytes: vec![1] }, ControlMsg::Refused { node: NodeId(1) }] {
                let mut caller = Caller::greet(control, Caller::identity(key)).unwrap();
                assert_eq!(caller.ask(frames::control(&msg).unwrap()), None, "{msg:?}");
            }
        }
        let others = blocking::Cluster::connect_with_key(
            &[control],
            Options::default(),
            KeySource::key(for_other.unwrap()),
        )
        .unwrap();
        let node = closed.admin().list::<placement::Live>(key::LIVE).unwrap()[0].session.0;
        for request in [
            MetaRequest::Txn {
                compares: Vec::new(),
                writes: vec![drystone::Write::Delete { key: key::image(block.object.image) }],
            },
            MetaRequest::LeaseKeep { lease: node, ttl_ms: 200 },
            MetaRequest::LeaseRevoke { lease: node },
            MetaRequest::ChangeVoters { add: Vec::new(), remove: vec![NodeId(2), NodeId(3)] },
            MetaRequest::CancelVoters,
        ] {
            let refused = others.meta(request.clone());
            assert!(
                matches!(&refused, Err(blocking::Error::Admin(error)) if error.denial() == Some(Denial::NoRight)),
                "{request:?}: {refused:?}"
            );
        }
    });
    let mut read = vec![0; 4096];
    image.read_at(0, &mut read).unwrap();
    assert!(read == pattern(1, 4096));
    image.write_at(0, &read).unwrap();
    wait_until("refusals to be counted", || {
        closed.denied("no_key") >= 70 && closed.denied("no_right") >= 60 && closed.denied("unknown_key") >= 2
    });
    closed.assert_quiet_since(&start);
}

/// Passes one connection on, flips a bit of the caller's byte number `flip`, and returns what the caller and the node have sent.
fn relay(listener: &TcpListener, to: SocketAddr, flip: Option<usize>) -> [Vec<u8>; 2] {
    let (caller, node) = (listener.accept().unwrap().0, TcpStream::connect(to).unwrap());
    let pass = |mut from: &TcpStream, mut to: &TcpStream, flip: Option<usize>| {
        let (mut all, mut bytes) = (Vec::new(), [0; 4096]);
        while let Ok(len @ 1..) = from.read(&mut bytes) {
            let start = all.len();
            all.extend_from_slice(&bytes[..len]);
            flip.filter(|at| *at >= start)
                .and_then(|at| all.get_mut(at))
                .into_iter()
                .for_each(|byte| *byte ^= 1);
            let _ = to.write_all(&all[start..]);
        }
        let _ = to.shutdown(Shutdown::Both);
        all
    };
    std::thread::scope(|scope| {
        let answers = scope.spawn(|| pass(&node, &caller, None));
        [pass(&caller, &node, flip), answers.join().unwrap()]
    })
}

#[test]
fn what_is_recorded_shows_nothing_and_what_is_sent_again_or_altered_is_refused() {
    let (start, closed) = (Stopwatch::start(), Closed::start(true));
    let (control, (data, block)) = (closed.cluster.fleet.controls()[0], closed.first_block("i"));
    let key = key_in(&closed.key("admin", &["--role", "admin"]));
    let image = closed.open(&[control], &closed.secret, "i").unwrap();
    let put = drystone::Write::Put { key: "/eeeeeeeeeeeeeeee".into(), value: "1".into(), lease: None };
    let txn =
        ControlMsg::Meta { ticket: 1, request: MetaRequest::Txn { compares: Vec::new(), writes: vec![put] } };
    let is_done = || {
        let mut read = [0; 4096];
        image.read_at(0, &mut read).unwrap();
        read != [0; 4096] || !closed.admin().range("/eee").unwrap().is_empty()
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    beside_a_client(&closed, || {
        for (to, request, plain) in
            [(data, frame(block, FrameKind::Write), 0xee), (control, frames::control(&txn).unwrap(), b'e')]
        {
            let through_relay = |flip| {
                std::thread::scope(|scope| {
                    let relayed = scope.spawn(|| relay(&listener, to, flip));
                    let caller = Caller::greet(listener.local_addr().unwrap(), Caller::identity(key));
                    let answer = caller.ok().and_then(|mut caller| caller.ask(request.clone()));
                    (answer, relayed.join().unwrap())
                })
            };
            let (answer, [recorded, _]) = through_relay(None);
            assert!(answer.is_some() && is_done());
            assert!(!recorded.windows(8).any(|bytes| bytes == [plain; 8]), "it is sent in the clear");
            image.write_at(0, &[0; 4096]).unwrap();
            closed.root(&["meta", "del", "/eeeeeeeeeeeeeeee"]);

            let before = closed.denied("bad_proof");
            send(to, &recorded);
            let places = [40, 120, 200, 300, recorded.len() - 100, recorded.len() - 1];
            for flip in places {
                assert_eq!(through_relay(Some(flip)).0, None, "byte {flip}");
            }
            assert!(!is_done());
            wait_until("them to be counted", || closed.denied("bad_proof") > before + places.len() as u64);
        }
    });
    closed.assert_quiet_since(&start);
}

#[test]
fn peers_that_say_nothing_keep_nobody_out() {
    let closed = Closed::start(false);
    let (control, (data, block)) = (closed.cluster.fleet.controls()[0], closed.first_block("i"));
    // The beginning of a write, whose rest never comes.
    let begun = bytes_of(&frame(block, FrameKind::Write))[..200].to_vec();
    for at in [control, data] {
        let silent: Vec<TcpStream> =
            (0..WAITING_MAX + 200).map(|_| TcpStream::connect(at).unwrap()).collect();
        Caller::greet(at, Caller::identity(key_in(&closed.secret))).unwrap();
        let is_open = |mut stream: &TcpStream| {
            stream.set_nonblocking(true).unwrap();
            stream.read(&mut [0]).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        };
        assert!(silent.iter().filter(|stream| is_open(stream)).count() <= WAITING_MAX);
        let before = closed.denied("bad_proof");
        assert!(send(at, &begun).is_empty());
        wait_until("the large frame to be refused for its size", || closed.denied("bad_proof") > before);
    }
}

#[test]
fn a_removed_key_loses_its_open_connections_and_its_operations_fail() {
    let closed = Closed::start(false);
    let (control, (data, _)) = (closed.cluster.fleet.controls()[0], closed.first_block("i"));
    let file = closed.key("vm", &["--image", "i"]);
    let image = closed.open(&[control], &file, "i").unwrap();
    image.write_at(0, &[1; 4096]).unwrap();
    let callers = [control, data].map(|at| Caller::greet(at, Caller::identity(key_in(&file))).unwrap());
    closed.root(&["key", "rm", "vm"]);
    for mut caller in callers {
        caller.until(|peer| peer.is_closed);
    }
    let refused = image.write_at(0, &[2; 4096]);
    assert!(matches!(refused, Err(blocking::Error::Io(IoError::DENIED))), "{refused:?}");
    // A new key in its place lets the same program continue.
    std::fs::rename(closed.key("next", &["--image", "i"]), &file).unwrap();
    wait_until("the new key to be taken", || image.write_at(0, &[3; 4096]).is_ok());
    let none = drystone::Client::with_key(
        &[control],
        Options::default(),
        Hosting::default(),
        KeySource::file("/none"),
    );
    assert!(none.is_err_and(|error| error.to_string().contains("cannot read the key in /none")));
}

#[test]
fn keys_follow_a_renamed_pool_and_not_its_old_name() {
    use_short_leases();
    let mut closed = Closed::start(false);
    let controls = closed.cluster.fleet.controls();
    let file = closed.key("vm", &["--pool", "p", "--image", "i*", "--also-read", "p/other"]);
    let image = closed.open(&controls, &file, "i").unwrap();
    image.write_at(0, &[1; 4096]).unwrap();
    closed.root(&["pool", "rename", "p", "q"]);
    assert!(closed.root(&["key", "ls"]).contains("i* in pool q; reads q/other"));
    image.write_at(0, &[2; 16 << 20]).unwrap();
    closed.cluster.fleet.kill(1).unwrap();
    closed.cluster.start_node(1);
    image.write_at(0, &[3; 16 << 20]).unwrap();

    closed.root(&["pool", "create", "p", "--copies", "3", "--pgs", "8"]);
    closed.root(&["image", "create", "i2", "--pool", "p", "--size", "1M"]);
    assert!(closed.open(&controls, &file, "i2").is_err());
    closed.root(&["pool", "create", "r", "--copies", "3", "--pgs", "8"]);
    closed.key("tenant", &["--pool", "r"]);
    let said = closed.cluster.fails(&["pool", "rm", "r", "--key-file", closed.secret.to_str().unwrap()]);
    assert!(said.contains("--keep-key-rights"), "{said}");
    let said = closed.root(&["pool", "rm", "r", "--keep-key-rights", "--dry-run"]);
    assert!(said.contains("any later pool of this name: tenant"), "{said}");
}

#[test]
fn a_key_that_loses_a_right_is_warned_of_and_its_service_says_why_writes_fail() {
    let closed = Closed::start(false);
    let (file, dir) = (closed.key("vm", &["--image", "i"]), testbed_system::temp_dir());
    let (socket, log) = (dir.path().join("nbd.sock"), dir.path().join("log"));
    let mut command = closed.cluster.command(&["attach", "--socket", socket.to_str().unwrap()]);
    command.env("DRYSTONE_KEY_FILE", file).stderr(std::fs::File::create(&log).unwrap());
    let service =
        testbed_system::nbd::Attached { child: testbed_system::nbd::serving(&mut command), dir, socket };
    let mut guest = std::process::Command::new("qemu-io");
    guest.args(["-f", "raw", &format!("nbd+unix:///i?socket={}", service.socket.display())]);
    let mut guest = guest.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // Its prompt: the image is open.
    guest.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    let said = closed.root(&["key", "replace-rights", "vm", "--image", "i", "--read-only", "--dry-run"]);
    assert!(said.contains(&format!("process {} on", service.child.id())), "{said}");
    closed.root(&["key", "replace-rights", "vm", "--image", "i", "--read-only"]);
    let lines = || std::fs::read_to_string(&log).unwrap().matches("permission denied").count();
    wait_until("a line of the log", || {
        writeln!(guest.stdin.as_mut().unwrap(), "write 0 4k").unwrap();
        lines() > 0
    });
    guest.kill().and_then(|()| guest.wait()).unwrap();
    assert_eq!(lines(), 1);
}

#[test]
fn keys_and_the_secret_change_every_second_under_verified_writes_while_nodes_are_killed() {
    use_short_leases();
    let mut closed = Closed::start(true);
    let file = closed.key("fio", &["--image", "i"]);
    let (file, flag) = (file.to_str().unwrap(), closed.cluster.fleet.cluster_flag());
    let job = format!(
        "--key_file={file} --image=i --rw=randwrite --bs=4k-256k --iodepth=8 --rate_iops=300 --verify=crc32c --verify_backlog=32 \
         --verify_fatal=1 --time_based --runtime=12"
    );
    std::thread::scope(|scope| {
        let fio = scope.spawn(|| testbed_system::fio::fio(&flag, &job.split(' ').collect::<Vec<_>>()));
        for round in (0..).take_while(|round| *round < 4 || !fio.is_finished()) {
            let second = Deadline::after(Duration::from_secs(1));
            closed.root(&["key", "rotate", "fio", "--output", file]);
            closed.root(&["key", "rotate", "fio", "--finish", "--force"]);
            // The node dies while the cluster's secret is being changed.
            let mut change = closed.cluster.command(&["cluster", "secure", "--new-secret"]);
            let change = change.env("DRYSTONE_KEY_FILE", &closed.secret);
            let change = scope.spawn({
                let child = change.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
                || child.wait_with_output().unwrap()
            });
            if round % 2 == 1 {
                std::thread::park_timeout(Duration::from_millis(100 * round));
                closed.cluster.fleet.kill(round as usize % 3).unwrap();
                closed.cluster.start_node(round as usize % 3);
            }
            let change = change.join().unwrap();
            assert!(change.status.success(), "{}", said(&change));
            std::thread::park_timeout(second.remaining());
        }
        let output = fio.join().unwrap();
        assert!(output.status.success(), "{}{}", String::from_utf8_lossy(&output.stdout), said(&output));
    });
    let held =
        |node: &demo::fleet::FleetNode| node::secrets::read(&node.dir.join("secret")).unwrap().unwrap().held;
    let first = held(&closed.cluster.fleet.nodes[0]);
    assert!(first.len() == 1 && closed.cluster.fleet.nodes.iter().all(|node| held(node) == first));
}
