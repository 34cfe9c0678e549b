//! What all harnesses share: hosts in network namespaces, and the services that they start.

pub mod lan;
mod namespace;
mod service;

pub use namespace::Namespace;
pub use service::Service;
