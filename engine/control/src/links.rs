//! Connections that this node opens: a voter to every other voter, for consensus; any other node to one
//! voter at a time, for everything (`uplink`).

use crate::config::{RECONNECT_MAX_MS, RECONNECT_MIN_MS, Voter};
use crate::frames::{self, Received};
use crate::server::Me;
use reactor::{CloseReason, ConnId, Env, Frame, Framing, Mono};
use std::net::SocketAddr;
use wire::control::{ControlMsg, Hello, Role};
use wire::{ClusterId, GroupId, NodeId, Status};

mod uplink;

pub use uplink::{Uplink, UplinkOut};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Down(Mono),
    Connecting(ConnId),
    Greeting(ConnId, Mono),
    Up(ConnId),
    /// Given up: what it still brings no longer counts, as something before it is missing.
    Closing(ConnId),
}

/// How long a voter may take to answer a hello, in milliseconds.
const GREETING_MS: u64 = 1_000;

/// Pause before somebody of another metadata group is asked again, in milliseconds: only a person can change that.
const STRANGER_PAUSE_MS: u64 = 5_000;

/// One outgoing connection with its backoff.
#[derive(Debug)]
pub struct Link {
    peer: NodeId,
    addr: SocketAddr,
    state: State,
    backoff_ms: u64,
    incarnation: u64,
    /// The metadata group that this node said it belongs to.
    greeted_as: Option<GroupId>,
}

/// What became of a link.
#[derive(Debug)]
pub enum Linked {
    /// Nothing to tell.
    Nothing,
    /// It can be used from now on.
    Up,
    /// It ended; the host says that nothing listens there, or that the process has gone.
    Gone,
    /// It ended.
    Down,
    /// A message.
    Message(ControlMsg),
    /// The peer refuses us.
    Refused(Status),
    /// The peer belongs to this other cluster.
    OtherCluster(ClusterId),
    /// The peer belongs to another metadata group of the same cluster identity, when it says which.
    OtherGroup(Option<GroupId>),
}

impl Link {
    /// Not connected.
    pub fn new(voter: Voter) -> Self {
        Self {
            peer: voter.node,
            addr: voter.addr,
            state: State::Down(Mono(0)),
            backoff_ms: RECONNECT_MIN_MS,
            incarnation: 0,
            greeted_as: None,
        }
    }

    /// This node has learned its metadata group: who was greeted without it is greeted again, or could be a stranger.
    pub fn greet_as(&mut self, env: &mut dyn Env, group: GroupId) {
        if self.greeted_as != Some(group) {
            self.drop_connection(env);
        }
    }

    /// The voter.
    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// The voter and where it is.
    pub fn voter(&self) -> Voter {
        Voter { node: self.peer, addr: self.addr }
    }

    fn conn(&self) -> Option<ConnId> {
        match self.state {
            State::Down(_) => None,
            State::Connecting(conn) | State::Greeting(conn, _) | State::Up(conn) | State::Closing(conn) => {
                Some(conn)
            }
        }
    }

    /// Whether this connection is the link's.
    pub fn owns(&self, conn: ConnId) -> bool {
        self.conn() == Some(conn)
    }

    /// Whether messages can be sent.
    pub fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_))
    }

    /// Connects when it is time, and gives up on a peer that does not greet.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        match self.state {
            State::Down(until) if env.now() >= until => {
                let conn = env.connect(self.addr, Framing::Frames);
                self.state = State::Connecting(conn);
            }
            State::Greeting(_, until) if env.now() > until => self.drop_connection(env),
            _ => {}
        }
    }

    /// The connection is established.
    pub fn connected(&mut self, env: &mut dyn Env, me: &Me) {
        let State::Connecting(conn) = self.state else { return };
        self.incarnation += 1;
        let hello = Hello {
            cluster: Some(me.cluster),
            role: Role::Node(me.node),
            session: me.session,
            incarnation: self.incarnation,
            refused: 0,
        };
        self.state = State::Greeting(conn, env.now().plus_ms(GREETING_MS));
        self.greeted_as = me.belongs;
        if frames::hello(&hello, me.belongs).is_none_or(|frame| env.send(conn, frame).is_err()) {
            self.drop_connection(env);
        }
    }

    /// The connection has ended.
    pub fn closed(&mut self, env: &mut dyn Env, reason: CloseReason) -> Linked {
        // While the pause still grows: once it has not helped a few times, saying it again will not either.
        if let CloseReason::Protocol(error) = reason
            && self.backoff_ms < RECONNECT_MAX_MS
        {
            tracing::error!(voter = %self.peer, addr = %self.addr, %error, "a voter does not speak our protocol");
        }
        // Each in its own time: all voters lose another in the same moment.
        let pause_ns = env.shortened_ns(self.backoff_ms);
        self.state = State::Down(env.now().plus_ns(pause_ns));
        self.backoff_ms = (self.backoff_ms * 2).min(RECONNECT_MAX_MS);
        match reason {
            CloseReason::Refused | CloseReason::Peer | CloseReason::Broken(_) => Linked::Gone,
            _ => Linked::Down,
        }
    }

    /// A frame arrived.
    pub fn frame(&mut self, env: &mut dyn Env, me: &Me, frame: &Frame) -> Linked {
        let Some(conn) = self.conn() else { return Linked::Nothing };
        match (self.state, frames::decode(frame)) {
            (State::Greeting(..), Ok(Received::Hello(hello, group))) => {
                let refused = Status::from_u8(hello.refused);
                if refused == Status::OtherGroup || hello.refused == 0 && me.is_stranger(group) {
                    self.drop_connection(env);
                    self.backoff_ms = STRANGER_PAUSE_MS;
                    return Linked::OtherGroup(group);
                }
                if hello.refused != 0 || hello.cluster != Some(me.cluster) {
                    self.drop_connection(env);
                    return match hello.cluster {
                        Some(theirs) if theirs != me.cluster => Linked::OtherCluster(theirs),
                        Some(_) => Linked::Refused(refused),
                        None => Linked::Refused(Status::WrongCluster),
                    };
                }
                if me.is_too_old(frame) {
                    tracing::error!(voter = %self.peer, "this voter's version knows no snapshots or no erasure-coded pools: it stays out until it is upgraded");
                    self.drop_connection(env);
                    self.backoff_ms = STRANGER_PAUSE_MS;
                    return Linked::Nothing;
                }
                if hello.role != Role::Node(self.peer) {
                    tracing::error!(addr = %self.addr, expected = %self.peer, found = ?hello.role,
                        "another node answers at a voter's address");
                    self.drop_connection(env);
                    return Linked::Nothing;
                }
                self.state = State::Up(conn);
                self.backoff_ms = RECONNECT_MIN_MS;
                Linked::Up
            }
            (State::Up(_), Ok(Received::Control(msg))) => Linked::Message(msg),
            (State::Up(_), Ok(Received::Pong)) => Linked::Nothing,
            (State::Up(_), Ok(Received::Ping(header))) => {
                let _ = env.send(conn, frames::pong(&header));
                Linked::Nothing
            }
            (State::Closing(_), _) => Linked::Nothing,
            _ => {
                self.drop_connection(env);
                Linked::Nothing
            }
        }
    }

    /// Sends, if that is possible now.
    pub fn send(&self, env: &mut dyn Env, msg: &ControlMsg) -> bool {
        let State::Up(conn) = self.state else { return false };
        frames::control(msg).is_some_and(|frame| env.send(conn, frame).is_ok())
    }

    /// Ends the connection; it will be made anew.
    pub fn drop_connection(&mut self, env: &mut dyn Env) {
        if let Some(conn) = self.conn().filter(|conn| self.state != State::Closing(*conn)) {
            env.close(conn, false);
            self.state = State::Closing(conn);
        }
    }
}
