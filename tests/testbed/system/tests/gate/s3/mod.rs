//! S3 stores on real clusters, with real services.

mod access_log;
mod acls;
mod clients;
mod commands;
mod connections;
mod copies;
mod encryption;
mod failover;
mod habits;
mod http;
mod http_bad_input;
mod on_demand;
mod past_access;
mod policies;
mod space;
mod temporary_keys;
