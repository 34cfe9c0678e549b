//! Requests of NFS clients, from the stream to the reply. The file system behind them agrees, refuses or never answers, as the
//! number of the call says.

use files_nfs::rpc::{self, User};
use files_nfs::xdr::{Reader, Writer};
use files_nfs::{Host, Peer, RECORD_BYTES_MAX, RecordDecoder, Request, Server, operation};
use files_protocol::{
    Answer, Attr, Body, ClientId, Credentials, Entry, Error, FileKind, FileSystem, Files, Handle, HeldLock,
    IdempotencyKey, Inode, Lock, LockKind, Op, RecalledChange, Reply, Share, SpaceUsage, Time,
};
use placement::files::{Export, FsOptions};
use reactor::{IoBuf, Mono};
use std::cell::Cell;
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use wire::{ClusterId, ImageId};

const IMAGE: ImageId = ImageId(1);
/// What a reply may take beyond the weight of its request.
const SLACK_BYTES: usize = 9 << 10;

#[derive(Default)]
struct World {
    now: Cell<Mono>,
    /// One byte for each of the next calls.
    fate: Cell<u32>,
}

fn attr(handle: Handle) -> Attr {
    let kind = if handle.inode == Inode::ROOT { FileKind::Directory } else { FileKind::File };
    let (atime, mtime, ctime) = (Time(i64::MIN), Time(-1), Time(i64::MAX));
    Attr {
        handle,
        kind,
        mode: 0o644,
        links: 1,
        uid: 0,
        gid: 0,
        size: 9,
        used_bytes: 0,
        device: (0, 0),
        atime,
        mtime,
        ctime,
    }
}

impl Files for &World {
    async fn call(&self, who: &Credentials, at: Handle, op: Op) -> Answer {
        let fate = self.fate.replace(self.fate.get() >> 8) as u8;
        match fate {
            1 => std::future::pending().await,
            2 => return Err(Error::Expired),
            3 => return Err(Error::Exists),
            4 => return Err(Error::Denied),
            5 => return Err(Error::NotHeld),
            6 => return Err(Error::NotDirectory),
            8 => return Err(Error::Unsupported),
            _ => {}
        }
        assert!(at.image == IMAGE, "a file system is reached that is not exported");
        let child = attr(Handle { inode: Inode(3), generation: 7, ..at });
        let lock = Lock { owner: Vec::new(), pid: 0, kind: LockKind::Write, first: 0, last: u64::MAX };
        let client = who.client.unwrap_or(ClientId(0));
        let held =
            HeldLock { number: 1, inode: Inode(3), path: Vec::new(), client, label: String::new(), lock };
        let body = match op {
            Op::Access => Body::Access(fate | 1),
            Op::ReadLink => Body::Bytes(vec![b'x'; 4095]),
            Op::Space => Body::Space(SpaceUsage {
                used_bytes: 1,
                free_bytes: u64::MAX,
                files: 1,
                free_files: u64::MAX,
            }),
            Op::List { limit: most, .. } => {
                let entry = Entry { cookie: 3, name: vec![b'x'; fate.into()], attr: child };
                Body::Entries { entries: vec![entry; most as usize], is_end: true }
            }
            Op::GetXattr { .. } => Body::Bytes(vec![b'x'; files_protocol::XATTR_BYTES_MAX]),
            Op::ListXattrs => Body::Bytes(b"user.a\0trusted.b\0".repeat(fate.into())),
            Op::Seek { offset, .. } => Body::Offset(offset),
            Op::AwaitRecalls => std::future::pending().await,
            Op::Buffer => Body::Offset(files_protocol::SPACE_GRANT_BYTES_MAX),
            Op::Cancel(_) => Body::Applied(fate != 7),
            Op::Recall(once) => Body::Recalled(vec![RecalledChange {
                idempotency_key: IdempotencyKey(once.0.map(|byte| byte ^ fate)),
                is_recent: true,
            }]),
            Op::ListShares { after: Inode::ROOT } => Body::Shares(vec![(Inode(3), Share::default())]),
            Op::AddShare(_) | Op::TestShare(_) if fate == 7 => Body::ShareConflict,
            Op::Join { .. } => Body::Joined { kept: true },
            Op::ListLocks { after } => Body::Locks((after == 0).then_some(held).into_iter().collect()),
            Op::Lock { .. } | Op::TestLock(_) if fate == 7 => Body::Conflict(held),
            _ => Body::None,
        };
        Ok(Reply { child: Some(child), before: Some(child.stamp()), ..Reply::new(attr(at), body) })
    }

    async fn read(&self, who: &Credentials, at: Handle, _: u64, len: u32) -> Result<(Attr, IoBuf), Error> {
        Ok((self.call(who, at, Op::GetAttr).await?.attr, IoBuf::heap(len as usize).unwrap()))
    }

    async fn write_from(&self, who: &Credentials, at: Handle, _: Option<u64>, _: IoBuf) -> Answer {
        self.call(who, at, Op::GetAttr).await
    }

    fn file_systems(&self) -> Option<Rc<[FileSystem]>> {
        let mut options = FsOptions::default();
        options.exports.push(Export {
            unstable_writes: true,
            delegations: true,
            ..Export::to("10.0.0.0/8".parse().unwrap())
        });
        Some(
            [FileSystem::new(IMAGE, "a", options), FileSystem::new(ImageId(2), "b", FsOptions::default())]
                .into(),
        )
    }

    fn now(&self) -> Mono {
        self.now.get()
    }
}

impl Host for &World {
    type Files = Self;

    fn files(&self) -> &Self {
        self
    }

    async fn flush(&self, credentials: &Credentials, file: Handle, offset: u64, buf: IoBuf) -> Answer {
        self.write_from(credentials, file, Some(offset), buf).await
    }

    fn cluster(&self) -> Option<ClusterId> {
        Some(ClusterId(1))
    }

    async fn groups(&self, _: u32) -> Option<Vec<u32>> {
        None
    }

    fn own_address_beside(&self, _: IpAddr) -> Option<IpAddr> {
        None
    }

    /// The clock stands still, so a task that sleeps in a loop would never end.
    async fn sleep(&self, _: u64) {
        std::future::pending().await
    }
}

/// What is not ready at once is dropped, as when its connection ends.
fn at_once<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

struct Client<'a> {
    world: &'a World,
    server: Server<&'a World>,
    peer: Rc<Peer>,
}

impl Client<'_> {
    /// Returns the results in the last reply.
    fn send(&self, mut stream: &[u8]) -> Vec<u8> {
        let (mut records, mut results) = (RecordDecoder::default(), Vec::new());
        while let Ok(Some(record)) = records.take(&mut stream, RECORD_BYTES_MAX) {
            let xid = Reader(&record).u32().unwrap_or(0);
            if self.server.accept_reply(&self.peer, &record) {
                continue;
            }
            let Some(request) = Request::parse(record) else { break };
            let weight = request.weight();
            self.world.fate.set(xid);
            if let Some(reply) = at_once(self.server.answer(&self.peer, request)).map(|reply| reply.to_vec())
            {
                let mut words = Reader(&reply);
                assert_eq!(
                    [words.u32(), words.u32(), words.u32()],
                    [1 << 31 | (reply.len() as u32 - 4), xid, 1].map(Ok)
                );
                assert!(reply.len() % 4 == 0 && reply.len() <= weight + SLACK_BYTES, "{} bytes", reply.len());
                results = rpc::results(xid, &reply[4..]).map_or(Vec::new(), |results| results.0.to_vec());
            }
            while let Some(chore) = self.server.next_task() {
                at_once(self.server.run_task(chore));
            }
        }
        results
    }

    fn call(&self, xid: u32, to: [u32; 3], arguments: impl FnOnce(&mut Writer) -> &mut Writer) -> Vec<u8> {
        let root = User { uid: 0, gid: 0, groups: Vec::new() };
        self.send(&rpc::call(xid, to, Some(&root), |out| _ = arguments(out)))
    }

    fn compound(&self, xid: u32, count: u32, operations: impl FnOnce(&mut Writer) -> &mut Writer) -> Vec<u8> {
        self.call(xid, [rpc::NFS, 4, 1], |out| operations(out.words(&[0, 2, count])))
    }
}

/// Takes one input. If its first byte is 0 the rest is a stream. Else it is steps, behind a mount and a session that no fuzzer would
/// guess: each is a byte for its sort, the number of the call, a byte for its length in words, and arguments.
pub fn run(bytes: &[u8]) {
    let world = &World::default();
    let server = Server::new(world, 2049, 1);
    let peer = server.accept("10.0.0.1:700".parse().unwrap(), "10.0.0.2:2049".parse().unwrap());
    let client = Client { world, server, peer };
    let mut steps = match bytes.split_first() {
        Some((1.., steps)) => steps,
        Some((0, stream)) => return drop(client.send(stream)),
        None => return,
    };
    let root = client.call(0, [rpc::MOUNT, 3, 1], |out| out.bytes(b"/a"))[4..40].to_vec();
    let number =
        client.compound(0, 1, |out| out.words(&[operation::EXCHANGE_ID, 0, 0, 0, 0, 0, 0]))[20..28].to_vec();
    let limits = [0, 1 << 21, 1 << 21, 4096, 64, 4, 0];
    let session = client.compound(0, 1, |out| {
        out.u32(operation::CREATE_SESSION)
            .raw(&number)
            .words(&[1, 0])
            .words(&limits)
            .words(&limits)
            .words(&[0, 0])
    });
    let mut sequence = 0;
    while let Some(([sort, a, b, c, d, words], rest)) = steps.split_first_chunk() {
        let (xid, detail) = (u32::from_le_bytes([*a, *b, *c, *d]), u32::from(sort & 31));
        let arguments;
        (arguments, steps) = rest.split_at(rest.len().min(usize::from(*words) * 4));
        match sort >> 5 {
            0 => _ = client.call(xid, [rpc::NFS, 3, detail], |out| out.raw(&root).raw(arguments)),
            1 => _ = client.call(xid, [rpc::MOUNT, 3, detail], |out| out.raw(arguments)),
            2 => _ = client.call(xid, [rpc::PORTMAP, 2 + detail / 10, detail % 10], |out| out.raw(arguments)),
            3 => {
                world.now.set(world.now.get().plus_ms(4_000 * u64::from(detail)));
                client.server.tick();
            }
            // A new request, or the last one again, whose reply is kept or not.
            how => {
                sequence += u32::from(how & 1 == 0);
                client.compound(xid, 2 + detail, |out| {
                    out.u32(operation::SEQUENCE)
                        .raw(&session[20..36])
                        .words(&[sequence, 0, 0])
                        .bool(how & 2 != 0);
                    out.u32(operation::PUTFH).raw(&root).raw(arguments)
                });
            }
        }
    }
}
