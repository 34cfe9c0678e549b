//! Closed clusters: keys, rights, tokens and the audit trail.

mod audit;
mod closed;
mod crowd;
mod defaults;
mod headroom;
mod key_changes;
mod keys;
mod metrics_token;
mod open_files;
mod quotas;
mod rights;
mod sending;
mod shared_endpoint;
mod shares;
mod stall_reports;
mod tenant_keys;
mod tenants;
