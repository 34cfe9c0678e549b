//! `reactor`: the environment every state machine of Drystone runs in, and its production backend.
//!
//! `env` holds the traits (Clock, Rng, Timers, Disk, Net, Mesh, Buffers; bundled as `Env`) and the
//! events that come back; `buf` the reference-counted buffers of the per-core arena. Engine, consensus
//! and client see nothing else of the world. `backend` is the production side: one loop per core on a
//! thread pinned by glommio, with its own io_uring. The simulator implements the same traits in `sim/`.
//! `session` opens and accepts connections for all of them, `frames` builds frames that carry no blocks.
//! `probe` measures network paths. `planted` is the switch for deliberate bugs.
//!
//! This room may know `wire` only. Start reading at `env`.

pub mod backend;
pub mod buf;
pub mod env;
pub mod frames;
pub mod invariant;
mod limits;
mod loop_clock;
mod planted;
mod prefetch;
mod probation;
pub mod probe;
mod retry;
pub mod session;

pub use buf::{Arena, IoBuf, NoBuffers, RawBuf};
pub use env::*;
pub use limits::{CORE_CONNECTIONS_MAX, ClientPriority, Shortage};
pub use loop_clock::{LoopClock, LoopStep, PAUSE_MS, was_paused};
pub use planted::{BUGS_CAN_BE_PLANTED, Planted};
pub use prefetch::{prefetch, prefetch_all};
pub use probation::{Probation, ProbationRule};
pub use retry::{Backoff, Retry};

/// The target of the log lines from which an outage can be understood: elections, epochs, exclusions and holds, each with its cause.
/// Services show them at the level `INFO` too.
pub const OUTAGE_LOG: &str = "outage";
/// The target of the log line that says that a process runs without io_uring. Services show it, and commands only with `-v`.
pub const BACKEND_LOG: &str = "backend";
