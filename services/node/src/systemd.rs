//! The node's unit on this host.

use crate::Error;
use std::process::{Command, Stdio};

const UNIT: &str = "drystone.service";

/// What a program prints.
pub fn output_of(program: &str, args: &[&str]) -> Result<String, Error> {
    let failed = |why: String| {
        Error::Admin(admin_cluster::Error::Program {
            program: format!("`{program} {}`", args.join(" ")),
            why,
        })
    };
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(format!("cannot be started: {error}")))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(failed(format!("failed: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

/// A property of the unit; `None` without systemd or without the unit.
pub fn property(name: &str) -> Option<String> {
    property_of(UNIT, name)
}

/// A property of any unit; `None` without systemd or without that unit.
pub fn property_of(unit: &str, name: &str) -> Option<String> {
    let text = output_of("systemctl", &["show", "--property", &format!("LoadState,{name}"), unit]).ok()?;
    let value = |name| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    value(name).filter(|_| value("LoadState") == Some("loaded")).map(str::to_owned)
}

/// Whether the node has a process, or is about to.
pub fn runs() -> bool {
    matches!(property("ActiveState").as_deref(), Some("active" | "activating"))
}

/// Starts the node, now and at boot, without waiting for it.
pub fn start() -> Result<(), Error> {
    output_of("systemctl", &["enable", "--now", "--no-block", UNIT]).map(drop)
}

/// The end of the node's log.
pub fn last_words() -> String {
    output_of("journalctl", &["--unit", UNIT, "--lines", "8", "--output", "cat"]).unwrap_or_default()
}

/// The user and group that the unit runs as.
pub fn owner() -> Option<(u32, u32)> {
    let number = |flag| output_of("id", &[flag, "drystone"]).ok()?.parse().ok();
    number("-u").zip(number("-g"))
}
