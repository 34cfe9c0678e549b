//! `net-rdma`: the reactor's `Transport` over RDMA (RoCE v2), for one core.
//!
//! A connection begins on TCP, over a transport beneath, and continues over a queue pair when both sides can.
//!
//! | module | job |
//! |---|---|
//! | `transport` | a core's connections: their negotiation, their completions and their ends |
//! | `link` | the protocol over one queue pair: credits, windows, fetches and order |
//! | `cards`, `closed`, `device`, `events` | the choice of a device, its memory regions, and its asynchronous events |
//! | `path`, `shared`, and the four modules of queues | the verbs |
//! | `workers` | threads that wait for the firmware, so that the core does not |
//!
//! Of these, only `link` is built without the feature `rdma`, which links libibverbs. A core's whole arena is one memory region, so
//! payloads go from the wire to the drive without a copy.
//!
//! This room may know `wire` and `reactor`. Start reading at `transport::negotiate`, then `link`.
//!
//! On each device a core has its own context, completion queue, shared receive queue and memory region. The loop polls the
//! completion queue while it spins and arms its channel before it sleeps. The protocol over the queue pair (`net-rdma/src/link/`) is a
//! state machine without verbs, tested over a model of two queue pairs that break anywhere.
//!
//! *Safety:* a peer can only *read*, and only through a memory window bound to its queue pair and to the bytes of one
//! payload, closed before the memory is used again. Without windows it can do neither, and gets all in messages. Credits
//! bound its share of the receives; a peer that stops giving them back is cut off after five seconds, one that sends
//! without having any at once. The answers that wait for one peer hold at most half of a core's buffers; one that takes them
//! in drips is cut off after thirty seconds, and after five if it holds much. Offers that nobody follows up take few places,
//! and fewer of one address. What a broken queue pair had in flight is unknown: the connection ends, and clients send again
//! as after any lost connection.
//!
//! *Encryption:* an encrypted connection stays encrypted over its queue pair, with keys that come with the offers
//! (`transport::keys`). The device then sees only ciphertext (`link::encryption`), at the price of a copy of payloads that are shared or lent.
//!
//! *Waking:* a core that sleeps is woken by the last message of what a peer sends in one turn, and not by the end of what it
//! has sent itself, unless something waits for that. Some drivers do not wake it for errors either: it looks twice a second.
//!
//! *Limit:* a large read costs one round trip more than a write into the client's memory would. `sizing` has the bounds.
//! Payloads outside the arena (a client's own memory) are copied into it once, unless the
//! client has registered their memory: then large ones are fetched from there and land there, and an answer is held back
//! until the window over its request's memory is closed. The control core speaks TCP only.

#[cfg(feature = "rdma")]
mod cards;
mod choice;
#[cfg(feature = "rdma")]
mod closed;
#[cfg(feature = "rdma")]
mod completion;
#[cfg(feature = "rdma")]
mod device;
mod error;
#[cfg(feature = "rdma")]
mod events;
#[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "used by the verbs transport only"))]
mod gid;
#[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "driven by the verbs transport only"))]
mod link;
mod offer;
#[cfg(feature = "rdma")]
mod path;
#[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "used by the verbs transport only"))]
mod peers;
#[cfg(feature = "rdma")]
mod queue_pair;
#[cfg(feature = "rdma")]
mod receive_queue;
#[cfg(feature = "rdma")]
mod send_queue;
mod settings;
#[cfg(feature = "rdma")]
mod shared;
#[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "used by the verbs transport only"))]
pub mod sizing;
#[cfg(feature = "rdma")]
mod transport;
#[cfg(feature = "rdma")]
mod work_id;
#[cfg(feature = "rdma")]
mod workers;

pub use choice::{Choice, ChoiceError, MakeTcp, Plan, TRANSPORT_VARIABLE};
#[cfg(feature = "rdma")]
pub use device::{Device, DeviceLimits, DeviceOptions, Devices};
pub use error::RdmaError;
pub use gid::{Gid, GidEntry};
pub use offer::{OFFER_BYTES, Offer, OfferError};
pub use settings::{DeviceList, DeviceSelector, Disabled, SettingError, Settings};
#[cfg(feature = "rdma")]
pub use transport::RdmaTransport;

/// What lies beneath the transport, for the fuzzer (`tests/sim/decoders`) and for peers that break the rules (`tests/testbed/guest`).
pub mod internals {
    pub use crate::link::{
        Descriptor, HEAD_BYTES, Link, MessageKind, PART_BYTES, RECEIVES, Receive, ReceiveBuffer,
        RegisteredMemory, SENDS, Span, Staging, Work, WorkBatch,
    };
    #[cfg(feature = "rdma")]
    pub use crate::{
        completion::{Completion, Transferred, WokenBy, status_text},
        queue_pair::QueuePair,
        send_queue::SendChain,
        shared::DeviceQueues,
        work_id::{WorkKind, WorkOwner, decode_work_id},
    };
}
