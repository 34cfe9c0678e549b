//! The session layer: how a framed connection gets from "connected" to "ready", for data cores, control cores and
//! clients alike.
//!
//! The side that connects has a `Link`, the side that listens a `Gate` and an `Accepted`. Each says who it is in a hello, which the
//! other checks against its own `Identity`. A caller with a secret proves it first (`proof`). There is no other way for a link to be
//! `LinkStage::Up`, or for an accepted connection to have a role. From then on the owner sends and receives by itself, and frames do not pass through here.
//! Only on a connection to a control core it has a `MetaClient` for that, and a `LeaseHolder` if it keeps a lease there.
//!
//! A `VoterChooser` says which control core to connect to. Owners decide how long to wait, and what becomes of requests in flight when a connection ends.
//! Like them, this layer knows the world only through `Env`.
//!
//! # Invariants
//!
//! - A link is up, and an accepted connection has a role, only after both hellos have passed their checks.
//! - A caller with a key says hello only to a peer that has proved that key.
//! - A node believes nothing of a caller with a key before the encrypted hello, as the first frame can be replayed.
//! - A link has one connection at a time, and a gate at most `WAITING_MAX` that are not let in yet.

mod accepted;
mod chooser;
mod cipher;
mod gate;
mod hello;
mod lease;
mod link;
mod metadata;
mod proof;
mod wait;

pub use accepted::Accepted;
pub use chooser::{Rank, VoterChooser, store_probe};
pub use cipher::{Cipher, Ciphers, MESSAGE_BYTES_MAX, TAG_BYTES};
pub use gate::{Denials, Gate, HandshakeEvent, WAITING_MAX};
pub use hello::{Greeting, Identity, Refusal, hello_frame, parse_hello};
pub use lease::{
    DRIFT_MARGIN_PERCENT, LeaseGrant, LeaseHolder, LeaseTerms, Renewal, RenewalTicket, usable_ms,
};
pub use link::{Keepalive, Link, LinkStage};
pub use metadata::{MetaClient, MetaEvent};
pub use wait::Wait;
