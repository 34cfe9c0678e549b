//! Connections that this node opens: a voter to every other voter, for consensus; any other node to one
//! voter at a time, for everything (`uplink`).

use crate::config::Voter;
use crate::frames::{self, ControlFrame};
use crate::identity::NodeIdentity;
use crate::periods::{HELLO_TIMEOUT_MS, MISMATCH_PAUSE_MS, RECONNECT};
use reactor::session::{self, LinkStage, Refusal};
use reactor::{CloseReason, ConnId, Env, Frame, Mono};
use wire::access::Key;
use wire::control::ControlMsg;
use wire::release::NODE_UPGRADE_STEP;
use wire::{GroupId, NodeId, Release};

mod hedges;
mod loss;
mod uplink;

pub use loss::PortLoss;
pub use uplink::{Uplink, UplinkCandidates, UplinkEvent};

/// The connection to one voter.
#[derive(Debug)]
pub struct Link {
    voter: Voter,
    session: session::Link,
    /// The next pause is `MISMATCH_PAUSE_MS`.
    mismatch: bool,
    /// The last attempt to connect has found nothing that listens.
    is_refused: bool,
    incarnation: u64,
    /// The metadata group that this node said it belongs to.
    greeted_as: Option<GroupId>,
}

/// What a frame has brought.
#[derive(Debug)]
pub enum LinkEvent {
    /// The link has handled the frame itself.
    Nothing,
    /// The link can be used from now on.
    Up,
    /// A message.
    Message(ControlMsg),
    /// The hello has failed.
    Refused(Refusal),
}

impl Link {
    /// A link that connects at its first tick.
    pub fn new(voter: Voter) -> Self {
        Self {
            voter,
            session: session::Link::default(),
            mismatch: false,
            is_refused: false,
            incarnation: 0,
            greeted_as: None,
        }
    }

    /// After `on_closed`: the next connection is to another voter, at this time.
    fn move_to(&mut self, voter: Voter, at: Mono) {
        let failures = self.session.failures;
        *self = Self::new(voter);
        self.session.closed(at);
        self.session.failures = failures;
    }

    /// This node has learned its metadata group: a voter that was greeted without it could be of another, and is greeted again.
    pub fn greet_as(&mut self, env: &mut dyn Env, group: GroupId) {
        if self.greeted_as != Some(group) {
            self.drop_connection(env);
        }
    }

    /// Authenticates with this key from now on. The link ends its connection itself, so that the voter does not count as gone.
    pub fn set_key(&mut self, env: &mut dyn Env, key: Option<Key>) {
        if self.session.outdated(key).is_some() {
            self.drop_connection(env);
        }
    }

    /// The voter.
    pub fn peer(&self) -> NodeId {
        self.voter.node
    }

    /// The voter and where it is.
    pub fn voter(&self) -> Voter {
        self.voter
    }

    /// Whether this connection is the link's.
    pub fn owns(&self, conn: ConnId) -> bool {
        self.session.conn() == Some(conn)
    }

    /// Whether messages can be sent.
    pub fn is_up(&self) -> bool {
        self.ready().is_some()
    }

    /// Whether the voter's host has said that nothing listens there.
    pub fn is_refused(&self) -> bool {
        self.is_refused
    }

    fn ready(&self) -> Option<ConnId> {
        self.session.ready()
    }

    /// Connects when it is time, and gives up on a peer that does not greet.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        if matches!(self.session.stage(), LinkStage::Down { retry_at } if env.now() >= retry_at) {
            self.session.connect(env, self.voter.addr);
        }
        self.session.expire_hello(env, HELLO_TIMEOUT_MS);
    }

    /// The connection is established.
    pub fn on_connected(&mut self, env: &mut dyn Env, me: &NodeIdentity) {
        self.is_refused = false;
        if self.session.connected(env, &me.identity(), self.incarnation + 1) {
            self.incarnation += 1;
            self.greeted_as = me.group_id;
        }
    }

    /// The connection has ended. True when the host says that nothing listens there, or that the process has gone.
    pub fn on_closed(&mut self, env: &mut dyn Env, reason: CloseReason) -> bool {
        let mismatch = std::mem::take(&mut self.mismatch);
        let pause_ms = if mismatch { MISMATCH_PAUSE_MS } else { RECONNECT.pause_ms(self.session.failures) };
        // Only the first attempts are logged, while the pause still grows.
        if let CloseReason::Protocol(error) = reason
            && pause_ms < RECONNECT.max_ms
        {
            tracing::error!(voter = %self.peer(), addr = %self.voter.addr, %error, "a voter does not speak our protocol");
        }
        self.session.back_off(env, pause_ms);
        self.is_refused = matches!(reason, CloseReason::Refused);
        matches!(reason, CloseReason::Refused | CloseReason::Peer | CloseReason::Broken(_))
    }

    /// A frame arrived.
    pub fn on_frame(&mut self, env: &mut dyn Env, me: &NodeIdentity, frame: &Frame) -> LinkEvent {
        let Some(conn) = self.session.ready() else { return self.on_hello_reply(env, me, frame) };
        match frames::decode(frame) {
            Ok(ControlFrame::Control(msg)) => return LinkEvent::Message(msg),
            Ok(ControlFrame::Pong) => {}
            Ok(ControlFrame::Ping(header)) => {
                // A pong that finds no room is lost, like one on the network.
                let _ = env.send(conn, frames::pong(&header));
            }
            Err(_) => self.drop_connection(env),
        }
        LinkEvent::Nothing
    }

    fn on_hello_reply(&mut self, env: &mut dyn Env, me: &NodeIdentity, frame: &Frame) -> LinkEvent {
        let Voter { node, addr } = self.voter;
        let Some(answer) = self.session.answered(env, &me.identity(), Some(node), frame) else {
            return LinkEvent::Nothing;
        };
        let Err(refusal) = answer else {
            self.session.failures = 0;
            return LinkEvent::Up;
        };

        match refusal {
            Refusal::TooOld => {
                tracing::error!(
                    "node {node} runs a release older than {}: {NODE_UPGRADE_STEP}",
                    Release::FLOOR
                );
            }
            Refusal::OtherNode(found) => {
                tracing::error!(%addr, expected = %node, ?found, "another node answers at a voter's address");
            }
            // The other refusals are left to the link's owner.
            _ => {}
        }

        if matches!(refusal, Refusal::OtherGroup(_) | Refusal::TooOld) {
            // The pauses after that one are the longest of `RECONNECT`.
            self.mismatch = true;
            self.session.failures = u32::MAX;
        }
        LinkEvent::Refused(refusal)
    }

    /// Returns whether the message could be sent now. It is not kept otherwise.
    pub fn send(&self, env: &mut dyn Env, msg: &ControlMsg) -> bool {
        let Some(conn) = self.session.ready() else { return false };
        frames::control(msg).is_some_and(|frame| env.send(conn, frame).is_ok())
    }

    /// Ends the connection; it will be made again.
    pub fn drop_connection(&mut self, env: &mut dyn Env) {
        self.session.close(env);
    }
}
