//! The parts of a primary's state. Each keeps its own invariants, causes no effect, and knows neither `Primary` nor its context.

pub(crate) mod assembly;
pub(crate) mod backfill;
pub(crate) mod charges;
pub(crate) mod damage;
pub(crate) mod divergences;
pub(crate) mod late;
pub(crate) mod members;
pub(crate) mod peering;
pub(crate) mod purging;
pub(crate) mod rebuilds;
pub(crate) mod recoveries;
pub(crate) mod reports;
pub(crate) mod scrubs;
