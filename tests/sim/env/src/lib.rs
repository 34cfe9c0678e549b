//! `sim_env`: the simulated environment. The traits of `reactor::env` over virtual time and one seed.
//!
//! `universe` holds the queue of events and the cores that it feeds; `disk` and `net` are the simulated
//! devices with their faults; `env` gives a service the environment's traits over them; `trace` hashes what
//! happens. It knows `wire` and `reactor` only, so any room may use it in its own tests; whole clusters,
//! workloads and checkers are in `sim`.
//!
//! A test that plays the world itself uses `scripted` in place of the universe.
//!
//! Start reading at `universe`.

#![forbid(unsafe_code)]

pub mod clock;
pub mod disk;
pub mod env;
pub mod net;
pub mod rng;
pub mod scripted;
pub mod steps;
pub mod trace;
pub mod universe;

pub use env::SimEnv;
pub use scripted::ScriptedEnv;
pub use universe::{CoreSpec, StepOutcome, Universe};
