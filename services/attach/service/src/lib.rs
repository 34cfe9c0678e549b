//! The services of a host that uses images.
//!
//! `service` serves them by NBD, with `tls` by choice, and by vhost-user. `map` makes block devices of them, of which `device` knows
//! what the kernel shows and `record` the names and links. `snippets` says how programs are told of an image, and `recipe`
//! which way is best. `control`, `usage` and `reconnect` ask a service that runs. Nothing here prints, asks or catches signals.

#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod control;
pub mod device;
pub mod error;
pub mod map;
mod own_image;
mod process;
mod protocol;
pub mod recipe;
pub mod reconnect;
pub mod record;
mod rejections;
pub mod service;
pub mod snippets;
pub mod threading;
mod tls;
pub mod usage;

pub use error::Error;
