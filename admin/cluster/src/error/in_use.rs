//! Describes who has an image open, and which nodes could not be asked.

use crate::units::format_elapsed;
use placement::{ImageUser, Program};
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt;
use std::net::SocketAddr;
use support_os::deadline::wall_ms;
use wire::NodeId;

/// Why a node did not report which of its clients have images open.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Silence")]
pub enum NoReplyReason {
    /// The node's lease has expired and nothing listens at its address, so its clients have moved to another node.
    Gone,
    /// The node's lease has expired and it does not answer. Its clients move to another node shortly.
    Down,
    /// The node is up, but does not answer this host.
    Unreachable,
    /// The node was not asked.
    Skipped,
}

/// A node that did not report which of its clients have images open.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[schemars(rename = "Silent")]
pub struct SilentNode {
    /// The node's number.
    pub node: NodeId,
    /// Why its report is missing.
    pub why: NoReplyReason,
}

impl SilentNode {
    /// Whether the node may have clients that no other node reports.
    pub fn may_hide_users(&self) -> bool {
        matches!(self.why, NoReplyReason::Unreachable | NoReplyReason::Skipped)
    }
}

impl fmt::Display for SilentNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.why {
            NoReplyReason::Gone => "is down",
            NoReplyReason::Skipped => "was not asked",
            NoReplyReason::Down => "is down and could not be asked",
            NoReplyReason::Unreachable => "could not be asked: it does not answer",
        };
        write!(f, "node {} {why}", self.node)
    }
}

/// The program name that the client of a service reports.
pub const SERVICE_PROGRAM: &str = "drystone serve";

/// Whether a user is a service, not a mount or a command.
pub fn is_service(user: &ImageUser) -> bool {
    user.program.as_ref().is_some_and(|process| process.program == SERVICE_PROGRAM)
}

/// Describes a client by what it has reported about itself.
pub(crate) fn describe_client(program: Option<&Program>, address: SocketAddr) -> String {
    match program {
        Some(process) => {
            format!("{} (process {} on {}, {})", process.program, process.pid, process.host, address.ip())
        }
        None => format!("a client at {address}"),
    }
}

/// Displays who has an image open, and for how long.
pub struct DisplayUser<'a>(pub &'a ImageUser);

impl fmt::Display for DisplayUser<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.0;
        let since = format_elapsed(wall_ms().saturating_sub(user.since_ms) / 1000, "days");
        write!(f, "{}, for {since}", describe_client(user.program.as_ref(), user.address))
    }
}

/// Why a command that would pull an image away from its users is refused.
#[derive(Clone, Debug)]
pub struct InUse {
    pub image: String,
    /// The clients that have the image open.
    pub users: Vec<ImageUser>,
    /// Nodes whose clients are not known.
    pub silent: Vec<SilentNode>,
    /// Whether the command offers `--force`.
    pub may_force: bool,
}

/// The most users that a message names. Further ones are only counted.
const NAMED_MAX: usize = 5;

impl fmt::Display for InUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<String> =
            self.users.iter().take(NAMED_MAX).map(|user| DisplayUser(user).to_string()).collect();
        if !named.is_empty() {
            write!(f, "it is open: {}", named.join("; "))?;
        }
        if self.users.len() > NAMED_MAX {
            write!(f, "; and {} more", self.users.len() - NAMED_MAX)?;
        }

        let silent: Vec<String> = self.silent.iter().map(SilentNode::to_string).collect();
        if !silent.is_empty() {
            let between = if named.is_empty() { "it may be open: " } else { "; " };
            write!(f, "{between}{}", silent.join("; "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::{ImageId, SessionId};

    fn user(program: Option<placement::Program>) -> ImageUser {
        ImageUser {
            image: ImageId(7),
            session: SessionId(1),
            address: "10.0.0.7:41234".parse().unwrap(),
            node: NodeId(2),
            since_ms: wall_ms() - 180_000,
            access: None,
            snapshots: Vec::new(),
            program,
        }
    }

    #[test]
    fn users_are_named_as_well_as_they_are_known() {
        let program = placement::Program { host: "vmhost7".into(), pid: 4711, program: "qemu".into() };
        let known = DisplayUser(&user(Some(program))).to_string();
        assert_eq!(known, "qemu (process 4711 on vmhost7, 10.0.0.7), for 3 min");
        assert_eq!(DisplayUser(&user(None)).to_string(), "a client at 10.0.0.7:41234, for 3 min");
    }

    #[test]
    fn a_node_that_says_nothing_is_named_with_the_users_and_without() {
        let silent = vec![SilentNode { node: NodeId(3), why: NoReplyReason::Unreachable }];
        let mut why = InUse { image: "a".into(), users: vec![user(None); 7], silent, may_force: true };
        let text = why.to_string();
        assert!(text.contains("; and 2 more; node 3 could not be asked"), "{text}");
        why.users.clear();
        assert!(why.to_string().starts_with("it may be open: node 3 could not"), "{why}");
    }
}
