//! `net-rdma`: the reactor's `Transport` over RDMA (RoCE v2), for one core.
//!
//! A connection begins on TCP, over a transport beneath, and goes on over a queue pair when both sides can
//! (`negotiate`). `link` is what a connection does once it has one, as a state machine without verbs:
//! credits, windows, fetches, order. Behind feature `rdma` (off by default, it links libibverbs) are
//! `transport`, which drives links and owns a core's connections, `endings`, how those end, `cards`, which chooses a
//! connection's device, `path`, `shared` and the four modules of queues, which are the verbs, `workers`, which waits for
//! the firmware beside the core, `events`, what a device
//! says by itself, and `device`: the device, its GID, and a core's whole buffer arena as one memory region,
//! so that payloads go wire, arena, drive without a copy.
//!
//! This room may know `wire` and `reactor`. Start reading at `negotiate`, then `link`.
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
mod completion;
#[cfg(feature = "rdma")]
mod device;
#[cfg(feature = "rdma")]
mod endings;
#[cfg(feature = "rdma")]
mod entry;
mod error;
#[cfg(feature = "rdma")]
mod events;
#[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "used by the verbs transport only"))]
mod gid;
#[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "driven by the verbs transport only"))]
mod link;
#[cfg(feature = "rdma")]
mod negotiate;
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
#[cfg(test)]
mod scene;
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
pub use device::{Device, DeviceOptions, Limits};
pub use error::RdmaError;
pub use gid::{Gid, GidEntry};
pub use offer::{OFFER_BYTES, Offer, OfferError};
pub use settings::{DeviceList, DeviceSelector, Disabled, SettingError, Settings};
#[cfg(feature = "rdma")]
pub use transport::RdmaTransport;

/// What lies beneath the transport, for the fuzzer (`sim/decoders`) and for peers that break the rules (`testbed/guest`).
pub mod internals {
    pub use crate::link::{
        Batch, Descriptor, HEAD_BYTES, Kind, Link, Memory, PART_BYTES, RECEIVES, Receive, ReceiveBuffer,
        SENDS, Span, Staging, Work,
    };
    #[cfg(feature = "rdma")]
    pub use crate::{
        completion::{Done, WokenBy, status_text},
        queue_pair::QueuePair,
        send_queue::SendChain,
        shared::Shared,
        work_id::{Owner, Request, meaning},
    };
}
