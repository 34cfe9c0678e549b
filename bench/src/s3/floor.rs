//! What a server cannot undercut that keeps objects on this disk and none in memory. Threads answer requests over loopback with
//! blocking system calls and direct I/O, and without HTTP, signatures or metadata.

#![allow(clippy::disallowed_methods, reason = "the yardstick is plain sockets and files")]

use super::client::Pattern;
use super::objects::{LARGE, SERIAL};
use super::servers::System;
use super::{MIB, Run, Timings, scattered};
use rustix::fs::OFlags;
use rustix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::hint::black_box;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread::ScopedJoinHandle;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch};
use wire::{BLOCK_BYTES, block_crc};

const FILE_BYTES: usize = 256 * MIB;
/// The most that one system call reads, writes or sends.
const PIECE_BYTES: usize = 256 << 10;
/// About the length of a request's headers, and of a response's.
const HEAD_BYTES: usize = 400;

/// The threads between the client and the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// One thread, without checksums. A PUT is one durable write.
    Direct,
    /// Drystone's steps: a gateway, which computes each block's checksum, and a node, which does so for small reads. A PUT is two
    /// durable writes in turn, of the data and then of its name.
    Relayed,
}

impl Route {
    pub fn system(self) -> System {
        match self {
            Self::Direct => System::Floor,
            Self::Relayed => System::RelayFloor,
        }
    }
}

/// The counterpart of a scene.
#[derive(Clone, Copy)]
pub struct Floor {
    pub scene: &'static str,
    is_write: bool,
    bytes: usize,
    connections: usize,
}

pub const FLOORS: [Floor; 3] = [
    Floor { scene: SERIAL.put, is_write: true, bytes: SERIAL.bytes, connections: SERIAL.connections },
    Floor { scene: SERIAL.get, is_write: false, bytes: SERIAL.bytes, connections: SERIAL.connections },
    Floor { scene: LARGE.get, is_write: false, bytes: LARGE.bytes, connections: LARGE.connections },
];

/// Memory that is aligned as direct I/O needs it.
#[repr(align(4096))]
struct Piece([u8; PIECE_BYTES]);

impl Piece {
    fn new() -> Box<Self> {
        let mut piece = Box::new(Self([0; PIECE_BYTES]));
        Pattern::new().fill(&mut piece.0);
        piece
    }
}

/// A file for direct I/O whose blocks are all written, so that a write changes no metadata.
pub fn create_file(dir: &Path) -> io::Result<File> {
    let file = tempfile::tempfile_in(dir)?;
    rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)?;

    let piece = Piece::new();
    for offset in (0..FILE_BYTES).step_by(PIECE_BYTES) {
        file.write_all_at(&piece.0, offset as u64)?;
    }
    file.sync_all()?;
    Ok(file)
}

fn thread_cpu() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The two ends of a connection.
fn connect() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    net_tcp::avoid_pacing(&listener);
    let near = TcpStream::connect(listener.local_addr()?)?;
    let (far, _) = listener.accept()?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    Ok((near, far))
}

fn compute_checksums(data: &[u8]) {
    for block in data.chunks(BLOCK_BYTES) {
        black_box(block_crc(block));
    }
}

fn join<T>(thread: ScopedJoinHandle<'_, io::Result<T>>) -> io::Result<T> {
    thread.join().map_err(|_| io::Error::other("a thread has panicked"))?
}

impl Floor {
    /// One run. Each connection has threads of its own.
    pub fn measure(self, route: Route, file: &File, length: Duration) -> io::Result<Run> {
        let watch = Stopwatch::start();
        let end = Deadline::after(length);
        let mut timings = Timings::default();
        let mut cpu = Duration::ZERO;

        std::thread::scope(|scope| {
            let mut clients = Vec::new();
            let mut servers = Vec::new();
            for _ in 0..self.connections {
                let (to_server, mut from_client) = connect()?;
                if route == Route::Relayed {
                    let (to_node, from_gateway) = connect()?;
                    servers.push(scope.spawn(move || self.relay(from_client, to_node)));
                    from_client = from_gateway;
                }
                servers.push(scope.spawn(move || self.answer(route, from_client, file)));
                clients.push(scope.spawn(move || self.ask(to_server, end)));
            }

            for server in servers {
                cpu += join(server)?;
            }
            for client in clients {
                timings.0.extend(join(client)?.0);
            }
            Ok::<_, io::Error>(())
        })?;

        let operations = timings.0.len() as f64;
        Ok(Run {
            operations,
            per_second: operations / watch.elapsed().as_secs_f64(),
            cpu_us: cpu.as_secs_f64() * 1e6 / operations,
            p50_us: timings.percentile_us(50),
            p99_us: timings.percentile_us(99),
            ..Run::default()
        })
    }

    fn request_bytes(self) -> usize {
        if self.is_write { HEAD_BYTES + self.bytes } else { HEAD_BYTES }
    }

    /// Sends a request, and passes each piece of the answer on.
    fn call(
        self,
        stream: &mut TcpStream,
        piece: &mut Piece,
        mut sink: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        stream.write_all(&piece.0[..self.request_bytes()])?;

        let answer_bytes = if self.is_write { HEAD_BYTES } else { self.bytes };
        let data = &mut piece.0[..answer_bytes.min(PIECE_BYTES)];
        for _ in 0..answer_bytes / data.len() {
            stream.read_exact(data)?;
            sink(data)?;
        }
        Ok(())
    }

    fn ask(self, mut server: TcpStream, end: Deadline) -> io::Result<Timings> {
        let mut piece = Piece::new();
        let mut timings = Timings::default();

        while !end.passed() {
            let watch = Stopwatch::start();
            self.call(&mut server, &mut piece, |_| Ok(()))?;
            timings.0.push(watch.elapsed());
        }
        Ok(timings)
    }

    /// Forwards requests until the client closes. Returns the CPU time.
    fn relay(self, mut client: TcpStream, mut node: TcpStream) -> io::Result<Duration> {
        let mut piece = Piece::new();
        let cpu_before = thread_cpu();

        while client.read_exact(&mut piece.0[..self.request_bytes()]).is_ok() {
            if self.is_write {
                self.call(&mut node, &mut piece, |_| Ok(()))?;
            }
            self.call(&mut node, &mut piece, |data| {
                compute_checksums(data);
                client.write_all(data)
            })?;
        }
        Ok(thread_cpu() - cpu_before)
    }

    /// Answers from the file until the client closes. Returns the CPU time.
    fn answer(self, route: Route, mut client: TcpStream, file: &File) -> io::Result<Duration> {
        let mut request = [0; HEAD_BYTES + BLOCK_BYTES];
        let mut piece = Piece::new();
        let data = &mut piece.0[..self.bytes.min(PIECE_BYTES)];
        let cpu_before = thread_cpu();

        for index in 0.. {
            if client.read_exact(&mut request[..self.request_bytes()]).is_err() {
                break;
            }

            let start = scattered(index, (FILE_BYTES / self.bytes) as u64) * self.bytes as u64;
            if self.is_write {
                file.write_all_at(data, start)?;
                file.sync_data()?;
                client.write_all(&request[..HEAD_BYTES])?;
                continue;
            }

            for offset in (start..start + self.bytes as u64).step_by(PIECE_BYTES) {
                file.read_exact_at(data, offset)?;
                if route == Route::Relayed && self.bytes < PIECE_BYTES {
                    compute_checksums(data);
                }
                client.write_all(data)?;
            }
        }
        Ok(thread_cpu() - cpu_before)
    }
}
