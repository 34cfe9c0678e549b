//! What a cluster reports about itself.

mod alerts;
mod links;
mod recount;
mod slow_peers;
mod top;
