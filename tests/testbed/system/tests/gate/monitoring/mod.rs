//! What a cluster reports about itself.

mod alerts;
mod bench;
mod dangers;
mod links;
mod outage_log;
mod outages;
mod recount;
mod report;
mod slow_peers;
mod stalled_requests;
mod sums;
mod top;
