//! What follows from what the node knows. A decision gets its facts and the time as arguments, and returns what is to be done. It
//! sends nothing, so a test needs no environment. What it has to remember between two calls, such as since when a node is down,
//! is in its own type.
//!
//! The crate's documentation lists the decisions.

pub(crate) mod admission;
pub mod arbiter;
pub mod claims;
pub mod director;
pub mod expiry;
pub(crate) mod fence;
pub(crate) mod floor;
pub(crate) mod laggards;
pub(crate) mod layout;
pub(crate) mod leaps;
pub(crate) mod orphans;
pub mod reconciler;
pub(crate) mod recovery_rate;
pub(crate) mod registration;
pub(crate) mod retention;
pub(crate) mod salvage;
pub(crate) mod schedules;
pub(crate) mod secrets;
pub(crate) mod spindles;
pub(crate) mod suspects;
pub(crate) mod untrusted;

use crate::config::ControlConfig;
use crate::observe::mirror::Mirror;
use crate::observe::slices::OwnSlices;
use crate::view::View;
use wire::SessionId;

/// What a node knows of itself and of the metadata.
#[derive(Clone, Copy)]
pub(crate) struct NodeFacts<'a> {
    pub config: &'a ControlConfig,
    pub mirror: &'a Mirror,
    pub view: &'a View,
    pub slices: &'a OwnSlices,
    /// The running session.
    pub session: SessionId,
    /// The first session, which names the process.
    pub process: SessionId,
}
