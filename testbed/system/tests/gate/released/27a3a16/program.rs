//! A program written against the crate `drystone` of 27a3a16. It expects the image `i`, and its snapshot `empty`.
//!
//! Its patterns have no `_` and no `..`, so it stops compiling when a public type gains or loses a variant or a field.

#![allow(unused_variables, clippy::type_complexity, reason = "patterns and signatures are here to be compiled")]

use drystone::blocking::{self, News};
use drystone::*;
use reactor::{CloseReason, Mono};
use std::net::SocketAddr;
use std::ptr::NonNull;
use std::sync::mpsc::Receiver;
use std::time::Duration;
use wire::control::{VoterAddress, VoterInfo, VoterRole};
use wire::{ImageId, Status};

const TURN: Option<Duration> = Some(Duration::from_millis(100));

pub fn main(addresses: &[SocketAddr]) {
    let _ = (of_blocking_error, of_choice, of_mode, signatures);
    assert_eq!((BLOCK_BYTES, MAX_IO_BYTES, OPS_MAX, IMAGES_MAX), (4096, 32 << 20, 4096, 1024));
    let options = Options::default();
    // A build for tests has one more field, so no pattern can name them all.
    let fields = format!("{options:?}").replace(", bug: None", "");
    assert_eq!(fields, "Options { io_timeout_ms: None, admin_timeout_ms: 10000, on_no_space: Fail }");
    let (OnNoSpace::Fail | OnNoSpace::Wait) = options.on_no_space;

    let hosting = Hosting { movable: false, spin: Duration::ZERO, transport: TransportChoice::Tcp, arena_bytes: 8 << 20 };
    let mut client = Client::hosted(addresses, options, hosting).unwrap();
    let image = open(&mut client, "i", OpenMode::Exclusive).unwrap();
    let ImageInfo { id, pool, size_bytes, disk_bytes, removed } = client.info(image).unwrap();
    assert_eq!((size_bytes, disk_bytes, removed), (8 << 20, 8 << 20, false));
    let tenure: Option<Tenure> = client.tenure_of(image);
    assert_eq!(tenure, serde_json::from_value(serde_json::to_value(tenure).unwrap()).unwrap());
    let kept: Tenure = serde_json::from_str(r#"{"image":1,"first":1}"#).unwrap();

    perform(&mut client, image, Op::Write { offset: 4096, buf: IoBuf::copy_of(&[7; 4096]).unwrap() });
    let read = perform(&mut client, image, Op::Read { offset: 4096, buf: IoBuf::heap(4096).unwrap() });
    assert_eq!(read.unwrap().as_slice(), [7; 4096]);
    let written = perform(&mut client, image, Op::Written { offset: 0, buf: IoBuf::heap(3).unwrap() });
    assert_eq!(written.unwrap().as_slice(), [0, 1, 0]);
    let (refusal, _) = client.submit(image, Op::Discard { offset: 1, len: 512 }, 0).unwrap_err();
    assert_eq!(of_submit_error(refusal), "unaligned");

    let snapshot = open(&mut client, "i@empty", OpenMode::ReadWrite.for_name("i@empty")).unwrap();
    let since: Layer = client.snapshot_of(snapshot).unwrap();
    let changed = perform(&mut client, image, Op::Changed { offset: 0, buf: IoBuf::heap(3).unwrap(), since });
    assert_eq!(changed.unwrap().as_slice(), [0, 1, 0]);
    assert_eq!(open(&mut client, "none", OpenMode::ReadOnly).map_err(of_admin_error), Err("not found"));

    let question = Question::Space;
    let (Question::Space | Question::Blocks { snapshot: _, since: _ }) = question;
    client.survey(image, Survey { pool, image: id, question }, 0).unwrap();
    let done = next_io(&mut client);
    let findings: Findings = client.findings(&done).unwrap();
    let Space { head_bytes, snapshot_bytes, shared_bytes, garbage_bytes } = findings.space();
    assert_eq!((head_bytes, findings.space().used_bytes()), (4096, 4096));
    let _: Vec<(u64, u32, u32)> = findings.blocks().collect();

    let Counters { sent, retried, corrupt, disconnects, copied } = client.counters();
    let ImageUsage { id, name, handles, usage, under_way, oldest_ns, at_ns } = client.usages().remove(0);
    let Usage { reads, writes, zeroes } = usage;
    let Work { operations, failed, bytes, total_ns, classes } = writes;
    assert_eq!((name.as_str(), operations, bytes, classes.len()), ("i", 1, 4096, 20));

    let cluster = blocking::Cluster::connect(addresses, options).unwrap();
    let mut block = [0; 4096];
    cluster.open("i", OpenMode::ReadOnly).unwrap().read_at(4096, &mut block).unwrap();
    assert_eq!(block, [7; 4096]);
    let put = Write::Put { key: "/notes/a".into(), value: "1".into(), lease: None };
    let reply = cluster.meta(of_request(MetaRequest::Txn { compares: Vec::new(), writes: vec![put] }));
    assert_eq!(of_reply(reply.unwrap()), "applied");
    let (_, mut changes) = cluster.watch(&["/notes/"]).unwrap().recv().unwrap();
    match changes.remove(0) {
        Change::Put(KeyValue { key, value, mod_revision, lease }) => assert_eq!(value, "1"),
        Change::Delete { key } => panic!("{key} was deleted"),
    }
    assert_eq!(of_reply(cluster.meta(MetaRequest::Voters).unwrap()), "voters");
}

fn open(client: &mut Client, name: &str, mode: OpenMode) -> Result<ImageHandle, AdminError> {
    let AdminTicket(number) = client.open(name, mode);
    loop {
        match client.next_admin() {
            Some(AdminDone::Opened { ticket, result }) => return result,
            Some(AdminDone::Meta { ticket, result: _ } | AdminDone::Watch { ticket, revision: _, changes: _ }) => {}
            None => drop(client.poll(TURN).unwrap()),
        }
    }
}

fn next_io(client: &mut Client) -> IoDone {
    while !client.has_io() {
        client.poll(TURN).unwrap();
    }
    client.next_io().unwrap()
}

fn perform(client: &mut Client, image: ImageHandle, op: Op) -> Option<IoBuf> {
    match &op {
        Op::Read { offset, buf } | Op::Write { offset, buf } | Op::Written { offset, buf } => {}
        Op::Discard { offset, len } | Op::WriteZeroes { offset, len } => {}
        Op::Changed { offset, buf, since } => {}
        Op::Flatten { first, count } | Op::DeleteObjects { first, count } => {}
        Op::Flush => {}
    }
    let Ticket(number) = client.submit(image, op, 9).unwrap();
    let IoDone { ticket, user, result, buf } = next_io(client);
    assert_eq!((ticket, user, result.map_err(of_io_error)), (Ticket(number), 9, Ok(())));
    buf
}

fn of_mode(mode: OpenMode) {
    use OpenMode::*;
    let (ReadWrite | ReadOnly | Exclusive | TakeOver | Successor | Removal | Import | Maintenance) = mode;
}

fn of_choice(choice: Result<TransportChoice, TransportChoiceError>) {
    let (Ok(TransportChoice::Auto | TransportChoice::Rdma | TransportChoice::Tcp) | Err(_)) = choice;
}

fn of_submit_error(error: SubmitError) -> &'static str {
    use SubmitError::*;
    match error {
        Unaligned => "unaligned",
        Busy | Empty | TooLong | OutOfRange { size_bytes: _ } | BufferShared | NotOpen | ImageRemoved | NotAllowed => "other",
    }
}

fn of_io_error(error: IoError) -> &'static str {
    use IoError::*;
    match error {
        IoError::FENCED | IoError::TOO_MANY_FINDINGS => "special",
        TimedOut | NoSpace | Device | Corrupt | Invalid | NotFound | ImageRemoved => "failed",
        Refused(status) => of_status(status),
    }
}

fn of_status(status: Status) -> &'static str {
    use Status::*;
    match status {
        Ok => "ok",
        StaleEpoch | NotPrimary | NotActive | Busy | NoSpace | Io | Corrupt | Invalid | NotFound | WrongCluster | WrongVersion
        | Unknown | Exists | ShuttingDown | OutOfSync | ChangeUnderWay | VoterCount | QuorumAtRisk | OtherGroup | NoMetadata
        | Fenced | Inherited => "refused",
    }
}

fn of_admin_error(error: AdminError) -> &'static str {
    use AdminError::*;
    use CloseReason::{Broken, Local, Peer, Protocol, TimedOut};
    match error {
        NotFound => "not found",
        Unreachable { tried, last: None | Some(Local | Peer | Broken(_) | CloseReason::Refused | TimedOut | Protocol(_)) } => "away",
        NoAnswer { last: status } | Refused { at: _, status } => of_status(status),
        TwoClusters { one: _, other: _ } | OtherVersion { at: _, theirs: _ } | Malformed { key: _ } => "strange",
        Held { host, pid, program, since_ms } => "held",
        ReadOnly | Removing | Importing | Fenced | CannotHold | TooLarge | OutcomeUnknown | TooManyImages => "other",
    }
}

fn of_blocking_error(error: blocking::Error) {
    use CoreError::*;
    use blocking::Error;
    match error {
        Error::Submit(_) | Error::Io(_) | Error::Admin(_) | Error::Thread(_) | Error::Ended => {}
        Error::Core(RingSetup(_) | RingEnter(_) | Waker(_) | Arena(_) | Transport(_) | Seed(_)) => {}
    }
}

fn of_request(request: MetaRequest) -> MetaRequest {
    match &request {
        MetaRequest::Txn { compares, writes } => {
            for compare in compares {
                let (Compare::ModRevision { key, revision: _ } | Compare::Exists { key } | Compare::Bound { key, lease: _ }) = compare;
            }
            for write in writes {
                let (Write::Put { key, value: _, lease: _ } | Write::Delete { key } | Write::DeletePrefix { prefix: key }) = write;
            }
        }
        MetaRequest::Range { prefix, limit } => {}
        MetaRequest::LeaseKeep { lease, ttl_ms: _ } | MetaRequest::LeaseRevoke { lease } => {}
        MetaRequest::ChangeVoters { add, remove } => for VoterAddress { node, address } in add {},
        MetaRequest::CancelVoters | MetaRequest::Voters => {}
    }
    request
}

fn of_reply(reply: MetaReply) -> &'static str {
    match reply {
        MetaReply::Applied { revision } => "applied",
        MetaReply::Voters { members, target, settled } => {
            for VoterInfo { node, role, address, behind, heard } in members {
                let (VoterRole::Leader | VoterRole::Voter | VoterRole::Learner | VoterRole::Leaving) = role;
            }
            "voters"
        }
        MetaReply::Range { revision: _, items: _, more: _ } | MetaReply::CompareFailed { index: _ } => "other",
        MetaReply::Lease { ttl_ms: _ } | MetaReply::Failed { status: _ } => "other",
    }
}

/// What `main` does not call.
fn signatures(client: &mut Client) {
    use blocking::{Cluster, Error, Image};
    let _: fn(&[SocketAddr], Options) -> Result<Client, CoreError> = Client::new;
    let _: fn(Hosting) -> Hosting = Hosting::for_event_fd;
    let _: [fn(&Client) -> bool; 3] = [Client::admits_caller, Client::gives_back, Client::is_busy];
    let _: fn(&mut Client) -> Mono = Client::now;
    let _: fn(&mut Client) -> std::io::Result<std::os::fd::BorrowedFd<'_>> = Client::event_fd;
    let _: fn(&mut Client) -> Option<Duration> = Client::next_due;
    let _: fn(&mut Client, &str, OpenMode, Option<Tenure>) -> AdminTicket = Client::reopen;
    let _: fn(&mut Client, ImageHandle) = Client::close;
    let _: fn(&mut Client, MetaRequest) -> AdminTicket = Client::meta;
    let _: fn(&mut Client, &[&str]) -> AdminTicket = Client::watch;
    let _: unsafe fn(&mut Client, NonNull<u8>, usize) -> std::io::Result<()> = Client::register;
    let _: fn(&mut Client, NonNull<u8>) = Client::unregister;
    let _: fn(&Client) -> u64 = Client::rdma_copies;
    client.set_former(|host: &str, pid: u32| false);
    let _ = client.poster().post(Box::new(()));

    let _: (fn(ImageHandle) -> u64, fn(u64) -> ImageHandle) = (ImageHandle::to_raw, ImageHandle::from_raw);
    let _: (fn(&mut Work, &Work), fn(Work, &Work) -> Work, fn(&Work, f64) -> Option<u64>) = (Work::add, Work::since, Work::within_ns);
    let _: fn(&mut Usage, &Usage) = Usage::add;
    let _: unsafe fn(NonNull<u8>, usize) -> IoBuf = IoBuf::foreign;
    let _: fn(&mut IoBuf) -> Option<&mut [u8]> = IoBuf::as_mut_slice;
    let _: (fn(&IoBuf, usize, usize) -> IoBuf, fn(&mut IoBuf, usize), fn(&IoBuf) -> usize) = (IoBuf::slice, IoBuf::truncate, IoBuf::len);

    let _: fn(&Cluster, &[&str]) -> Result<Receiver<News>, Error> = Cluster::watch;
    let _: fn(&Image) -> Result<ImageInfo, Error> = Image::info;
    let _: fn(&Image) -> Result<ImageId, Error> = Image::id;
    let _: fn(&Image, u64, &[u8]) -> Result<(), Error> = Image::write_at;
    let _: [fn(&Image, u64, u64) -> Result<(), Error>; 3] = [Image::discard, Image::write_zeroes, Image::delete_objects];
    let _: fn(&Image) -> Result<(), Error> = Image::flush;

    fn is_copied<T: Copy + Eq + Send + Sync + std::fmt::Debug>() {}
    fn is_shared<T: Send + Sync>() {}
    let _ = [is_copied::<Tenure>, is_copied::<Options>, is_copied::<ImageInfo>, is_copied::<IoError>, is_copied::<SubmitError>];
    let _ = [is_copied::<ImageHandle>, is_copied::<OpenMode>, is_copied::<Survey>, is_shared::<Cluster>, is_shared::<Image>];
}
