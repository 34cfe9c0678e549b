//! The hello, which is the first frame in both directions, and what each side checks in the other's.

use crate::Frame;
use crate::frames::{attach, bytes_of};
use thiserror::Error;
use wire::access::{Denial, Key, SessionClaim};
use wire::control::{Hello, Role};
use wire::frame::FLAG_NAMES_POOLS;
use wire::{ClusterId, FrameKind, GroupId, Header, NodeId, Release, SessionId, Status};

/// Who this side is, and what it requires of the other.
#[derive(Clone, Copy, Debug)]
pub struct Identity<'a> {
    /// A client learns it from the first answer.
    pub cluster: Option<ClusterId>,
    /// A client, or which node.
    pub role: Role,
    /// The running instance.
    pub session: SessionId,
    /// Its metadata group, if it names one.
    pub group: Option<GroupId>,
    /// The groups that `group` succeeds; peers of all others are refused. With `None`, no group is refused.
    pub predecessors: Option<&'a [GroupId]>,
    /// The flags that a node's hello must have. Only control cores of 0.14.0 set any: its data cores and probers set none.
    ///
    /// Drop in 0.16.0, where every node states its release.
    pub required: u8,
    /// Nodes that have registered with a release below the floor. They are refused unless they state a release.
    ///
    /// Drop in 0.16.0.
    pub barred: &'a [NodeId],
    /// What it proves when it calls. With a key it talks to nobody who does not know that key.
    pub key: Option<Key>,
    /// What a client's session is derived from.
    pub claim: SessionClaim,
    /// This is a control connection: with a key, it is always encrypted.
    pub encrypts: bool,
}

/// A hello as it was received.
#[derive(Debug)]
pub struct Greeting {
    /// The message.
    pub hello: Hello,
    /// Its header, with the sender's metadata group and release.
    pub header: Header,
}

impl Greeting {
    /// Of an answer: whether the caller's key is less than an administrator's.
    pub fn is_restricted(&self) -> bool {
        self.header.is_restricted()
    }
}

/// Why the answer to a hello does not open a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Refusal {
    /// It is not a hello, or damaged.
    #[error("the answer is not a hello")]
    Malformed,
    /// The peer belongs to this other cluster.
    #[error("it belongs to cluster {0}")]
    OtherCluster(ClusterId),
    /// The peer belongs to another metadata group with the same cluster identity; to this one, if it says.
    #[error("it belongs to another metadata group")]
    OtherGroup(Option<GroupId>),
    /// The peer's metadata group has replaced this client's, by a rebuild or a restore.
    #[error("its metadata was rebuilt or restored")]
    Successor(GroupId),
    /// The peer refuses this side.
    #[error("it refuses the connection: {0}")]
    Refused(Status),
    /// The peer wants another key than this side has, or has not proved that it knows this one. It may name its cluster.
    #[error("{0}")]
    Denied(Denial, Option<ClusterId>),
    /// The peer's release is below the floor.
    #[error("it runs a release older than {}", Release::FLOOR)]
    TooOld,
    /// The peer is not the node that was expected at this address.
    #[error("it is {0:?}")]
    OtherNode(Role),
}

/// A hello as a frame that names no group; `None` when memory is short.
pub fn hello_frame(hello: &Hello, request: u64) -> Option<Frame> {
    attach(Header::hello(request), &hello.encode())
}

/// The hello in a frame; `None` when it is another kind of frame, or damaged.
pub fn parse_hello(frame: &Frame) -> Option<Hello> {
    Hello::decode(bytes_of(frame).filter(|_| frame.header.kind == FrameKind::Hello)?).ok()
}

impl Identity<'_> {
    /// An identity that names no group, and requires nothing of nodes.
    pub fn new(cluster: Option<ClusterId>, role: Role, session: SessionId) -> Self {
        Self {
            cluster,
            role,
            session,
            group: None,
            predecessors: None,
            required: 0,
            barred: &[],
            key: None,
            claim: SessionClaim::default(),
            encrypts: false,
        }
    }

    pub(super) fn hello(&self, request: u64, incarnation: u64, status: Status) -> Option<Frame> {
        let Self { cluster, role, session, .. } = *self;
        let hello = Hello { cluster, role, session, incarnation, refused: status as u8 };
        let mut frame = hello_frame(&hello, request)?;
        frame.header = frame.header.with_group(self.group);
        Some(frame)
    }

    /// A peer that has not learned its group yet names none, and is let in.
    fn is_other_group(&self, header: &Header) -> bool {
        let (Some(own), Some(predecessors)) = (self.group, self.predecessors) else { return false };
        header.group().is_some_and(|theirs| theirs != own && !predecessors.contains(&theirs))
    }

    /// Whether the sender of a hello is known to be below the floor.
    fn is_too_old(&self, role: Role, header: &Header) -> bool {
        if let Some(release) = header.release() {
            return release < Release::FLOOR;
        }

        // Drop in 0.16.0: a hello without a release is then too old. Clients from 0.8.0 to 0.14.0 look alike.
        match role {
            Role::Client => header.flags & FLAG_NAMES_POOLS == 0,
            Role::Node(node) => header.flags & self.required != self.required || self.barred.contains(&node),
        }
    }

    /// Who calls, and `Status::Ok` or why it is refused. `None` when the frame is not a hello.
    pub(super) fn check_caller(&self, frame: &Frame) -> Option<(Greeting, Status)> {
        let hello = parse_hello(frame)?;
        let header = frame.header;
        let is_node = matches!(hello.role, Role::Node(_));
        // Only a client may leave the cluster out, and learn it from the answer.
        let must_match_cluster = is_node || hello.cluster.is_some();

        let status = if must_match_cluster && hello.cluster != self.cluster {
            Status::WrongCluster
        } else if self.is_other_group(&header) {
            Status::OtherGroup
        } else if self.is_too_old(hello.role, &header) {
            Status::WrongVersion
        } else {
            Status::Ok
        };
        Some((Greeting { hello, header }, status))
    }

    /// Checks the answer to this side's hello, which must come from `node` if that is given.
    pub(super) fn check_answer(&self, frame: &Frame, node: Option<NodeId>) -> Result<Greeting, Refusal> {
        let hello = parse_hello(frame).ok_or(Refusal::Malformed)?;
        let header = frame.header;
        let status = Status::from_u8(hello.refused);
        let is_client = self.role == Role::Client;

        if let Some(denial) = header.denial() {
            return Err(Refusal::Denied(denial, hello.cluster));
        }
        if let Some(theirs) = hello.cluster
            && self.cluster.is_some_and(|own| own != theirs)
        {
            return Err(Refusal::OtherCluster(theirs));
        }

        // A node admits a client of another group only if its own group succeeds that one.
        if is_client
            && status == Status::Ok
            && self.is_other_group(&header)
            && let Some(theirs) = header.group()
        {
            return Err(Refusal::Successor(theirs));
        }

        // A node may stop over another group, so it goes by the reason that the peer gives, if there is one.
        let other_group = self.is_other_group(&header) && (is_client || status == Status::Ok);
        if other_group || status == Status::OtherGroup {
            return Err(Refusal::OtherGroup(header.group()));
        }

        if hello.cluster.is_none() && !is_client {
            return Err(Refusal::Refused(Status::WrongCluster));
        }
        if status != Status::Ok {
            return Err(Refusal::Refused(status));
        }
        // A volume's service answers as a client, and that of 0.14.0 sets no flag.
        if hello.role != Role::Client && self.is_too_old(hello.role, &header) {
            return Err(Refusal::TooOld);
        }
        if node.is_some_and(|node| hello.role != Role::Node(node)) {
            return Err(Refusal::OtherNode(hello.role));
        }
        Ok(Greeting { hello, header })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::frame::{FLAG_CODES, FLAG_DIFFERENCES, FLAG_SPLITS, HELLO_FLAGS};

    fn node(number: u64) -> Identity<'static> {
        let plain = Identity::new(Some(ClusterId(7)), Role::Node(NodeId(number)), SessionId(1));
        let (group, predecessors) = (Some(GroupId(2)), Some(&[GroupId(1)][..]));
        Identity { group, predecessors, required: HELLO_FLAGS, ..plain }
    }

    #[test]
    fn callers_are_checked_for_cluster_and_group() {
        let client = Identity::new(None, Role::Client, SessionId(2));
        for (caller, expected) in [
            (node(2), Status::Ok),
            (client, Status::Ok),
            (Identity { cluster: Some(ClusterId(8)), ..client }, Status::WrongCluster),
            (Identity { cluster: None, ..node(2) }, Status::WrongCluster),
            (Identity { group: None, ..node(2) }, Status::Ok),
            (Identity { group: Some(GroupId(1)), ..node(2) }, Status::Ok),
            (Identity { group: Some(GroupId(3)), ..node(2) }, Status::OtherGroup),
        ] {
            let hello = caller.hello(0, 1, Status::Ok).unwrap();
            assert_eq!(node(1).check_caller(&hello).unwrap().1, expected, "{caller:?}");
        }
    }

    #[test]
    fn answers_are_checked_for_the_same_and_for_the_node() {
        let other_group = Identity { group: Some(GroupId(3)), ..node(2) };
        let other_cluster = Identity { cluster: Some(ClusterId(8)), ..other_group };
        for (peer, status, expected) in [
            (node(2), Status::Ok, None),
            (node(2), Status::ShuttingDown, Some(Refusal::Refused(Status::ShuttingDown))),
            (node(2), Status::OtherGroup, Some(Refusal::OtherGroup(Some(GroupId(2))))),
            (other_cluster, Status::WrongCluster, Some(Refusal::OtherCluster(ClusterId(8)))),
            (other_group, Status::Ok, Some(Refusal::OtherGroup(Some(GroupId(3))))),
            (other_group, Status::Invalid, Some(Refusal::Refused(Status::Invalid))),
            (node(3), Status::Ok, Some(Refusal::OtherNode(Role::Node(NodeId(3))))),
        ] {
            let answer = peer.hello(0, 1, status).unwrap();
            assert_eq!(node(1).check_answer(&answer, Some(NodeId(2))).err(), expected, "{peer:?}");
        }
    }

    /// A hello as releases up to 0.14.0 send it.
    fn without_release(sender: Identity, flags: u8) -> Frame {
        let mut frame = sender.hello(0, 1, Status::Ok).unwrap();
        frame.header = Header { flags, argument: 0, ..frame.header };
        frame
    }

    #[test]
    fn every_caller_of_0_14_is_let_in_and_those_that_look_older_are_not() {
        let client = Identity::new(None, Role::Client, SessionId(2));
        let control_core = node(1);
        let data_core = Identity { required: 0, ..node(1) };

        for (listener, caller, flags, expected) in [
            (control_core, node(2), HELLO_FLAGS, Status::Ok),
            (data_core, node(2), 0, Status::Ok),
            (control_core, client, FLAG_CODES | FLAG_SPLITS | FLAG_NAMES_POOLS, Status::Ok),
            (client, client, FLAG_NAMES_POOLS, Status::Ok),
            (control_core, node(2), HELLO_FLAGS & !FLAG_DIFFERENCES, Status::WrongVersion),
            (control_core, client, FLAG_CODES | FLAG_SPLITS, Status::WrongVersion),
            (data_core, client, FLAG_CODES | FLAG_SPLITS, Status::WrongVersion),
            (client, client, 0, Status::WrongVersion),
        ] {
            let hello = without_release(caller, flags);
            assert_eq!(listener.check_caller(&hello).unwrap().1, expected, "{caller:?} with {flags}");
        }
    }

    #[test]
    fn every_answer_of_0_14_is_accepted_and_those_that_look_older_are_not() {
        let client = Identity::new(None, Role::Client, SessionId(2));
        let of_control_core = Identity { required: HELLO_FLAGS, ..client };

        for (caller, listener, flags, expected) in [
            (of_control_core, node(2), HELLO_FLAGS, None),
            (client, node(2), 0, None),
            (client, client, 0, None),
            (of_control_core, node(2), HELLO_FLAGS & !FLAG_DIFFERENCES, Some(Refusal::TooOld)),
        ] {
            assert_eq!(caller.check_answer(&without_release(listener, flags), None).err(), expected);
        }
    }

    #[test]
    fn a_barred_node_is_let_in_once_it_states_a_release() {
        let me = Identity { barred: &[NodeId(2)], ..node(1) };
        let old = without_release(node(2), HELLO_FLAGS);
        assert_eq!(me.check_caller(&old).unwrap().1, Status::WrongVersion);
        assert_eq!(me.check_answer(&old, None).err(), Some(Refusal::TooOld));

        let upgraded = node(2).hello(0, 1, Status::Ok).unwrap();
        assert_eq!(me.check_caller(&upgraded).unwrap().1, Status::Ok);
        assert_eq!(me.check_caller(&without_release(node(3), HELLO_FLAGS)).unwrap().1, Status::Ok);
    }

    #[test]
    fn a_damaged_hello_or_another_frame_is_no_hello() {
        let hello = || node(2).hello(0, 1, Status::Ok).unwrap();
        let (mut damaged, mut other) = (hello(), hello());
        damaged.payload.as_mut().unwrap().as_mut_slice().unwrap()[3] ^= 1;
        other.header.kind = FrameKind::Control;
        for frame in [damaged, other] {
            assert!(node(1).check_caller(&frame).is_none());
            assert_eq!(node(1).check_answer(&frame, None).err(), Some(Refusal::Malformed));
        }
    }
}
