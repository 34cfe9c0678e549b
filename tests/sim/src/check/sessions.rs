//! One connection per session: a data core that has welcomed a client's new connection serves none of its older ones.
//!
//! So a write that has timed out cannot overtake a later one. Histories do not show that, as they let a write without an answer take
//! effect at any time.

use reactor::session::parse_hello;
use reactor::{ConnId, Event};
use sim_env::universe::HostId;
use std::collections::BTreeMap;
use wire::control::Role;
use wire::{CONTROL_CORE, CoreId, FrameKind, Header, SessionId, Status};

/// One client at one data core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SessionAtCore {
    session: SessionId,
    host: HostId,
    core: CoreId,
}

#[derive(Clone, Copy)]
struct ClientConn {
    owner: SessionAtCore,
    incarnation: u64,
    is_superseded: bool,
}

/// The connections on which clients have greeted data cores in the clear.
#[derive(Default)]
pub struct ClientSessions(BTreeMap<ConnId, ClientConn>);

impl ClientSessions {
    /// Follows the greetings that reach a core, and the ends of their connections.
    pub fn on_event(&mut self, host: HostId, core: CoreId, event: &Event) {
        match event {
            Event::Frame { conn, frame } if core != CONTROL_CORE => {
                let Some(hello) = parse_hello(frame).filter(|hello| hello.role == Role::Client) else {
                    return;
                };
                let owner = SessionAtCore { session: hello.session, host, core };
                self.0.insert(
                    *conn,
                    ClientConn { owner, incarnation: hello.incarnation, is_superseded: false },
                );
            }
            Event::Closed { conn, .. } => {
                self.0.remove(conn);
            }
            _ => {}
        }
    }

    /// Returns the violation, if a frame reports a success on a superseded connection.
    pub fn check_sent(&mut self, conn: ConnId, header: &Header) -> Option<String> {
        let ClientConn { owner, incarnation, is_superseded } = *self.0.get(&conn)?;
        if header.status != Status::Ok {
            return None;
        }

        if header.kind == FrameKind::Hello {
            for other in self.0.values_mut() {
                other.is_superseded |= other.owner == owner && other.incarnation < incarnation;
            }
        }
        is_superseded.then(|| format!("sessions: {:?} on a superseded connection of {owner:?}", header.kind))
    }
}
