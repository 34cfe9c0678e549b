//! `api`: the HTTP API of `drystone serve`, and its page.
//!
//! One thread answers HTTP (`server`, `site`) and never waits for the cluster. Whatever calls the cluster runs on a thread of its
//! own, with the caller's key: a `viewer` checks a key and follows the metadata for it, `answers` reads, and `tasks` changes.
//! Start reading at `routes`, which joins `reads` and the operations of `admin/` into one list; `openapi` describes that.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod answer;
mod answers;
mod cipher;
mod command;
pub mod console;
mod downloads;
mod fields;
mod guard;
mod openapi;
mod outage;
mod page;
mod paging;
mod rates;
mod reads;
mod route;
mod routes;
mod seal;
mod server;
mod service;
mod sessions;
mod shared_requests;
mod shared_sessions;
mod site;
mod status;
mod streams;
mod tasks;
mod viewer;
mod workers;

pub use routes::command_of;
pub use server::{Server, Settings};
