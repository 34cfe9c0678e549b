//! `drystone`, the command: flags, tables, prompts and signals. Its program is `main.rs`.
//!
//! `cmd/` has the commands. The work is done by `admin/`, `node`, `host` and `demo`. Commands print through `output`, ask
//! through `consent`, and fail with an `Error`, which becomes a message on standard error and exit code 1 (wrong usage is 2).
//! Start reading at `cmd`.

#![forbid(unsafe_code)]

pub mod cmd;
pub mod consent;
pub mod error;
pub mod global;
pub mod mount_helper;
