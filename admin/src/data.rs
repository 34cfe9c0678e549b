//! The contents of images: copied in and out, scanned, erased, and sent to other clusters as streams.

pub mod footprint;
pub mod shrink;
pub mod stream;
pub mod transfer;
