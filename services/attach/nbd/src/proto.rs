//! The protocol's numbers, and its messages as bytes. All numbers are big-endian.

use wire::fields::Fields;

use crate::problem::Problem;

/// The server's first eight bytes.
pub const INIT_MAGIC: u64 = 0x4e42_444d_4147_4943;
/// Before the server's flags, and before each option.
pub const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
/// Before each answer to an option.
pub const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
/// Before each request.
pub const REQUEST_MAGIC: u32 = 0x2560_9513;
/// Before each simple reply.
pub const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
/// Before each chunk of a structured reply.
pub const CHUNK_MAGIC: u32 = 0x668e_33ef;

/// Both sides' flags of the handshake: more than one option, with answers.
pub const FIXED_NEWSTYLE: u32 = 1;
/// No padding after the answer to `EXPORT_NAME`.
pub const NO_ZEROES: u32 = 2;

/// Options.
pub mod option {
    pub const EXPORT_NAME: u32 = 1;
    pub const ABORT: u32 = 2;
    pub const LIST: u32 = 3;
    pub const STARTTLS: u32 = 5;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    pub const STRUCTURED_REPLY: u32 = 8;
    pub const LIST_META_CONTEXT: u32 = 9;
    pub const SET_META_CONTEXT: u32 = 10;
    /// Drystone's own, with an image's name: its clients are to reconnect if it has grown.
    pub const RECONNECT: u32 = u32::from_be_bytes(*b"DRY1");
    /// Drystone's own, with an export's name: the connections of its mapped device are to end, which releases the image.
    pub const RELEASE: u32 = u32::from_be_bytes(*b"DRY2");
    /// Drystone's own, with an export's name: nobody has opened its mapped device, so `RELEASE` is not to end a migration's admission.
    pub const UNUSED: u32 = u32::from_be_bytes(*b"DRY3");
}

/// Answers to options.
pub mod answer {
    pub const ACK: u32 = 1;
    pub const SERVER: u32 = 2;
    pub const INFO: u32 = 3;
    pub const META_CONTEXT: u32 = 4;
    pub const ERR_UNSUP: u32 = 0x8000_0001;
    pub const ERR_POLICY: u32 = 0x8000_0002;
    pub const ERR_INVALID: u32 = 0x8000_0003;
    pub const ERR_TLS_REQD: u32 = 0x8000_0005;
    pub const ERR_UNKNOWN: u32 = 0x8000_0006;
    pub const ERR_TOO_BIG: u32 = 0x8000_0009;
}

/// What `INFO` and `GO` tell of an image.
pub mod info {
    pub const EXPORT: u16 = 0;
    pub const NAME: u16 = 1;
    pub const BLOCK_SIZE: u16 = 3;
    /// Drystone's own, and never answered: the client connects a device for `drystone map`. Servers ignore what they do not know.
    pub const MAPPED_DEVICE: u16 = u16::from_be_bytes(*b"DM");
}

/// What an export can do.
pub mod export_flag {
    pub const HAS_FLAGS: u16 = 1;
    pub const READ_ONLY: u16 = 1 << 1;
    pub const SEND_FLUSH: u16 = 1 << 2;
    pub const SEND_FUA: u16 = 1 << 3;
    pub const SEND_TRIM: u16 = 1 << 5;
    pub const SEND_WRITE_ZEROES: u16 = 1 << 6;
    pub const SEND_DF: u16 = 1 << 7;
    pub const CAN_MULTI_CONN: u16 = 1 << 8;
    pub const SEND_FAST_ZERO: u16 = 1 << 11;
}

/// Flags of requests.
pub mod command_flag {
    pub const FUA: u16 = 1;
    pub const NO_HOLE: u16 = 1 << 1;
    pub const DF: u16 = 1 << 2;
    pub const REQ_ONE: u16 = 1 << 3;
    pub const FAST_ZERO: u16 = 1 << 4;
}

/// Chunks of structured replies.
pub mod chunk {
    pub const DONE: u16 = 1;
    pub const OFFSET_DATA: u16 = 1;
    pub const BLOCK_STATUS: u16 = 5;
    pub const ERROR: u16 = 0x8001;
}

/// The metadata context that says what is written.
pub const ALLOCATION: &str = "base:allocation";
/// Its number.
pub const ALLOCATION_ID: u32 = 1;
/// With a snapshot's name: the context that says what differs from it.
pub const BITMAP: &str = "qemu:dirty-bitmap:";
/// The number of the first of those that a client has chosen.
pub const FIRST_BITMAP_ID: u32 = 2;

/// What a request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Bytes.
    Read,
    /// To store the bytes that follow.
    Write,
    /// The end; there is no answer.
    Disconnect,
    /// That all answered changes are durable.
    Flush,
    /// That a range need not be kept.
    Trim,
    /// That a range reads as zeroes.
    WriteZeroes,
    /// What is known of a range.
    BlockStatus,
    /// Something else.
    Unknown(u16),
}

impl Command {
    /// Whether it changes the image.
    pub fn changes(self) -> bool {
        matches!(self, Self::Write | Self::Trim | Self::WriteZeroes)
    }

    fn of(number: u16) -> Self {
        match number {
            0 => Self::Read,
            1 => Self::Write,
            2 => Self::Disconnect,
            3 => Self::Flush,
            4 => Self::Trim,
            6 => Self::WriteZeroes,
            7 => Self::BlockStatus,
            other => Self::Unknown(other),
        }
    }
}

/// The client's number for a request, which its answer bears.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cookie(pub u64);

/// A request's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// See `command_flag`.
    pub flags: u16,
    /// What is wanted.
    pub command: Command,
    /// Whose answer it is.
    pub cookie: Cookie,
    /// Bytes from the start of the image.
    pub offset: u64,
    /// Bytes.
    pub len: u32,
}

/// Length of a request's header.
pub const REQUEST_BYTES: usize = 28;

impl Request {
    /// Reads a header; `None` when it is none.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Fields(bytes);
        if fields.u32()? != REQUEST_MAGIC {
            return None;
        }
        let (flags, command) = (fields.u16()?, Command::of(fields.u16()?));
        let (cookie, offset, len) = (Cookie(fields.u64()?), fields.u64()?, fields.u32()?);
        Some(Self { flags, command, cookie, offset, len })
    }

    /// Whether every flag is known and belongs to the command.
    pub fn has_valid_flags(&self, structured: bool) -> bool {
        let own = match self.command {
            Command::Read if structured => command_flag::DF,
            Command::WriteZeroes => command_flag::NO_HOLE | command_flag::FAST_ZERO,
            Command::BlockStatus => command_flag::REQ_ONE,
            _ => 0,
        };
        !self.has(!(own | command_flag::FUA))
    }

    /// Whether a flag is set.
    pub fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }
}

/// Appends an answer to an option.
pub fn put_answer(out: &mut Vec<u8>, option: u32, answer: u32, data: &[&[u8]]) {
    out.extend_from_slice(&OPTION_REPLY_MAGIC.to_be_bytes());
    out.extend_from_slice(&option.to_be_bytes());
    out.extend_from_slice(&answer.to_be_bytes());
    let len: usize = data.iter().map(|part| part.len()).sum();
    out.extend_from_slice(&(len as u32).to_be_bytes());
    data.iter().for_each(|part| out.extend_from_slice(part));
}

/// Appends a simple reply; the data of a successful read follows it.
pub fn put_simple(out: &mut Vec<u8>, cookie: Cookie, errno: u32) {
    out.extend_from_slice(&SIMPLE_REPLY_MAGIC.to_be_bytes());
    out.extend_from_slice(&errno.to_be_bytes());
    out.extend_from_slice(&cookie.0.to_be_bytes());
}

/// Appends the header of a structured reply's chunk, which `len` bytes follow.
pub fn put_chunk(out: &mut Vec<u8>, cookie: Cookie, flags: u16, kind: u16, len: u32) {
    out.extend_from_slice(&CHUNK_MAGIC.to_be_bytes());
    out.extend_from_slice(&flags.to_be_bytes());
    out.extend_from_slice(&kind.to_be_bytes());
    out.extend_from_slice(&cookie.0.to_be_bytes());
    out.extend_from_slice(&len.to_be_bytes());
}

/// Appends an error, with its reason where the client can read that.
pub fn put_error(out: &mut Vec<u8>, cookie: Cookie, structured: bool, problem: Problem) {
    if !structured {
        return put_simple(out, cookie, problem.errno());
    }
    let text = problem.to_string();
    put_chunk(out, cookie, chunk::DONE, chunk::ERROR, 6 + text.len() as u32);
    out.extend_from_slice(&problem.errno().to_be_bytes());
    out.extend_from_slice(&(text.len() as u16).to_be_bytes());
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn no_header_makes_the_decoder_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = Request::decode(&bytes);
            let mut marked = REQUEST_MAGIC.to_be_bytes().to_vec();
            marked.extend_from_slice(&bytes);
            prop_assert_eq!(Request::decode(&marked).is_some(), marked.len() >= REQUEST_BYTES);
        }
    }

    #[test]
    fn a_header_has_its_fields_where_the_protocol_says() {
        let mut bytes = REQUEST_MAGIC.to_be_bytes().to_vec();
        bytes.extend_from_slice(&[0, 1, 0, 6]);
        bytes.extend_from_slice(&7u64.to_be_bytes());
        bytes.extend_from_slice(&8192u64.to_be_bytes());
        bytes.extend_from_slice(&4096u32.to_be_bytes());
        let request = Request::decode(&bytes).unwrap();
        assert!(request.has(command_flag::FUA) && !request.has(command_flag::NO_HOLE));
        assert_eq!((request.command, request.cookie), (Command::WriteZeroes, Cookie(7)));
        assert_eq!((request.offset, request.len), (8192, 4096));
    }
}
