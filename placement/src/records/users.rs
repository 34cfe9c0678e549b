//! Who has images open. These keys are in no store: each node answers a range below `USERS` by itself, for the
//! clients that are connected to it. Whoever wants to know of all clients asks all nodes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use wire::{ImageId, Layer, NodeId, SessionId};

/// Prefix of [`ImageUser`] keys. Every answer begins with this very key, whose value is the number of the node that
/// answers: a node that does not know the prefix finds nothing in the store.
pub const USERS: &str = "/image-users/";

/// Prefix of the users of one image.
pub fn users_of(image: ImageId) -> String {
    format!("{USERS}{:020}/", image.0)
}

/// Key of one client's use of an image.
pub fn user_key(image: ImageId, session: SessionId) -> String {
    format!("{}{:016x}", users_of(image), session.0)
}

/// A program, as it describes itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Program {
    /// The machine on which it runs.
    pub host: String,
    /// Its process there.
    pub pid: u32,
    /// Its name.
    pub program: String,
}

/// What a client says to the node that it is connected to. If it says nothing, only its subscription shows
/// which images it has open.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Introduction {
    /// Its program.
    #[serde(flatten)]
    pub program: Program,
    /// The images that it has open, or is opening.
    pub images: Vec<ImageId>,
    /// How it has them open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub handles: Vec<Handle>,
    /// The address of the API's caller on whose behalf it acts, for the audit trail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caller: Option<IpAddr>,
}

/// An open image, the snapshot if it is one, and whether it may be written. A tuple, as a thousand must fit into one message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Handle(pub ImageId, pub Option<Layer>, pub bool);

/// The most that a client can do with an image.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// It has only snapshots open.
    Snapshots,
    /// It reads the image itself.
    Read,
    /// It may write.
    Write,
}

/// A client that has an image open.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ImageUser {
    /// The image.
    pub image: ImageId,
    /// The client.
    pub session: SessionId,
    /// Where it comes from.
    pub address: SocketAddr,
    /// The node to which it is connected.
    pub node: NodeId,
    /// Since when that node knows of it, milliseconds since 1970: for people.
    pub since_ms: u64,
    /// What it can do, if it has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<Access>,
    /// The snapshots that it has open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<Layer>,
    /// What it says of itself, if anything.
    #[serde(default, flatten, skip_serializing_if = "Option::is_none")]
    pub program: Option<Program>,
}
