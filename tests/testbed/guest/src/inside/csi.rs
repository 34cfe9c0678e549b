//! Runs the tests of deploy/kubernetes that need block devices.

use super::Context;
use crate::error::{GuestError, demand};
use crate::program;
use std::process::Command;

/// The programs, which lie beside `drystone`.
pub const DRIVER: &str = "drystone-kube";
pub const TESTS: &str = "drystone-kube-tests";

pub fn run(context: &Context, module: &str) -> Result<(), GuestError> {
    let drystone = &context.manifest.drystone;
    let mut tests = Command::new(drystone.with_file_name(TESTS));
    tests.args([module, "--ignored", "--test-threads=1"]);
    tests.env("DRYSTONE_PROGRAM", drystone).env("DRYSTONE_GUEST_DRIVER", drystone.with_file_name(DRIVER));
    let said = program::run(&mut tests)?;
    demand(!said.contains(" 0 passed"), || said.clone())
}
