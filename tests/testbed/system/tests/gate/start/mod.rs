//! `drystone start`, as a user without root. `DRYSTONE_PROGRAM=/usr/bin/drystone` tests an installed program.

mod bad_input;
mod lifecycle;
mod mounts;
mod next_steps;
mod pages;
mod rig;
mod variables;
