//! The operations that copy an image's data: `image import`, `image export`, `image send` and `image move`.

pub mod export;
pub mod import;
pub mod relocate;
pub mod send;
