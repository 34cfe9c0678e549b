//! The hello, which is the first frame in both directions, and what each side checks in the other's.

use crate::Frame;
use crate::frames::{attach, bytes_of};
use thiserror::Error;
use wire::access::{Denial, Key, SessionClaim};
use wire::control::{Hello, Role};
use wire::{ClusterId, FrameKind, GroupId, Header, NodeId, SessionId, Status};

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
    /// The features that it knows, as flags of the header.
    pub features: u8,
    /// The features that another node must know.
    pub required: u8,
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
    /// Its header, with the sender's metadata group and features.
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
    /// It is no hello, or damaged.
    #[error("the answer is no hello")]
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
    /// The peer does not know a required feature.
    #[error("its version is too old")]
    TooOld,
    /// The peer is not the node that was expected at this address.
    #[error("it is {0:?}")]
    OtherNode(Role),
}

/// A hello as a frame that names neither group nor features; `None` when memory is short.
pub fn hello_frame(hello: &Hello, request: u64) -> Option<Frame> {
    attach(Header::new(FrameKind::Hello, request), &hello.encode())
}

/// The hello in a frame; `None` when it is another kind of frame, or damaged.
pub fn parse_hello(frame: &Frame) -> Option<Hello> {
    Hello::decode(bytes_of(frame).filter(|_| frame.header.kind == FrameKind::Hello)?).ok()
}

impl Identity<'_> {
    /// An identity that names no group and no features, and requires none.
    pub fn new(cluster: Option<ClusterId>, role: Role, session: SessionId) -> Self {
        Self {
            cluster,
            role,
            session,
            group: None,
            predecessors: None,
            features: 0,
            required: 0,
            key: None,
            claim: SessionClaim::default(),
            encrypts: false,
        }
    }

    pub(super) fn hello(&self, request: u64, incarnation: u64, status: Status) -> Option<Frame> {
        let Self { cluster, role, session, .. } = *self;
        let hello = Hello { cluster, role, session, incarnation, refused: status as u8 };
        let mut frame = hello_frame(&hello, request)?;
        frame.header = Header { flags: self.features, ..frame.header.with_group(self.group) };
        Some(frame)
    }

    /// Programs that know no groups name none, and are let in.
    fn is_other_group(&self, header: &Header) -> bool {
        let (Some(own), Some(predecessors)) = (self.group, self.predecessors) else { return false };
        header.group().is_some_and(|theirs| theirs != own && !predecessors.contains(&theirs))
    }

    fn is_too_old(&self, header: &Header) -> bool {
        header.flags & self.required != self.required
    }

    /// Who calls, and `Status::Ok` or why it is refused. `None` when the frame is no hello.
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
        } else if is_node && self.is_too_old(&header) {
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
        if self.is_too_old(&header) {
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
    use wire::frame::FLAG_CODES;

    fn node(number: u64) -> Identity<'static> {
        let plain = Identity::new(Some(ClusterId(7)), Role::Node(NodeId(number)), SessionId(1));
        let (group, predecessors) = (Some(GroupId(2)), Some(&[GroupId(1)][..]));
        Identity { group, predecessors, features: FLAG_CODES, required: FLAG_CODES, ..plain }
    }

    #[test]
    fn callers_are_checked_for_cluster_group_and_features() {
        let client = Identity::new(None, Role::Client, SessionId(2));
        for (caller, expected) in [
            (node(2), Status::Ok),
            (client, Status::Ok),
            (Identity { cluster: Some(ClusterId(8)), ..client }, Status::WrongCluster),
            (Identity { cluster: None, ..node(2) }, Status::WrongCluster),
            (Identity { group: None, ..node(2) }, Status::Ok),
            (Identity { group: Some(GroupId(1)), ..node(2) }, Status::Ok),
            (Identity { group: Some(GroupId(3)), ..node(2) }, Status::OtherGroup),
            (Identity { features: 0, ..node(2) }, Status::WrongVersion),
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
            (Identity { features: 0, ..node(2) }, Status::Ok, Some(Refusal::TooOld)),
            (node(3), Status::Ok, Some(Refusal::OtherNode(Role::Node(NodeId(3))))),
        ] {
            let answer = peer.hello(0, 1, status).unwrap();
            assert_eq!(node(1).check_answer(&answer, Some(NodeId(2))).err(), expected, "{peer:?}");
        }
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
