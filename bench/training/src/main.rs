//! `training`: the load of `deploy/package/train` for the protocols whose usual clients are kernels and virtual machines.
//!
//! It does a fixed amount of work and measures nothing, so that the profile does not depend on the machine's speed.

#![forbid(unsafe_code)]

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use testbed_nfs_client::v4::Session;
use testbed_nfs_client::{Connection, operation, procedure, v3};
use testbed_vhost_front::{DEPTH, Front, Signal};

const USAGE: &str = "usage: training nfs ADDRESS FILE_SYSTEM | training vhost-user SOCKET";
const BLOCK_BYTES: u32 = 4096;
const MODE: u32 = 0o644;
const SHARE_DENY_NONE: u32 = 0;
const LISTING_BYTES: u32 = 32 << 10;
/// The attributes of NFS 4 that Linux asks for in `stat`, as a bitmap of two words.
const STAT_ATTRIBUTES: [u32; 3] = [2, 0x0010_011a, 0x0030_a23a];
/// Writes by vhost-user, and as many reads.
const VHOST_REQUESTS: u64 = 50_000;

/// Files that are written in order, overwritten and read at random, and removed.
struct Workload {
    files: usize,
    chunks: u64,
    chunk_bytes: u32,
}

const WORKLOADS: [Workload; 3] = [
    Workload { files: 1000, chunks: 1, chunk_bytes: BLOCK_BYTES },
    Workload { files: 2, chunks: 2000, chunk_bytes: BLOCK_BYTES },
    Workload { files: 2, chunks: 16, chunk_bytes: 1 << 20 },
];

impl Workload {
    fn names(&self) -> impl Iterator<Item = String> {
        (0..self.files).map(|number| format!("file-{number}"))
    }

    fn offsets(&self) -> impl Iterator<Item = u64> {
        let overwrites = (0..self.chunks).map(|index| scattered(index, self.chunks));
        (0..self.chunks).chain(overwrites).map(|chunk| chunk * u64::from(self.chunk_bytes))
    }
}

fn scattered(index: u64, limit: u64) -> u64 {
    const PRIME: u64 = 1_000_003;
    index * PRIME % limit
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [protocol, address, file_system] if protocol == "nfs" => {
            for workload in &WORKLOADS {
                nfs3(address.parse()?, file_system, workload)?;
                nfs4(address.parse()?, file_system, workload)?;
            }
            Ok(())
        }
        [protocol, socket] if protocol == "vhost-user" => vhost_user(Path::new(socket)),
        _ => Err(USAGE.into()),
    }
}

fn nfs3(server: SocketAddr, file_system: &str, workload: &Workload) -> Result<(), testbed_nfs_client::Error> {
    let mut client = Connection::to(server)?;
    let root = client.mount(file_system)?;
    let data = vec![1; workload.chunk_bytes as usize];

    for name in workload.names() {
        let file = client.make(&v3::create(&root, b"new", MODE))?;
        for offset in workload.offsets() {
            client.run(&v3::write(&file, offset, &data))?;
            client.run(&v3::read(&file, offset, workload.chunk_bytes))?;
            client.stat(&file)?;
        }
        client.run(&v3::rename(&root, b"new", &root, name.as_bytes()))?;
    }

    for name in workload.names() {
        client.run(&v3::list(&root, 0, LISTING_BYTES))?;
        client.lookup(&root, name.as_bytes())?;
        client.run(&v3::named(procedure::REMOVE, &root, name.as_bytes()))?;
    }
    Ok(())
}

fn nfs4(server: SocketAddr, file_system: &str, workload: &Workload) -> Result<(), testbed_nfs_client::Error> {
    const WHOLE_FILE: (u64, u64) = (0, u64::MAX);
    let mut session = Session::begin(Connection::to(server)?, "training", 1)?;
    let root = session.mount(file_system)?;
    let data = vec![1; workload.chunk_bytes as usize];

    for name in workload.names() {
        let mut open = session.open(&root, &name, MODE, SHARE_DENY_NONE)?;
        session.lock(&mut open, WHOLE_FILE, false)?;
        for offset in workload.offsets() {
            session.write(&open, offset, &data)?;
            session.read(&open, offset, workload.chunk_bytes)?;
            session.on(&open.file, operation::GETATTR, |out| out.words(&STAT_ATTRIBUTES))?;
        }
        session.unlock(&mut open, WHOLE_FILE)?;
        session.close(&open)?;
    }

    for name in workload.names() {
        session.names(&root)?;
        session.on(&root, operation::LOOKUP, |out| out.bytes(name.as_bytes()))?;
        session.on(&root, operation::REMOVE, |out| out.bytes(name.as_bytes()))?;
    }
    session.end()
}

/// Random writes and reads in turn, with a full queue.
fn vhost_user(socket: &Path) -> Result<(), Box<dyn Error>> {
    let mut front = Front::new()?;
    let connection = front.connect(socket)?;
    let blocks = connection.size_bytes()? / u64::from(BLOCK_BYTES);
    let mut requests = 0..2 * VHOST_REQUESTS;
    let mut free_slots = Vec::from_iter(0..DEPTH);

    while !requests.is_empty() || free_slots.len() < usize::from(DEPTH) {
        while let Some(&slot) = free_slots.last()
            && let Some(request) = requests.next()
        {
            let offset = scattered(request, blocks) * u64::from(BLOCK_BYTES);
            let is_write = request % 2 == 0;
            front.submit(slot, offset, is_write.then_some(request));
            free_slots.pop();
        }

        if front.wait(&connection)? == Signal::Closed {
            return Err("the service has closed the connection".into());
        }
        while let Some((slot, outcome)) = front.answer() {
            outcome.ok_or("a request has failed")?;
            free_slots.push(slot);
        }
    }
    Ok(())
}
