//! What an exchange of messages as large as ours costs with nothing above the verbs, and with nothing above a socket:
//! the floors that both transports stand on. Two threads, one on each processor, asleep until something comes.

use super::compare::{Cost, Row};
use super::plain_peer::{PlainPeer, Size};
use super::{Context, say};
use crate::error::GuestError;
use net_rdma::{Offer, RdmaError};
use rustix::thread::{CpuSet, sched_setaffinity};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use support_os::procfs;

/// Receives of each end: more than the largest depth.
const RECEIVES: u16 = 64;
/// Exchanges at depth 1, and at any other.
const EXCHANGES: [usize; 2] = [3_000, 20_000];
/// Exchanges before those that are measured.
const WARM: usize = 200;
/// The largest depth.
const DEPTH_MAX: usize = 32;

/// One end of an exchange.
trait End {
    /// Sends this many messages.
    fn send(&mut self, count: usize, size: Size) -> Result<(), GuestError>;
    /// Waits for messages of this size, and returns how many have come.
    fn wait(&mut self, size: Size) -> Result<usize, GuestError>;
}

fn plain(error: RdmaError) -> GuestError {
    GuestError::Demand(format!("plain verbs: {error}"))
}

impl End for PlainPeer {
    fn send(&mut self, count: usize, size: Size) -> Result<(), GuestError> {
        Self::send(self, count, size).map_err(plain)
    }

    fn wait(&mut self, _: Size) -> Result<usize, GuestError> {
        Self::wait(self).map_err(plain)
    }
}

/// A socket, and what came of a message whose rest has not.
struct Socket {
    stream: TcpStream,
    bytes: Vec<u8>,
    rest: usize,
}

impl Socket {
    fn new(stream: TcpStream) -> Result<Self, GuestError> {
        stream.set_nodelay(true).map_err(GuestError::io("set a socket's option"))?;
        Ok(Self { stream, bytes: vec![0; DEPTH_MAX * Size::Block.bytes()], rest: 0 })
    }
}

impl End for Socket {
    fn send(&mut self, count: usize, size: Size) -> Result<(), GuestError> {
        let bytes = self.bytes.get(..count * size.bytes()).unwrap_or(&[]);
        self.stream.write_all(bytes).map_err(GuestError::io("send"))
    }

    fn wait(&mut self, size: Size) -> Result<usize, GuestError> {
        loop {
            let read = self.stream.read(&mut self.bytes).map_err(GuestError::io("receive"))?;
            if read == 0 {
                return Err(GuestError::Missing("the other end".into()));
            }
            let all = self.rest + read;
            self.rest = all % size.bytes();
            if all >= size.bytes() {
                return Ok(all / size.bytes());
            }
        }
    }
}

/// The other end of a connection.
type Serve = Box<dyn FnOnce() -> Result<Box<dyn End>, GuestError> + Send>;

fn pin(processor: usize) -> Result<(), GuestError> {
    let processors = std::thread::available_parallelism().map_err(GuestError::io("count processors"))?;
    let mut set = CpuSet::new();
    set.set(processor % processors);
    sched_setaffinity(None, &set).map_err(|error| GuestError::io("choose a processor")(error.into()))
}

fn peer(
    tell: &Sender<[u8; net_rdma::OFFER_BYTES]>,
    told: &Receiver<[u8; net_rdma::OFFER_BYTES]>,
) -> Result<Box<dyn End>, GuestError> {
    let gone = || GuestError::Missing("the other end".into());
    let mut peer = PlainPeer::new(RECEIVES).map_err(plain)?;
    tell.send(peer.offer().encode()).map_err(|_| gone())?;
    let bytes = told.recv().map_err(|_| gone())?;
    let mut crcs = wire::BlockCrcs::default();
    crcs.push(wire::block_crc(&bytes));
    let offer = Offer::decode(&bytes, &crcs)
        .map_err(|error| GuestError::Malformed { what: "an offer".into(), why: error.to_string() })?;
    peer.connect(&offer).map_err(plain)?;
    // Neither may send before both are connected.
    tell.send(bytes).map_err(|_| gone())?;
    told.recv().map_err(|_| gone())?;
    Ok(Box::new(peer))
}

/// Both ends of a connection, each to be made on its thread.
#[allow(clippy::disallowed_methods, reason = "plain sockets are what is measured")]
fn ends(transport: &str) -> Result<(Serve, Serve), GuestError> {
    if transport == "rdma" {
        let ((to_server, at_server), (to_client, at_client)) = (channel(), channel());
        let client: Serve = Box::new(move || peer(&to_server, &at_client));
        return Ok((client, Box::new(move || peer(&to_client, &at_server))));
    }
    let failed = |what: &'static str| GuestError::io(what);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(failed("listen"))?;
    let at = listener.local_addr().map_err(failed("listen"))?;
    let client = TcpStream::connect(at).map_err(failed("connect"))?;
    let server = listener.accept().map_err(failed("accept"))?.0;
    let boxed = |stream| -> Serve { Box::new(|| Ok(Box::new(Socket::new(stream)?) as Box<dyn End>)) };
    Ok((boxed(client), boxed(server)))
}

/// Sends back an answer for each request, and stays until the client is done.
fn serve(make: Serve, sizes: [Size; 2], until: &Receiver<()>, all: usize) -> Result<(), GuestError> {
    pin(1)?;
    let (mut end, [asked, answer], mut served) = (make()?, sizes, 0);
    while served < all {
        let count = end.wait(asked)?;
        end.send(count, answer)?;
        served += count;
    }
    // An error is the end that it waits for.
    let _ = until.recv();
    Ok(())
}

/// This many exchanges, `depth` at once.
fn exchange(end: &mut dyn End, sizes: [Size; 2], depth: usize, all: usize) -> Result<(), GuestError> {
    let [request, answer] = sizes;
    let (mut sent, mut answered) = (depth.min(all), 0);
    end.send(sent, request)?;
    while answered < all {
        let count = end.wait(answer)?;
        answered += count;
        let more = count.min(all - sent);
        if more > 0 {
            end.send(more, request)?;
            sent += more;
        }
    }
    Ok(())
}

/// The client's part, with what the exchanges have cost by themselves.
fn ask(make: Serve, sizes: [Size; 2], depth: usize, all: usize) -> Result<Cost, GuestError> {
    pin(0)?;
    let mut end = make()?;
    exchange(end.as_mut(), sizes, depth, WARM)?;
    let times = || -> Result<[Duration; 2], GuestError> {
        let own = procfs::cpu_time(std::process::id()).map(|time| time.own);
        let all = [own, procfs::busy_time()];
        let [own, busy] = all.map(|time| time.map_err(GuestError::io("read CPU times")));
        Ok([own?, busy?])
    };
    let [own, busy] = times()?;
    exchange(end.as_mut(), sizes, depth, all)?;
    let [own_after, busy_after] = times()?;
    let each = |time: Duration| time.as_secs_f64() * 1e6 / all as f64;
    Ok(Cost { own_us: each(own_after - own), machine_us: each(busy_after - busy) })
}

/// What exchanges like those of an operation cost over a transport.
fn floor(transport: &str, rw: &str, depth: u32) -> Result<Cost, GuestError> {
    let sizes = if rw == "randwrite" { [Size::Block, Size::Header] } else { [Size::Header, Size::Block] };
    let all = if depth == 1 { EXCHANGES[0] } else { EXCHANGES[1] };
    let (client, server) = ends(transport)?;
    let (over, until) = channel();
    let start = |name: &str| std::thread::Builder::new().name(name.to_owned());
    let failed = |error| GuestError::io("start a thread")(error);
    let serving = start("server").spawn(move || serve(server, sizes, &until, WARM + all)).map_err(failed)?;
    let asking = start("client").spawn(move || {
        let _over = over;
        ask(client, sizes, depth as usize, all)
    });
    let panicked = |_| GuestError::Demand("an exchange has panicked".into());
    let cost = asking.map_err(failed)?.join().map_err(panicked)??;
    serving.join().map_err(panicked)??;
    Ok(cost)
}

/// Prints the floors of an operation that was measured over both transports, and how far above them we are: an operation
/// takes an exchange with each node that it is sent to. Returns the latter over RDMA by that over TCP, for the whole machine.
pub fn above(context: &Context, rdma: &Row, tcp: &Row) -> Result<f64, GuestError> {
    let (rw, depth) = (rdma.rw, rdma.depth);
    let measured = |transport: &str, row: &Row| -> Result<(Cost, Cost), GuestError> {
        let floor = floor(transport, rw, depth)?;
        let ours = row.run.cost.with(floor, |ours, floor| ours / row.sent_to - floor);
        let line = format!(
            "figure plain {rw} depth {depth} {transport}: CPU {:.0} us per exchange, of the whole machine {:.0} us; ours \
             costs {:.0} us and {:.0} us more",
            floor.own_us, floor.machine_us, ours.own_us, ours.machine_us
        );
        say(&context.share, &line).map(|()| (floor, ours))
    };
    let (rdma, tcp) = (measured("rdma", rdma)?, measured("tcp", tcp)?);
    let by = |rdma: Cost, tcp: Cost| rdma.with(tcp, |rdma, tcp| rdma / tcp);
    let (floors, ours) = (by(rdma.0, tcp.0), by(rdma.1, tcp.1));
    let line = format!(
        "figure {rw} depth {depth}, RDMA by TCP: plain exchanges {:.2}, of the whole machine {:.2}; what ours cost more \
         than those {:.2} and {:.2}",
        floors.own_us, floors.machine_us, ours.own_us, ours.machine_us
    );
    say(&context.share, &line)?;
    Ok(ours.machine_us)
}
