//! `s3_http`: S3's requests and answers.
#![allow(dead_code, missing_docs)]

mod counts;
mod time;
mod tls;

pub use counts::{Counts, Figures};
pub use tls::{Tls, TlsError};

use std::rc::Rc;
use std::sync::Arc;

pub struct Endpoint(Vec<String>, Option<Tls>, Arc<Counts>);

impl Endpoint {
    pub fn new<S>(_store: S, domains: Vec<String>, tls: Option<Tls>, counts: Arc<Counts>) -> Self {
        Self(domains, tls, counts)
    }
}

pub async fn serve_connection(
    _stream: tokio::net::TcpStream,
    _endpoint: Rc<Endpoint>,
    _is_surplus: bool,
    _closing: impl Future<Output = ()>,
) {
}
