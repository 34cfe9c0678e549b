//! The operations that the transport has in the ring, and the user data by which their completions find their owners.

/// The operation is stored above the index of its owner.
const OP_SHIFT: u32 = u32::BITS;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SocketOp {
    Accept = 1,
    Connect = 2,
    Recv = 3,
    Send = 4,
    ZeroCopySend = 5,
}

impl SocketOp {
    /// `owner` is the index of a listener or of a zero-copy send, or the slot of a connection.
    pub(crate) fn user_data(self, owner: u32) -> u64 {
        (self as u64) << OP_SHIFT | u64::from(owner)
    }

    /// The operation and its owner.
    #[inline]
    pub(crate) fn decode(user_data: u64) -> Option<(Self, u32)> {
        let op = match user_data >> OP_SHIFT {
            1 => Self::Accept,
            2 => Self::Connect,
            3 => Self::Recv,
            4 => Self::Send,
            5 => Self::ZeroCopySend,
            _ => return None,
        };
        Some((op, user_data as u32))
    }
}
