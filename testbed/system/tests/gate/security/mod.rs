//! Closed clusters: keys, rights, tokens and the audit trail.

mod audit;
mod closed;
mod keys;
mod metrics_token;
mod rights;
