//! The contents of images.
//!
//! - [`transfer`] reads, writes and erases in bulk, and [`shrink`] erases what lies past a new end.
//! - [`source`] holds an image at one instant while it is read.
//! - [`footprint`] finds the blocks that an image stores, and [`changes`] those in which two snapshots differ.
//! - [`verify`] finds lost blocks, and [`lost`] tells a volume's readers about them.

pub mod changes;
pub mod footprint;
pub mod lost;
pub mod shrink;
pub mod source;
pub mod transfer;
pub mod verify;
