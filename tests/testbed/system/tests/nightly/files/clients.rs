//! Three clients that each write a file under a lock, and see to it that the next one still has its lock: one by FUSE, and two by
//! NFS 4.1 at the service address.

use crate::network::SERVICE_ADDRESS;
use rustix::fs::{FlockOperation, flock};
use rustix::net::sockopt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::Stopwatch;
use support_os::process::spawn_thread;
use testbed_nfs_client::v4::{Open, Session};
use testbed_nfs_client::{Connection, Error, Status};
use testbed_system::files::mounted::Mounted;
use testbed_system::wait_until;

const ALL: (u64, u64) = (0, u64::MAX);
/// Between two steps of a client.
const REST: Duration = Duration::from_millis(20);
/// The options of the printed mount line. The kernel's client sets up its connections by them, as `connect` does.
const TIMEO: Duration = Duration::from_secs(2);
const RETRANS: u32 = 5;

/// Like the kernel's client, it waits for an answer until its connection ends.
struct Nfs {
    name: &'static str,
    session: Session,
    open: Open,
}

fn connect() -> Connection {
    let mut connection = None;
    wait_until("the service address to answer", || {
        connection = Connection::to(SERVICE_ADDRESS).ok();
        connection.is_some()
    });
    let connection = connection.unwrap();
    let socket = connection.socket();
    sockopt::set_socket_keepalive(socket, true).unwrap();
    sockopt::set_tcp_keepidle(socket, TIMEO).and(sockopt::set_tcp_keepintvl(socket, TIMEO)).unwrap();
    sockopt::set_tcp_user_timeout(socket, TIMEO.as_millis() as u32 * (RETRANS + 1)).unwrap();
    connection
}

impl Nfs {
    fn new(name: &'static str) -> Self {
        wait_until("the export", || connect().mount("/home").is_ok());
        let mut session = Session::begin(connect(), name, 1).unwrap();
        let root = session.mount("home").unwrap();
        let mut open = session.open(&root, name, 0o666, 0).unwrap();
        session.lock(&mut open, ALL, false).unwrap();
        Self { name, session, open }
    }

    fn reclaim(&mut self) -> Result<(), Error> {
        self.session = Session::resume(connect(), self.name, 1)?;
        self.open = self.session.reopen(&self.open.file)?;
        self.session.lock(&mut self.open, ALL, true)?;
        self.session.end_reclaims()
    }

    fn ask<T>(&mut self, request: impl Fn(&mut Session, &Open) -> Result<T, Error>) -> T {
        loop {
            match request(&mut self.session, &self.open) {
                Err(Error::Io(_)) => {
                    self.session.connection = connect();
                    self.session.sequence -= 1;
                }
                Err(Error::Status(Status::RETRY_UNCACHED_REP)) => {}
                Err(Error::Status(Status::BADSESSION)) => {
                    while let Err(error) = self.reclaim() {
                        assert!(matches!(error, Error::Io(_)), "{} cannot reclaim: {error}", self.name);
                    }
                }
                result => return result.unwrap(),
            }
        }
    }
}

#[derive(Default)]
struct Progress {
    steps: AtomicU64,
    longest_ms: AtomicU64,
    is_over: AtomicBool,
}

/// A thread gives its client back, so that no lock ends before all have stopped.
type Client = (&'static str, Arc<Progress>, JoinHandle<Box<dyn FnMut(u64) + Send>>);

pub struct Clients(Vec<Client>);

fn client(name: &'static str, mut step: Box<dyn FnMut(u64) + Send>) -> Client {
    let progress = Arc::<Progress>::default();
    let own = progress.clone();
    let work = move || {
        while !own.is_over.load(Relaxed) {
            let began = Stopwatch::start();
            step(own.steps.load(Relaxed));
            own.longest_ms.fetch_max(began.elapsed().as_millis() as u64, Relaxed);
            own.steps.fetch_add(1, Relaxed);
            std::thread::park_timeout(REST);
        }
        step
    };
    (name, progress, spawn_thread(name, work).unwrap())
}

impl Clients {
    pub fn start(mount: &Mounted) -> Self {
        let open =
            |name| File::options().write(true).create(true).truncate(false).open(mount.at(name)).unwrap();
        let own = open("fuse");
        flock(&own, FlockOperation::LockExclusive).unwrap();
        let (first, mut second) = (Nfs::new("nfs1"), Nfs::new("nfs2"));
        let root = second.session.mount("home").unwrap();
        let (of_first, of_second) = (open("nfs1"), second.open.file.clone());
        let of_fuse = connect().lookup(&root, b"fuse").unwrap();
        let by_fuse = move |step: u64| {
            own.write_all_at(&step.to_le_bytes(), 8 * step).unwrap();
            assert_eq!(
                flock(&of_first, FlockOperation::NonBlockingLockExclusive),
                Err(rustix::io::Errno::AGAIN)
            );
        };
        let by_nfs = |mut nfs: Nfs, next: Vec<u8>| {
            let name = nfs.name;
            let work = move |step: u64| {
                nfs.ask(|session, open| session.write(open, 8 * step, &step.to_le_bytes()));
                assert!(nfs.ask(|session, _| session.is_locked(&next, ALL)));
            };
            client(name, Box::new(work))
        };
        let clients =
            Self(vec![client("fuse", Box::new(by_fuse)), by_nfs(first, of_second), by_nfs(second, of_fuse)]);
        clients.go_on();
        clients
    }

    /// Waits until each has made a whole step. Returns the longest that a step of each has taken since the last call.
    pub fn go_on(&self) -> Vec<Duration> {
        let enough: Vec<u64> =
            self.0.iter().map(|(_, progress, _)| progress.steps.load(Relaxed) + 2).collect();
        let longest = self.0.iter().zip(enough).map(|((name, progress, thread), enough)| {
            wait_until(name, || progress.steps.load(Relaxed) >= enough || thread.is_finished());
            assert!(!thread.is_finished(), "{name} has failed");
            Duration::from_millis(progress.longest_ms.swap(0, Relaxed))
        });
        longest.collect()
    }

    /// Every write is there.
    pub fn end(self, mount: &Mounted) {
        self.0.iter().for_each(|(_, progress, _)| progress.is_over.store(true, Relaxed));
        let ended =
            self.0.into_iter().map(|(name, progress, thread)| (name, progress, thread.join().unwrap()));
        for (name, progress, _) in &Vec::from_iter(ended) {
            let written = Vec::from_iter((0..progress.steps.load(Relaxed)).flat_map(u64::to_le_bytes));
            assert!(std::fs::read(mount.at(name)).unwrap() == written, "{name}");
        }
    }
}
