//! What the node tells people and their tools: its HTTP pages with the metrics, and the log of outages.

mod denials;
mod layout_metrics;
mod link_metrics;
pub(crate) mod metrics;
mod nvme_metrics;
pub(crate) mod outages;
pub(crate) mod pages;
pub(crate) mod problem_metrics;
mod space_metrics;
