//! The paths at which load balancers and probes ask whether a gateway works.

use crate::context::RequestContext;
use crate::error::Result;
use crate::request::Request;
use crate::response::Response;
use s3_gateway::KeyError;
use s3_protocol::{BeginRequest, Error};
use std::time::Duration;
use support_http::RejectReason;
use tokio::time::timeout;

/// The operation under which probes are counted and logged.
pub const HEALTH_OPERATION: &str = "Health";
/// A gateway is ready if its leader has replied this recently, or replies within this time.
const HEALTH_TIME: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Probe {
    /// Whether the process answers. A restart would not help a gateway that lacks its leader.
    Liveness,
    /// Whether requests can be served.
    Readiness,
}

impl Probe {
    pub fn of(request: &Request) -> Option<Self> {
        if request.is_host_style || !request.method.is_safe() {
            return None;
        }

        // No bucket can be named `_health`, but one can be named `minio`. Its signed requests have to reach it.
        let is_anonymous = || !request.headers.contains_key("authorization") && !request.has_signed_query();
        match request.uri.path() {
            "/_health" => Some(Self::Readiness),
            "/minio/health/live" if is_anonymous() => Some(Self::Liveness),
            "/minio/health/ready" | "/minio/health/cluster" | "/minio/health/cluster/read"
                if is_anonymous() =>
            {
                Some(Self::Readiness)
            }
            _ => None,
        }
    }

    pub async fn answer(self, ctx: &RequestContext) -> Result<Response> {
        // The refusal of a closed store reaches its clients only while a balancer takes the gateway for healthy.
        if self == Self::Readiness && !ctx.endpoint.store.is_closed() {
            if ctx.link.reject_reason == Some(RejectReason::TooManyConnections) {
                return Err(Error::SlowDown.into());
            }

            if let Some(id) = ctx.endpoint.config.condition.get().missing_master_key {
                return Err(KeyError::Crypto(s3_crypto::Error::LacksMasterKey(id)).into());
            }

            if ctx.endpoint.last_leader_reply.get().is_none_or(|time| time.elapsed() > HEALTH_TIME) {
                let probe = ctx.endpoint.begin(BeginRequest::default());
                timeout(HEALTH_TIME, probe).await.map_err(|_| Error::Unavailable)??;
            }
        }
        Ok(Self::success())
    }

    pub fn success() -> Response {
        Response::text("text/plain", "ok\n".into())
    }
}
