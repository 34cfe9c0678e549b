//! S3 stores under outside suites and slow misfortunes.

mod http;
#[path = "../s3/http_client.rs"]
mod http_client;
mod suite;

use crate::s3_clients::rig;
