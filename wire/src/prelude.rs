//! The first 12 bytes of a frame: all that peers of different protocol versions understand of each other.
//!
//! Magic, checksum, kind, flags, status, version lie at the same places in every version, so that each side can
//! say which one it speaks. Everything behind them may change.

use crate::frame::{MAGIC, PROTOCOL_VERSION};
use crate::layout::Field;
use crate::{FrameKind, Header, HeaderError, Status};

/// How many bytes mean the same in every version.
pub const PRELUDE_BYTES: usize = VERSION_FIELD.end();

const MAGIC_FIELD: Field<u32> = Field::at(0);
const VERSION_FIELD: Field<u8> = Field::at(11);

/// Refuses foreign protocols from the first 4 bytes on and other versions from the first 12 on: another version's
/// header may be shorter than ours, and then the rest of it never comes.
pub fn check(bytes: &[u8]) -> Result<(), HeaderError> {
    let magic = MAGIC_FIELD.get(bytes);
    if bytes.len() >= MAGIC_FIELD.end() && magic != MAGIC {
        return Err(HeaderError::Magic(magic));
    }

    let version = VERSION_FIELD.get(bytes);
    if bytes.len() >= VERSION_FIELD.end() && version != PROTOCOL_VERSION {
        return Err(HeaderError::Protocol(version));
    }
    Ok(())
}

/// What a listener answers to a peer of another version before it closes the connection. The peer understands no
/// more of it than its prelude, which says what this side speaks.
pub fn farewell() -> Header {
    Header { status: Status::WrongVersion, ..Header::new(FrameKind::Hello, 0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BlockCrcs;

    #[test]
    fn a_prelude_is_judged_by_as_many_bytes_as_there_are() {
        let mut bytes = Vec::new();
        farewell().encode_into(&BlockCrcs::default(), &mut bytes);
        assert_eq!(bytes[10], Status::WrongVersion as u8);
        assert!((0..=bytes.len()).all(|len| check(&bytes[..len]).is_ok()));
        bytes[11] = 9;
        let cut = |len: usize| check(&bytes[..len]);
        assert_eq!([cut(11), cut(12)], [Ok(()), Err(HeaderError::Protocol(9))]);
        bytes[0] = b'X';
        assert_eq!(check(&bytes[..3]), Ok(()));
        assert!(matches!(check(&bytes[..4]), Err(HeaderError::Magic(_))));
    }
}
