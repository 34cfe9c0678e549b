//! How many connections a process and its cores have, and who gets the last of them.

use thiserror::Error;

/// Connections of one core: bounds what unauthenticated peers can make us hold (one stream buffer and one partial payload each).
pub const CORE_CONNECTIONS_MAX: usize = 8192;

/// How far a client's connection may draw on a node's open files and on a core's connections. Other nodes may use all of them, so
/// replication and the metadata group work however many clients there are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientPriority {
    /// A connection to a data core. These are the many, as each client thread has one for each core.
    Data,
    /// A connection to the control core, with a restricted key.
    Control,
    /// A connection to the control core, with an administrator's rights.
    Administration,
}

impl ClientPriority {
    /// The use of a limit, by everybody together, up to which such a connection is admitted.
    pub const fn ceiling(self, limit: usize) -> usize {
        let reserve = match self {
            Self::Data => limit / 4,
            Self::Control => limit / 8,
            Self::Administration => limit / 16,
        };
        limit - reserve
    }
}

/// A limit that has kept a connection from being made or admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum Shortage {
    /// The process's limit on open files.
    #[error(
        "this process has too many connections for its limit of {limit} open files: raise the hard limit \
         (LimitNOFILE= in its unit, or `ulimit -n`)"
    )]
    OpenFiles { limit: usize },
    /// The bound on the connections of one core.
    #[error("a core has too many connections for its limit of {limit}")]
    Connections { limit: usize },
}
