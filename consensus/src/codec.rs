//! What voters say to each other, and what a log entry holds. Both are decoded only through rkyv's
//! checked API; protobuf's decoder never sees a byte from the network or from disk.

// The derives of rkyv make public types of their own, without docs.
#![allow(missing_docs)]

use crate::bounds::MESSAGE_BYTES_MAX;
use crate::members::Members;
use protobuf::RepeatedField;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use reactor::invariant::OrBug;
use rkyv::vec::{ArchivedVec, VecResolver};
use rkyv::with::{ArchiveWith, DeserializeWith, SerializeWith};
use rkyv::{Archive, Deserialize, Place, Serialize, rancor};
use thiserror::Error;
use wire::control::{MetaReply, MetaRequest, VoterAddress, Write};
use wire::{ClusterId, NodeId, Status};

/// Version of everything in this file; the first byte of a packet and of a command.
pub const CODEC_VERSION: u8 = 1;
/// First byte of a command that changes the members, instead: the crate `raft` must know such entries from others
/// without decoding each.
pub const MEMBERS_VERSION: u8 = 2;

/// Bytes that are not a packet or no command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum CodecError {
    /// Another version of the codec.
    #[error("unsupported version {0}")]
    Version(u8),
    /// Longer than any valid message.
    #[error("message too long")]
    TooLong,
    /// Malformed.
    #[error("malformed bytes")]
    Malformed,
    /// A Raft message of a kind or shape that no voter sends.
    #[error("Raft message that no voter sends")]
    Unexpected,
}

/// Identifies a request through every retry.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RequestId {
    /// The random number of the origin's run.
    pub session: u64,
    /// Counts the requests of the session from 1.
    pub seq: u64,
    /// No request of this session below this number will ever be sent again.
    pub floor: u64,
}

impl RequestId {
    /// The identity of all that a leader proposes by itself. Nobody waits for its answer.
    pub const LEADER: Self = Self { session: 0, seq: 0, floor: 0 };

    pub fn is_leaders_own(self) -> bool {
        self.session == Self::LEADER.session
    }
}

/// A packet between voters.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Packet {
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeId,
    /// What it says.
    pub body: Body,
}

/// What a packet says.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// A Raft message.
    Raft(RaftMsg),
    /// A request on its way to the leader.
    Forward {
        /// Its identity.
        id: RequestId,
        /// The request.
        request: MetaRequest,
    },
    /// The leader's answer to a request that needs no log entry.
    Answer {
        /// The origin's session.
        session: u64,
        /// The request.
        seq: u64,
        /// The answer.
        reply: MetaReply,
    },
    /// A piece of an image of the state.
    Chunk(Chunk),
    /// Everything up to here has arrived.
    ChunkAck {
        /// The transfer.
        transfer: u64,
        /// Bytes from the start.
        upto: u64,
    },
    /// The sender has lost its ephemeral keys, and asks for the receiver's.
    WantEphemeral,
    /// Answers `WantEphemeral`: the sender has lost them, too.
    EphemeralLost,
    /// The receiver is not a member of the group.
    NotMember {
        /// At this index of the log, at the latest, that was so.
        index: u64,
        /// Who voted then, and where they are reached; an address is empty when the sender was never told. Who was
        /// away while all voters it knew were replaced has no other way to the store.
        voters: Vec<VoterAddress>,
    },
    /// The sender has no state of the metadata, or none that it may continue from. A leader of its group fills it.
    Waits {
        /// Drawn when the sender began to wait: what a leader answers to an earlier life of it counts no more.
        nonce: u64,
        /// The voters with whom it would found a group; none when its region or its disks know one already.
        founds: Vec<NodeId>,
    },
    /// Answers `Waits`: a majority without the receiver has since confirmed that the sender leads. The receiver may format its region.
    Fill {
        /// From `Waits`.
        nonce: u64,
        /// The leader's term.
        term: u64,
        /// Its last entry: who has all up to it again may vote again.
        owes: u64,
    },
    /// Answers `Fill`: the sender has formatted its region, and asks for the state.
    Empty {
        /// From `Fill`.
        nonce: u64,
    },
    /// The sender's last entry, for the roll call after its own start or the receiver's.
    Here {
        /// Its term.
        log_term: u64,
        /// Its index.
        index: u64,
        /// The sender has heard of no leader since it was started.
        started: bool,
    },
    /// Entries for a candidate that lacks them, in the form of an append. The sender does not lead.
    CatchUp(RaftMsg),
}

impl Body {
    /// Whether it is accepted from nodes that are not members. A voter that lags does not know everybody who votes;
    /// requests and what leaves this node are for members only.
    pub fn is_accepted_from_non_members(&self) -> bool {
        match self {
            Self::Raft(message) => kind_of(message.kind).is_some_and(|kind| {
                !matches!(kind, MessageType::MsgReadIndex | MessageType::MsgAppendResponse)
            }),
            Self::Chunk(_)
            | Self::ChunkAck { .. }
            | Self::Answer { .. }
            | Self::NotMember { .. }
            | Self::Waits { .. }
            | Self::Fill { .. }
            | Self::Empty { .. }
            | Self::Here { .. } => true,
            Self::Forward { .. } | Self::WantEphemeral | Self::EphemeralLost | Self::CatchUp(_) => false,
        }
    }

    /// Whether only a leader sends it, and only to its members.
    pub fn is_from_leader(&self) -> bool {
        match self {
            Self::Raft(message) => {
                matches!(kind_of(message.kind), Some(MessageType::MsgAppend | MessageType::MsgHeartbeat))
            }
            Self::Chunk(chunk) => chunk.whole,
            _ => false,
        }
    }
}

/// A piece of an image.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// The sender's number for this transfer.
    pub transfer: u64,
    /// `true`: the whole state, to be installed as a Raft snapshot. `false`: the ephemeral part only.
    pub whole: bool,
    /// The sender's Raft term.
    pub term: u64,
    /// Index of the image.
    pub index: u64,
    /// Length of the whole image.
    pub total: u64,
    /// Checksum of the whole image.
    pub crc: u32,
    /// Where this piece belongs.
    pub offset: u64,
    /// The piece.
    #[rkyv(with = Bulk)]
    pub bytes: Vec<u8>,
}

/// Bytes that are encoded as any `Vec<u8>` is, and decoded by one copy. By itself rkyv decodes them one by one.
pub struct Bulk;

impl ArchiveWith<Vec<u8>> for Bulk {
    type Archived = ArchivedVec<u8>;
    type Resolver = VecResolver;

    fn resolve_with(bytes: &Vec<u8>, resolver: VecResolver, out: Place<Self::Archived>) {
        bytes.resolve(resolver, out);
    }
}

impl<S: rancor::Fallible + rkyv::ser::Allocator + rkyv::ser::Writer + ?Sized> SerializeWith<Vec<u8>, S>
    for Bulk
{
    fn serialize_with(bytes: &Vec<u8>, serializer: &mut S) -> Result<VecResolver, S::Error> {
        bytes.serialize(serializer)
    }
}

impl<D: rancor::Fallible + ?Sized> DeserializeWith<ArchivedVec<u8>, Vec<u8>, D> for Bulk {
    fn deserialize_with(bytes: &ArchivedVec<u8>, _: &mut D) -> Result<Vec<u8>, D::Error> {
        Ok(bytes.to_vec())
    }
}

/// A Raft message, field by field.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct RaftMsg {
    /// `MessageType` as a number.
    pub kind: u8,
    /// Term of the sender.
    pub term: u64,
    /// See the crate `raft`.
    pub log_term: u64,
    /// See the crate `raft`.
    pub index: u64,
    /// Commit index.
    pub commit: u64,
    /// Its term.
    pub commit_term: u64,
    /// The request was refused.
    pub reject: bool,
    /// Where to try next.
    pub reject_hint: u64,
    /// Read contexts.
    pub context: Vec<u8>,
    /// Entries.
    pub entries: Vec<EntryMsg>,
}

/// A log entry.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct EntryMsg {
    /// Term.
    pub term: u64,
    /// Index.
    pub index: u64,
    /// An encoded `Command`, or nothing (a new leader's first entry).
    #[rkyv(with = Bulk)]
    pub data: Vec<u8>,
}

/// What the leader decided about a request before it entered the log.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnDecision {
    /// All compares held; the writes take effect.
    Apply,
    /// This compare failed.
    CompareFailed(u32),
    /// Refused with this `wire::Status`.
    Refused(u8),
}

impl TxnDecision {
    pub fn refused(status: Status) -> Self {
        Self::Refused(status as u8)
    }
}

/// What a log entry does.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// A transaction.
    Txn {
        /// Decided by the leader.
        verdict: TxnDecision,
        /// Empty unless the verdict is `Apply`.
        writes: Vec<Write>,
        /// Writes bound to a lease were left out (read back from disk).
        stripped: bool,
    },
    /// Create a lease or change its time to live.
    LeaseSet {
        /// The lease.
        lease: u64,
        /// The time to live that was granted.
        ttl_ms: u64,
    },
    /// The lease and its keys vanish.
    LeaseEnd {
        /// The lease.
        lease: u64,
    },
    /// All leases and ephemeral keys vanish: no voter that could know them is left.
    EphemeralReset,
    /// The members are these from now on.
    Members {
        /// All members, and not only those that change.
        members: Box<Members>,
        /// The key that shows them.
        writes: Vec<Write>,
    },
}

impl Op {
    /// A transaction that takes effect.
    pub fn writing(writes: Vec<Write>) -> Self {
        Self::Txn { verdict: TxnDecision::Apply, writes, stripped: false }
    }

    /// A refusal. It goes through the log too, so that a retry gets the same answer.
    pub fn refusing(verdict: TxnDecision) -> Self {
        Self::Txn { verdict, writes: Vec::new(), stripped: false }
    }
}

/// A log entry's data.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Command {
    /// Who asked.
    pub id: RequestId,
    /// What to do.
    pub op: Op,
}

fn decode_with<T>(
    bytes: &[u8],
    version: u8,
    f: impl FnOnce(&[u8]) -> Result<T, rancor::Failure>,
) -> Result<T, CodecError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(CodecError::TooLong);
    }
    match bytes.split_first() {
        Some((first, rest)) if *first == version => f(rest).map_err(|_| CodecError::Malformed),
        Some((other, _)) => Err(CodecError::Version(*other)),
        None => Err(CodecError::Malformed),
    }
}

macro_rules! codec {
    ($type:ident) => {
        impl $type {
            fn encode_as(&self, version: u8) -> Vec<u8> {
                let mut all = vec![version];
                // Encoding into a growing vector fails only when memory does.
                if let Some(bytes) = rkyv::to_bytes::<rancor::Failure>(self).ok().or_bug() {
                    all.extend_from_slice(&bytes);
                }
                all
            }

            fn decode_as(bytes: &[u8], version: u8) -> Result<Self, CodecError> {
                decode_with(bytes, version, rkyv::from_bytes::<$type, rancor::Failure>)
            }
        }
    };
}

codec!(Packet);
codec!(Command);

impl Packet {
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(CODEC_VERSION)
    }

    /// Decodes with full validation.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::decode_as(bytes, CODEC_VERSION)
    }
}

impl Command {
    fn version(&self) -> u8 {
        if matches!(self.op, Op::Members { .. }) { MEMBERS_VERSION } else { CODEC_VERSION }
    }

    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(self.version())
    }

    /// Decodes with full validation.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let version = if changes_members(bytes) { MEMBERS_VERSION } else { CODEC_VERSION };
        let command = Self::decode_as(bytes, version)?;
        if command.version() != version {
            return Err(CodecError::Malformed);
        }
        if let Op::Members { members, .. } = &command.op
            && !members.is_sound()
        {
            return Err(CodecError::Malformed);
        }
        Ok(command)
    }
}

/// Whether an entry's data is a command that changes the members.
pub fn changes_members(data: &[u8]) -> bool {
    data.first() == Some(&MEMBERS_VERSION)
}

impl Command {
    /// What of it may be written to disk: everything but values bound to a lease.
    pub fn without_ephemeral(&self) -> Option<Self> {
        let Op::Txn { verdict, writes, .. } = &self.op else { return None };
        let bound = |write: &Write| matches!(write, Write::Put { lease: Some(_), .. });
        if !writes.iter().any(bound) {
            return None;
        }
        let kept = writes.iter().filter(|write| !bound(write)).cloned().collect();
        Some(Self { id: self.id, op: Op::Txn { verdict: *verdict, writes: kept, stripped: true } })
    }
}

/// Largest term or index that a voter may name: Raft adds to them without a check, and no group gets there.
const NUMBER_MAX: u64 = 1 << 62;

/// What an entry is taken to need besides its command, in memory and in the journal.
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// The kinds that may come from the network. Proposals are forwarded as `Body::Forward`, snapshots travel as `Body::Chunk`,
/// and the rest is local.
const NETWORK_KINDS: &[MessageType] = &[
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

fn kind_of(number: u8) -> Option<MessageType> {
    NETWORK_KINDS.iter().copied().find(|kind| *kind as u8 == number)
}

impl RaftMsg {
    /// Takes the crate's message apart.
    pub fn of(message: Message) -> Self {
        Self {
            kind: message.msg_type as u8,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            commit: message.commit,
            commit_term: message.commit_term,
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: message.context.to_vec(),
            entries: message
                .entries
                .iter()
                .map(|e| EntryMsg { term: e.term, index: e.index, data: data_of(e).to_vec() })
                .collect(),
        }
    }

    /// Whether the entries follow `index` without a gap, with terms that rise at most to the sender's.
    fn has_consecutive_entries(&self) -> bool {
        let mut previous_term = self.log_term;
        for (entry, index) in self.entries.iter().zip(self.index + 1..) {
            if entry.index != index || !(previous_term..=self.term).contains(&entry.term) {
                return false;
            }
            previous_term = entry.term;
        }
        true
    }

    fn is_well_formed(&self, kind: MessageType) -> bool {
        let numbers = [self.term, self.log_term, self.index, self.commit, self.commit_term, self.reject_hint];
        if numbers.iter().any(|number| *number > NUMBER_MAX) {
            return false;
        }

        // Term 0 marks local messages, which skip every check of terms. Only a forwarded read has it.
        if (self.term == 0) != (kind == MessageType::MsgReadIndex) {
            return false;
        }

        match kind {
            MessageType::MsgAppend => self.has_consecutive_entries(),
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => self.entries.len() == 1,
            _ => self.entries.is_empty(),
        }
    }

    /// The crate's message, if a voter could have sent it. Whatever would make the crate panic is refused here or in `guard`.
    pub fn into_message(self, from: NodeId, to: NodeId) -> Result<Message, CodecError> {
        let kind =
            kind_of(self.kind).filter(|kind| self.is_well_formed(*kind)).ok_or(CodecError::Unexpected)?;

        // The entry of a read holds its context. That is not a command, even if its bytes look like one.
        let convert = if kind == MessageType::MsgAppend { entry } else { plain_entry };
        let entries =
            self.entries.into_iter().map(|sent| convert(sent.term, sent.index, sent.data)).collect();

        Ok(Message {
            msg_type: kind,
            from: from.0,
            to: to.0,
            term: self.term,
            log_term: self.log_term,
            index: self.index,
            commit: self.commit,
            commit_term: self.commit_term,
            reject: self.reject,
            reject_hint: self.reject_hint,
            context: self.context.into(),
            entries: RepeatedField::from_vec(entries),
            ..Message::default()
        })
    }
}

/// An entry of the crate's type. Its `data` is protobuf where the members change, which nobody here reads or keeps:
/// the command is beside it.
pub fn entry(term: u64, index: u64, data: Vec<u8>) -> Entry {
    if !changes_members(&data) {
        return plain_entry(term, index, data);
    }
    let mut entry = Entry { term, index, ..Entry::default() };
    entry.set_entry_type(EntryType::EntryConfChangeV2);
    entry.context = data.into();
    entry
}

fn plain_entry(term: u64, index: u64, data: Vec<u8>) -> Entry {
    let mut entry = Entry { term, index, ..Entry::default() };
    entry.set_entry_type(EntryType::EntryNormal);
    entry.data = data.into();
    entry
}

/// The command of an entry.
pub fn data_of(entry: &Entry) -> &[u8] {
    match entry.get_entry_type() {
        EntryType::EntryNormal => &entry.data,
        _ => &entry.context,
    }
}

/// What an entry counts towards the bounds of the log.
pub fn entry_bytes(entry: &Entry) -> usize {
    data_of(entry).len() + ENTRY_OVERHEAD_BYTES
}
