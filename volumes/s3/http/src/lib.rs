//! S3's requests and responses.
//!
//! `support_http` runs HTTP and TLS. `router` finds the store, and its `endpoint` routes, authenticates and authorizes each request, and hands it to one of the
//! operations, which reach the store through `s3_gateway`. Nothing about a key or a bucket is remembered between requests.
//! `bounds` limits what a client can make a gateway keep. What would change something and is not implemented is refused, and never ignored.

#![forbid(unsafe_code)]

mod access;
mod access_log;
mod access_log_fields;
mod acl;
mod bounds;
mod bucket;
mod checksum;
mod chunked;
mod condition;
mod context;
mod copy;
mod cors;
mod credentials;
mod delete;
mod details;
mod encryption;
mod endpoint;
mod error;
mod form;
mod form_data;
mod form_policy;
mod health;
mod lifecycle;
mod list;
mod list_buckets;
mod lock;
mod metrics;
mod multipart;
mod payload;
mod permissions;
mod policy;
mod presign;
mod proxy;
mod read;
mod request;
mod response;
mod route;
mod router;
mod signature;
mod sts;
mod tags;
mod time;
mod write;
mod xml;

pub use access_log::AccessLogSink;
pub use acl::AclSettings;
pub use condition::{SharedCondition, SpaceLimit, StoreCondition};
pub use endpoint::{Endpoint, EndpointConfig};
pub use health::HEALTH_OPERATION;
pub use metrics::{EndpointCounters, EndpointStats};
pub use permissions::{PUBLIC_ACCESS_BLOCK, access_documents, is_public};
pub use policy::policy_error;
pub use presign::{PresignedGet, attachment};
pub use proxy::{DoubtfulPolicies, TrustedProxies};
pub use request::host_name;
pub use router::{Router, StoreDirectory};
pub use signature::PRESIGNED_S_MAX;

/// The decoders of untrusted input, for the fuzzer (`tests/sim/decoders`), and the list of operations.
pub mod internals {
    pub use crate::bounds::MemoCache;
    pub use crate::checksum::Digests;
    pub use crate::chunked::ChunkDecoder;
    pub use crate::cors::parse as parse_cors;
    pub use crate::credentials::SessionToken;
    pub use crate::delete::parse as parse_delete;
    pub use crate::form_data::FormDecoder;
    pub use crate::form_policy::check as check_form_policy;
    pub use crate::lifecycle::parse as parse_lifecycle;
    pub use crate::multipart::parse as parse_parts;
    pub use crate::payload::Payload;
    pub use crate::policy::{AccessRequest, NamedVersion, Policy};
    pub use crate::read::resolve_range;
    pub use crate::request::{Request, decode, encode_path, header};
    pub use crate::route::{check_headers, operation_names, route};
    pub use crate::signature::{Authorization, SignatureChain, signing_key};
    pub use crate::tags::{OBJECT_TAGS_MAX, from_header as tags_from_header, from_xml as tags_from_xml};
    pub use crate::time::{http as http_time, parse_http, parse_iso};
    pub use crate::xml::{Element, XmlWriter};
}
