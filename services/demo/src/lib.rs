//! Clusters on one machine: for the demonstration, the benchmark and the process tests.
//!
//! `fleet` starts nodes as child processes, `fio` runs fio on images, and `story` is what `drystone demo` shows. They fail as
//! administration does, with an [`admin_cluster::Error`].

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod fio;
pub mod fleet;
pub mod story;
