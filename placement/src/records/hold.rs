//! Who holds an image: while somebody does, nobody else may change it. Whoever takes it next gets a higher number, and from
//! then on all nodes refuse what the one before still sends.

use super::users::Program;
use serde::{Deserialize, Serialize};
use wire::{HoldNumber, SessionId};

/// Who may attach an image beside its holder, for a live migration: with its first change it takes the image.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Successor {
    /// The machine on which it runs.
    pub host: String,
    /// Until when, milliseconds since 1970.
    pub until_ms: u64,
    /// The cluster deletes the record after this many milliseconds, so its reader needs no clock. Records from before 0.4.0 lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasts_ms: Option<u64>,
}

/// Who holds an image, or did so last. The record stays when the image is given back, so that numbers only rise.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hold {
    /// Rises with each change of the holder.
    pub number: HoldNumber,
    /// It was given back: whoever never held it may change it.
    #[serde(default)]
    pub free: bool,
    /// Since when, milliseconds since 1970: for people.
    #[serde(default)]
    pub since_ms: u64,
    /// The client.
    pub session: SessionId,
    /// Its program.
    #[serde(flatten)]
    pub program: Program,
}
