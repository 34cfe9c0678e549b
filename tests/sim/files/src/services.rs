//! The real decisions of `drystone serve` (the crate `election`), on models of the metadata, of hosts and of a network segment.
//!
//! `world` is one seed with its faults, `machine` a host as a service sees it, `metadata` keys and leases, `mounts` clients that
//! miss hosts, and `users` the demand for leaders.
//! Safety is checked in `machine`, where a service acts. `checks` has what must hold once the faults have ended.

mod checks;
mod machine;
mod metadata;
mod mounts;
mod users;
mod world;

pub use world::World;

/// In the parts per million that chances are given in.
const PERCENT: u32 = 10_000;
