//! Finds the store of each request. A proxy sends requests for many stores over one connection to the shared port.

use crate::endpoint::{Endpoint, RequestIds, check_link};
use crate::error::{ErrorCode, Result};
use crate::health::Probe;
use crate::request::{Request, host_name};
use crate::response::{Body, Response};
use hyper::body::{Body as _, Incoming};
use s3_protocol::Error;
use std::rc::Rc;
use support_http::{ConnectionGroup, ConnectionState, RequestHandler, Tls};

/// The stores that one port answers for.
pub trait StoreDirectory {
    /// The store for a request's `Host` header.
    fn find(&self, authority: &str) -> Option<Rc<Endpoint>>;

    /// Whether the service is in contact with the cluster.
    fn is_ready(&self) -> bool;
}

/// Serves the connections to one port on one thread.
pub struct Router<D> {
    directory: D,
    tls: Option<Tls>,
    request_ids: RequestIds,
}

fn authority(request: &hyper::Request<Incoming>) -> &str {
    request.headers().get("host").and_then(|value| value.to_str().ok()).unwrap_or("")
}

impl<D: StoreDirectory> Router<D> {
    pub fn new(directory: D, tls: Option<Tls>) -> Self {
        Self { directory, tls, request_ids: RequestIds::new() }
    }

    /// A probe that names no store asks for the gateway as a whole, whatever state single stores are in.
    fn answer_without_store(&self, request: &Request, link: &ConnectionState) -> Result<Response> {
        let probe = Probe::of(request);
        if probe != Some(Probe::Liveness) {
            check_link(link)?;

            // A service that is cut off may not have heard of a new store, and a proxy should try another.
            if !self.directory.is_ready() {
                return Err(Error::Unavailable.into());
            }
        }

        if probe.is_some() {
            return Ok(Probe::success());
        }
        let error = ErrorCode::NoSuchBucket
            .error("no store has this host name: `drystone s3 ls` shows the endpoints");
        Err(error.field("Host", host_name(request.header("host").unwrap_or(""))))
    }
}

impl<D: StoreDirectory> RequestHandler for Router<D> {
    type Body = Body;

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    fn group_of(&self, request: &hyper::Request<Incoming>) -> ConnectionGroup {
        let endpoint = self.directory.find(authority(request));
        endpoint.map_or_else(ConnectionGroup::default, |endpoint| ConnectionGroup(endpoint.store.image().0))
    }

    async fn respond(
        self: Rc<Self>,
        request: hyper::Request<Incoming>,
        link: Rc<ConnectionState>,
    ) -> hyper::Response<Body> {
        if let Some(endpoint) = self.directory.find(authority(&request)) {
            return endpoint.respond(request, link).await;
        }

        let id = self.request_ids.next();
        let (head, body) = request.into_parts();
        let request = Request::new(head.method, head.uri, head.headers);
        let response =
            self.answer_without_store(&request, &link).unwrap_or_else(|error| error.into_response(&id));
        response.finish(&id, &link, body.is_end_stream()).into_http(Default::default())
    }
}
