//! `s3_http`: S3's requests and answers.
//!
//! `connection` runs HTTP and TLS. `endpoint` takes each request through its route, its signature and its rights to one of the
//! operations, which speak to the store through `s3_gateway`. Nothing about a key or a bucket is remembered between requests.
//! `bounds` has what a client can make a gateway keep. What is not implemented is refused, and never ignored.

mod access;
mod answer;
mod bounds;
mod bucket;
mod call;
mod checksum;
mod chunked;
mod copy;
mod cors;
mod counts;
mod delete;
mod details;
mod endpoint;
mod failure;
mod form;
mod form_data;
mod lifecycle;
mod list;
mod lock;
mod multipart;
mod payload;
mod policy;
mod read;
mod request;
mod route;
mod signature;
mod tags;
mod time;
mod write;
mod xml;

pub use counts::{Counts, Figures};
pub use endpoint::Endpoint;
pub use policy::policy_flaw;

/// The decoders of what strangers send, for the fuzzer (`sim/decoders`).
pub mod internals {
    pub use crate::form::check_policy as check_form_policy;
    pub use crate::policy::{Policy, Question};
    pub use crate::request::{Request, decode, encode_path, header};
    pub use crate::route::{check_headers, route};
    pub use crate::signature::{Chain, Claim, signing_key};
    pub use crate::tags::{OBJECT_TAGS_MAX, of_header as tags_of_header, of_xml as tags_of_xml};
    pub use crate::time::{http as http_time, parse_http, parse_iso};
    pub use crate::xml::{Node, Xml};
    pub use crate::{
        bounds::Memo, checksum::Digests, chunked::Decoder, form_data::Form, payload::Payload, read::range,
    };
    pub use crate::{cors::parse as parse_cors, delete::parse as parse_delete};
    pub use crate::{lifecycle::parse as parse_lifecycle, multipart::parse as parse_parts};
}
