//! What a client keeps about requests that have waited for long. `stall_reports` fills it in.

mod log;
mod timer;

pub(crate) use timer::SAMPLE_INTERVAL_MS;
pub use timer::StallTimer;

use log::StallLog;
use placement::stalls::Blocker;
use reactor::{ConnId, Mono};
use std::collections::BTreeMap;
use wire::ImageId;

/// Requests to one image that wait in front of the client.
#[derive(Debug)]
pub struct StallNote {
    /// The image, which need not be open.
    pub image: ImageId,
    /// Its name, for the log.
    pub name: Option<String>,
    /// Whom they wait for.
    pub blocker: Blocker,
    /// How many they are.
    pub count: u32,
    /// How long the oldest has waited.
    pub waited_ms: u64,
}

pub(crate) struct KeptNote {
    pub note: StallNote,
    pub expires: Mono,
}

/// A report with stalls that a node has been sent.
#[derive(Clone, Copy)]
pub(crate) struct SentReport {
    pub conn: ConnId,
    pub repeat_at: Mono,
}

#[derive(Default)]
pub(crate) struct Stalls {
    pub next_sample: Mono,
    pub timer: StallTimer,
    pub notes: BTreeMap<ImageId, KeptNote>,
    pub sent: Option<SentReport>,
    pub log: StallLog,
}
