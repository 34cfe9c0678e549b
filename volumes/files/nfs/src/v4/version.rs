//! Minor versions, and the operations that each defines.

use super::operation;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MinorVersion {
    V1 = 1,
    V2 = 2,
}

impl MinorVersion {
    pub(super) fn from_number(number: u32) -> Option<Self> {
        match number {
            1 => Some(Self::V1),
            2 => Some(Self::V2),
            _ => None,
        }
    }

    /// Whether the version defines an operation. One that is defined but not served is `NOTSUPP`; any other is `OP_ILLEGAL`.
    pub(super) fn defines(self, opcode: u32) -> bool {
        let last = match self {
            Self::V1 => operation::RECLAIM_COMPLETE,
            Self::V2 => operation::REMOVEXATTR,
        };
        (operation::ACCESS..=last).contains(&opcode)
    }
}
