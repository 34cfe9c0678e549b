//! `drystone_fio`: Drystone as an I/O engine of fio, loaded with
//! `--ioengine=external:…/libdrystone_fio.so --image=NAME`. `docs/use/fio.md` is its manual.
//!
//! `layout` holds what is known about fio's memory (facts about its binary interface), and `hooks` the C
//! functions that fio calls. `options` has the engine's own options, `stock` reads fio's, and `rules` says which of
//! those are refused. `job` is what a job does with the client library, `target` how it finds the cluster, and `ending`
//! when it stops waiting. A client lives in the job's own thread or process: submission makes no system call, and
//! reaping makes one that submits and waits at once.
//!
//! This room may know `client/native` only. Start reading at `hooks`.

mod ending;
mod hooks;
mod job;
mod layout;
mod options;
mod rules;
mod stock;
mod target;

pub use hooks::get_ioengine;
