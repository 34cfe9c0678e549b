//! S3 stores under outside suites and slow misfortunes.

mod http;
mod suite;
