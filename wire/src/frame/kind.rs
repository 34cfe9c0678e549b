//! The kinds of frame. The names of fields here are accessors of `Header`.

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $value:literal),+ $(,)?) => {
        /// What a frame is. Requests are even, their replies are odd.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
        #[repr(u8)]
        pub enum FrameKind { $($(#[$doc])* $name = $value),+ }

        impl FrameKind {
            /// Decodes the header's byte.
            pub fn from_u8(byte: u8) -> Option<Self> {
                match byte { $($value => Some(Self::$name),)+ _ => None }
            }
        }
    };
}

kinds! {
    /// Control message (`control::ControlMsg` in the payload, one checksum).
    Control = 0,
    /// First frame in both directions of every connection: `Hello` in the payload.
    Hello = 2,
    /// Client reads `blocks` blocks at `block` of `object`. A read of no blocks asks for `written_blocks`.
    Read = 4,
    /// Its answer: payload and checksums.
    ReadReply = 5,
    /// Client writes the payload at `block` of `object`. A payload of less than a block (`blocks` = 1) begins at
/// `piece_offset`, and the rest of the block stays. Nodes that do not know such writes answer `Invalid`.
    Write = 6,
    /// Its answer.
    WriteReply = 7,
    /// Client makes blocks read as zeroes and frees them (discard and write-zeroes).
    Zero = 8,
    /// Its answer.
    ZeroReply = 9,
    /// Client removes the object (image removal).
    Delete = 10,
    /// Its answer.
    DeleteReply = 11,
    /// Primary to member: apply this write as `version`.
    SubWrite = 20,
    /// Its answer.
    SubWriteReply = 21,
    /// Primary to member: zero these blocks as `version`.
    SubZero = 22,
    /// Its answer.
    SubZeroReply = 23,
    /// Primary to member: delete the object as `version`, leaving a tombstone.
    SubDelete = 24,
    /// Its answer.
    SubDeleteReply = 25,
    /// Primary to member: make the object exactly this (recovery): the blocks of `block_mask` are in the payload, and all
/// others read as zeroes. With `FLAG_PART` the others stay, if the member's object has the state of `base_digest`.
    SubPush = 26,
    /// Its answer.
    SubPushReply = 27,
    /// Primary to member: from now on this PG is at `epoch`; refuse anything older.
    Activate = 28,
    /// Its answer, sent once earlier sub-operations of the PG have reached the member's store. If the request
/// `wants_origins`, the payload has the `OriginEntry`s that the member remembers.
    ActivateReply = 29,
    /// Primary to member: list a page of the PG's objects in `buckets`, from `cursor` on.
/// From a client: a `layers::Question`.
    List = 30,
    /// Its answer: `ListEntry`s in the payload, with `answered_cursor` and `next_cursor`.
    ListReply = 31,
    /// Primary to member: read a whole object's present blocks, or its `selected_blocks`. In a coded pool
    /// these are the shard's own blocks, at exactly `version`.
    SubRead = 32,
    /// Its answer, laid out as `SubPush`.
    SubReadReply = 33,
    /// Primary to member: forget the tombstone of `object` at `version`.
    SubPurge = 34,
    /// Its answer.
    SubPurgeReply = 35,
    /// Primary to member: what the primary knows of changes made (`OriginEntry`s in the payload). With
    /// `FLAG_RECOVERY`: of `object` only, to be kept once the push or deletion of the object that follows is
    /// applied. With `FLAG_PART`: further origins of the change that follows. Else: of the whole PG, in place of whatever the member knew.
    SubOrigins = 36,
    /// Its answer.
    SubOriginsReply = 37,
    /// Primary to member (scrub): what do you hold of `object`? If `is_deep_scrub`, the member first reads
/// `scrub_blocks` and compares each with its checksum.
    SubVerify = 38,
    /// Its answer: one `VerifyEntry` in the payload, then any sums of what was read; the status says `Corrupt` or `Io` when a block is bad.
    SubVerifyReply = 39,
    /// Liveness of a connection.
    Ping = 40,
    /// Its answer.
    Pong = 41,
    /// Primary to member: send the digests of the PG.
    SubDigests = 42,
    /// Its answer: one 64-bit digest per bucket in the payload. With `has_strays`, all has to be listed.
    SubDigestsReply = 43,
    /// Primary to member: what do you hold of these objects? `LookupEntry`s in the payload; `cursor` numbers
    /// the question.
    SubLookup = 44,
    /// Its answer: `ListEntry`s of those that the member holds something of, with `answered_cursor`.
    SubLookupReply = 45,
    /// Between transports, never seen by what uses them: a `step` of this connection's switch to RDMA:
    /// `LINK_OFFER` (the offer is in the payload), `LINK_ABANDON`, `LINK_SWITCH`.
    Link = 46,
    /// Answer to an offer: `Ok` with the other side's part in the payload, or any other status: no.
    LinkReply = 47,
    /// Primary to member, without an answer: you have all of every snapshot up to `sealed_revision`.
    SubSeal = 48,
    /// Primary to member of a coded pool: take this shard as `version`. Its own blocks of `block_mask` are in the
    /// payload, and a `shard::ShardNote` follows their checksums.
    SubShard = 50,
    /// Its answer.
    SubShardReply = 51,
    /// Primary to member of a coded pool: which states of `object` do you hold?
    SubStates = 52,
    /// Its answer: two `shard::Stripe`s in the payload, the stable one and the newest, then the object's `OriginEntry`s.
    SubStatesReply = 53,
    /// To another core, without an answer: all members have these versions (`StableEntry`s in the payload).
    SubStable = 54,
    /// In place of `Hello`, from a caller with a secret: a `step` of its proof (`reactor::session`).
    Proof = 56,
    /// Its answer.
    ProofReply = 57,
}

impl FrameKind {
    /// Whether a frame of this kind answers a request.
    #[inline]
    pub fn is_reply(self) -> bool {
        self as u8 & 1 == 1
    }

    /// Whether a frame of this kind carries per-block checksums (true) or one for the payload.
    pub fn has_block_crcs(self) -> bool {
        !matches!(
            self,
            Self::Control
                | Self::Hello
                | Self::ListReply
                | Self::ActivateReply
                | Self::SubOrigins
                | Self::SubVerifyReply
                | Self::SubDigestsReply
                | Self::SubLookup
                | Self::SubLookupReply
                | Self::SubStatesReply
                | Self::SubStable
                | Self::Link
                | Self::LinkReply
                | Self::Proof
                | Self::ProofReply
        )
    }

    /// Words in the checksum area of a frame of this kind with this many bytes of payload.
    pub fn crc_count(self, payload: usize) -> usize {
        match self {
            Self::SubShard => payload.div_ceil(crate::BLOCK_BYTES) + crate::shard::ShardNote::WORDS,
            _ if self.has_block_crcs() => payload.div_ceil(crate::BLOCK_BYTES),
            _ => usize::from(payload > 0),
        }
    }
}
