//! Recognises a cluster that `drystone start` runs, so that hints do not send its user to systemd.

use crate::words::shell_word;
use std::path::{Path, PathBuf};
use support_os::paths::directory_of;

/// It is the first file that `drystone start` creates, and marks the directory as a cluster's.
pub const LOCK_FILE: &str = "drystone.lock";

/// The subcommands that `drystone start` runs.
pub const SERVICES: [&str; 3] = ["node", "serve", "attach"];

/// The cluster's directory, if `DRYSTONE_CONFIG` points into one.
pub fn directory() -> Option<PathBuf> {
    let config = PathBuf::from(std::env::var_os("DRYSTONE_CONFIG")?);
    let directory = directory_of(&config);
    directory.join(LOCK_FILE).exists().then(|| directory.to_owned())
}

/// The previous and the current log of a service.
pub fn log_files(directory: &Path, service: &str) -> [PathBuf; 2] {
    ["log.old", "log"].map(|extension| directory.join("logs").join(service).with_extension(extension))
}

/// The command that runs this host's services, if there is such a directory.
pub fn start_command() -> Option<String> {
    Some(format!("drystone start {}", shell_word(&directory()?)))
}

/// The line that starts `drystone attach` on this host.
pub fn start_attach() -> String {
    start_command().unwrap_or_else(|| "systemctl enable --now drystone-attach".to_owned())
}

/// Warns that an address which was printed for other hosts is a loopback address. `setting` is what changes it under systemd.
pub fn loopback_warning(setting: &str) -> String {
    let remedy = match start_command() {
        Some(command) => format!("restart with `{command} --address IP`"),
        None => format!("change {setting}"),
    };
    format!("other hosts cannot reach this loopback address: {remedy}")
}
