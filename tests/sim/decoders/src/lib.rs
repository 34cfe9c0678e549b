//! What the fuzz targets of `tests/sim/fuzz` do with an input: each module feeds bytes to decoders that ship, and demands
//! that they end in a value that encodes to the same, or in an error.
//!
//! A library, so that ordinary tests replay the stored corpus (`tests/corpus.rs`) without the fuzzer.
#![allow(clippy::unwrap_used, reason = "an input that breaks a promise ends in a panic")]

pub mod control;
pub mod disk;
pub mod frame;
pub mod http;
pub mod meta;
pub mod nfs;
pub mod page;
pub mod proof;
pub mod raft;
pub mod rbd;
pub mod rdma;
pub mod s3;

/// Takes one input.
pub type Run = fn(&[u8]);

/// Every target: its name, which is that of its corpus, and what takes an input.
pub const TARGETS: [(&str, Run); 12] = [
    ("control", control::run),
    ("disk", disk::run),
    ("frame", frame::run),
    ("http", http::run),
    ("meta", meta::run),
    ("nfs", nfs::run),
    ("page", page::run),
    ("proof", proof::run),
    ("raft", raft::run),
    ("rbd", rbd::run),
    ("rdma", rdma::run),
    ("s3", s3::run),
];
