//! Peers with a real queue pair that break the rules, while a verified load runs beside them.

use super::fabric::{BREAKS, Fabric};
use super::hostile_peer::{Happened, HostilePeer};
use super::keys::{self, Primary};
use super::load::Load;
use super::offers::{self, UnknownPeer, encoded, hello};
use super::rdma::{self, Held};
use super::system::{LIMIT, wait_until};
use super::{Context, say};
use crate::error::{GuestError, demand};
use net_rdma::Offer;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use wire::frame::{LINK_ABANDON, LINK_OFFER, LINK_SWITCH};
use wire::{FrameKind, Header, SessionId, Status};

/// Kinds of messages (`net-rdma`, `link/message.rs`).
pub const FRAME: u8 = 1;
pub const LARGE: u8 = 2;
pub const DONE: u8 = 4;
const CREDITS: u8 = 5;
const PROBE: u8 = 6;
const PROBE_REPLY: u8 = 7;
/// Bytes of a message's head when a payload is behind it.
const HEAD_BYTES: usize = 256;
/// Messages that a node takes at first, and receives that a peer has for its own.
const RECEIVES: u16 = 64;
/// Packets of 256 and of 4096 bytes, as offers number them.
const SMALL_PACKETS: u8 = 1;
const LARGE_PACKETS: u8 = 5;
/// For how long a peer that owes credits continues talking, in seconds: several times what it is given.
const TALK_S: u32 = 20;
/// Of these messages it keeps this many for that.
const KEPT: u16 = TALK_S as u16;
/// Looks at what a process has of the device, one after the other, that have to agree before it counts as settled.
const SAME_LOOKS: u32 = 10;
/// More offers than one address may have open.
const OFFERS: usize = 12;

/// A queue pair and the connection that it was negotiated on.
pub struct Attack {
    pub peer: HostilePeer,
    tcp: UnknownPeer,
}

pub fn rdma_error(error: net_rdma::RdmaError) -> GuestError {
    GuestError::Demand(format!("the hostile peer: {error}"))
}

impl Attack {
    /// With a queue pair that is connected and takes packets of this size.
    fn begin(core: SocketAddr, packets: u8) -> Result<Self, GuestError> {
        Self::begin_with(core, packets, RECEIVES)
    }

    /// The same with this many receives, whatever it has promised.
    fn begin_with(core: SocketAddr, packets: u8, receives: u16) -> Result<Self, GuestError> {
        let mut peer = HostilePeer::new(receives).map_err(rdma_error)?;
        let mut tcp = UnknownPeer::connect(core)?;
        tcp.link(LINK_OFFER, &peer.offer().encode())?;
        let answer = tcp.next()?.filter(|answer| answer.header.status == Status::Ok);
        let answer = answer.ok_or_else(|| GuestError::Demand("a good offer was declined".into()))?;
        let offer = Offer::decode(&answer.payload, &answer.crcs)
            .map_err(|error| GuestError::Malformed { what: "an offer".into(), why: error.to_string() })?;
        peer.connect(&Offer { mtu: packets, ..offer }).map_err(rdma_error)?;
        Ok(Self { peer, tcp })
    }

    pub fn say(&mut self, kind: u8, value: u16, bytes: &[u8]) -> Result<(), GuestError> {
        self.peer.say(kind, 0, value, bytes).map_err(rdma_error)
    }

    /// Waits for a message of this kind; others are forgotten.
    pub fn wait_for(&mut self, kind: u8, what: &str) -> Result<(), GuestError> {
        wait_until(what, || Ok(self.peer.news().iter().any(|news| is_message(news, kind))))
    }

    fn probe(&mut self) -> Result<(), GuestError> {
        self.say(PROBE, 0, &[])?;
        self.wait_for(PROBE_REPLY, "the probe's answer")
    }

    /// Both sides send over RDMA.
    pub fn switched(core: SocketAddr) -> Result<Self, GuestError> {
        Self::begin(core, LARGE_PACKETS)?.switch()
    }

    fn switch(mut self) -> Result<Self, GuestError> {
        let attack = &mut self;
        attack.probe()?;
        attack.tcp.link(LINK_SWITCH, &[])?;
        let answer = attack.tcp.next()?;
        let switched = answer.is_some_and(|answer| answer.header.blocks == LINK_SWITCH);
        demand(switched, || "the node does not switch".into())?;
        Ok(self)
    }

    /// What a client says first, over RDMA.
    fn say_hello(&mut self, session: SessionId) -> Result<(), GuestError> {
        let hello = hello(session);
        let (mut message, _) = encoded(Header::hello(1), &hello);
        message.resize(HEAD_BYTES, 0);
        message.extend_from_slice(&hello);
        self.say(FRAME, 0, &message)
    }

    /// The same, with its answer.
    pub fn greet(&mut self, session: SessionId) -> Result<(), GuestError> {
        self.say_hello(session)?;
        self.wait_for(FRAME, "an answer to hello")
    }

    pub fn must_end(&mut self, what: &str) -> Result<(), GuestError> {
        let ended = self.tcp.ends_within(LIMIT)?;
        demand(ended, || format!("the connection continues after {what}"))
    }
}

fn is_message(news: &Happened, kind: u8) -> bool {
    matches!(news, Happened::Message(imm) if imm >> 28 == u32::from(kind))
}

fn garbage(core: SocketAddr) -> Result<(), GuestError> {
    let noise: Vec<u8> =
        (0..HEAD_BYTES as u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let (mut lying, _) = encoded(Header::new(FrameKind::Write, 1), &[1; 4096]);
    lying.resize(HEAD_BYTES, 0xff);
    for (what, kind, value, bytes) in [
        ("an unknown kind", 0, 0, &noise),
        ("noise as a frame", FRAME, 0, &noise),
        ("a frame without the payload that it announces", FRAME, 0, &lying),
        ("a small frame that is to be fetched", LARGE, 0, &lying),
        ("a window that is not open", DONE, 7, &noise),
    ] {
        let mut attack = Attack::switched(core)?;
        attack.say(kind, value, bytes)?;
        attack.must_end(what)?;
    }
    Ok(())
}

/// A client that asks and asks, and gives no credits for the answers, but says something every second.
fn withheld_credits(core: SocketAddr) -> Result<(), GuestError> {
    let mut attack = Attack::switched(core)?;
    attack.greet(SessionId(0x0bad_0001))?;
    // Probe and hello have used two receives of each side. Of ours the node keeps one for what is not an answer. How many answers
    // a message has is its own affair: it owes some when it may send no more and has been asked with what it granted last.
    let (mut granted, mut came) = (RECEIVES - 2, 2);
    let (request, _) = encoded(Header { blocks: 1, ..Header::new(FrameKind::Read, 2) }, &[]);
    wait_until("a node to owe more answers than it may send", || {
        for news in attack.peer.news() {
            let Happened::Message(imm) = news else { continue };
            granted += (imm >> 16) as u16 & 0x0fff;
            came += 1;
        }
        while granted > KEPT {
            attack.say(FRAME, 0, &request)?;
            granted -= 1;
        }
        Ok(came >= RECEIVES - 1)
    })?;
    for _ in 0..TALK_S {
        if attack.tcp.ends_within(Duration::from_secs(1))? {
            return Ok(());
        }
        attack.say(CREDITS, 0, &[])?;
    }
    Err(GuestError::Demand("a peer that returns no credits may stay".into()))
}

/// A path that carries small packets and loses large ones: the node finds out before it relies on it, and continues over TCP.
fn small_packets_only(core: SocketAddr) -> Result<(), GuestError> {
    let mut attack = Attack::begin(core, SMALL_PACKETS)?;
    attack.say(PROBE, 0, &[])?;
    let answer = attack.tcp.next()?;
    let abandoned = answer.is_some_and(|answer| answer.header.blocks == LINK_ABANDON);
    demand(abandoned, || "a node relies on a path that loses large packets".into())?;
    demand(!attack.peer.news().iter().any(|news| is_message(news, PROBE_REPLY)), || {
        "a small answer came".into()
    })?;
    attack.tcp.send(Header::hello(1), &hello(SessionId(0x0bad_0002)))?;
    let answer = attack.tcp.next()?.is_some_and(|answer| answer.header.kind == FrameKind::Hello);
    demand(answer, || "the connection does not continue over TCP".into())
}

/// Goes away at each step of the negotiation.
fn closing_amid_the_handshake(core: SocketAddr) -> Result<(), GuestError> {
    let peer = HostilePeer::new(RECEIVES).map_err(rdma_error)?;
    UnknownPeer::connect(core)?.link(LINK_OFFER, &peer.offer().encode())?;
    drop(peer);
    drop(Attack::begin(core, LARGE_PACKETS)?);
    let mut probing = Attack::begin(core, LARGE_PACKETS)?;
    probing.say(PROBE, 0, &[])?;
    drop(probing);
    // The queue pair first, then the connection.
    let Attack { peer, tcp } = Attack::switched(core)?;
    drop(peer);
    drop(tcp);
    Attack::begin(core, LARGE_PACKETS)?.probe()
}

/// A client that promises receives and has one, which the probe's answer uses.
fn missing_receives(core: SocketAddr) -> Result<(), GuestError> {
    let mut attack = Attack::begin_with(core, LARGE_PACKETS, 1)?.switch()?;
    attack.say_hello(SessionId(0x0bad_0005))?;
    attack.must_end("an answer that finds no receive")
}

fn all(core: SocketAddr, read: &Header) -> Result<(), GuestError> {
    small_packets_only(core)?;
    keys::borrowed_keys(core, read)?;
    garbage(core)?;
    closing_amid_the_handshake(core)?;
    withheld_credits(core)
}

/// What a node's process has of the device beside the attacks: one region of memory for each data core, and a queue pair for each
/// connection from the client, from other nodes, and to them, when all of these are there.
fn settled(process: u32, cores: usize) -> Result<Held, GuestError> {
    let (mut held, mut looks) = (Held::by(process)?, 0);
    wait_until("a node's connections to settle", || {
        let now = Held::by(process)?;
        looks = if now == held { looks + 1 } else { 0 };
        held = now;
        Ok(looks == SAME_LOOKS)
    })?;
    demand(held.pairs > 0 && held.regions == cores, || {
        format!("a node with {cores} data cores has {held:?}")
    })?;
    Ok(held)
}

/// Everything that a peer with a queue pair can do wrong, while others write and read; and what it took is given back.
pub fn hostile_peers_harm_nobody(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    // The peers know one primary and one epoch, which a lapsed lease would change.
    let fabric =
        Fabric::start_with_long_leases(context, 3, &["--transport", "rdma"], &[Ipv4Addr::LOCALHOST])?;
    let (fabric, mut load) = fabric.loaded()?;
    let (Primary { index: victim, core, cores }, read) = keys::whole_object(&fabric.nodes)?;
    let process = fabric.nodes.pid(victim)?;
    let own = settled(process, cores)?;
    load.through(|| all(core, &read))?;
    wait_until(&format!("a node to have {own:?} again"), || Ok(Held::by(process)? == own))?;
    device.was_always_ready()?;
    load.through(|| missing_receives(core))?;
    // Else the count says nothing anywhere.
    demand(device.not_ready()? > 0, || "the device does not count receivers that are not ready".into())?;
    let ends = keys::windows_have_ends(core, &read)?;
    say(&context.share, &format!("figure this device keeps reads within a window's bytes: {ends}"))?;
    let others = (0..3).filter(|index| *index != victim);
    let broken = others.map(|index| fabric.nodes.counter(index, BREAKS)).sum::<Result<f64, _>>()?;
    demand(broken == 0.0, || format!("{broken} connections of others have broken"))?;
    load.verify()?;
    fabric.nodes.end(&[])
}

/// One host makes offers and leaves them open: it gets few places, is told to ask later, and others use RDMA.
pub fn open_offers(core: SocketAddr, load: &mut Load) -> Result<(), GuestError> {
    const UNKNOWN_PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 9));
    let peer = HostilePeer::new(RECEIVES).map_err(rdma_error)?;
    let (mut open, mut answers) = (Vec::new(), Vec::new());
    for _ in 0..OFFERS {
        let mut unknown_peer = UnknownPeer::connect_from(UNKNOWN_PEER, core)?;
        unknown_peer.link(LINK_OFFER, &peer.offer().encode())?;
        answers.push(unknown_peer.next()?.map(|answer| answer.header.status));
        open.push(unknown_peer);
    }
    let count = |status| answers.iter().filter(|answer| **answer == Some(status)).count();
    let fine =
        count(Status::Ok) > 0 && count(Status::Busy) > 0 && count(Status::Ok) + count(Status::Busy) == OFFERS;
    demand(fine, || format!("open offers are answered {answers:?}"))?;
    let offered = offers::answer_to(core, &peer.offer().encode())?;
    demand(offered == Some(Status::Ok), || format!("another host's offer is answered {offered:?}"))?;
    load.more()
}
