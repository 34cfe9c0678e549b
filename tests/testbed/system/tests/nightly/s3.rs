//! S3 stores under outside suites and slow misfortunes.

mod connections;
mod http;
mod outage;
mod policies;
mod suite;
