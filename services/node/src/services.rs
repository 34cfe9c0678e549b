//! The units that serve a cluster's images, file systems and stores on this host, beside the node's own.

use crate::{Error, systemd};

const UNITS: [&str; 2] = ["drystone-serve.service", "drystone-attach.service"];

/// The line with which a person does what [`enable`] does.
pub const ENABLE_LINE: &str = "systemctl enable --now drystone-serve drystone-attach";
/// What [`enable`] brings about, for plans and results.
pub const EFFECT: &str =
    "drystone-serve (NFS, S3, the console) and drystone-attach (images for this host) run now and at boot";

/// The state of both units together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServicesState {
    /// The host lacks systemd or one of the units.
    NotInstalled,
    /// One of them does not run, or would not after a reboot.
    Disabled,
    /// Both run, now and at boot.
    Enabled,
}

/// Asks systemd about the units.
pub fn state() -> ServicesState {
    let mut state = ServicesState::Enabled;
    for unit in UNITS {
        let Some(at_boot) = systemd::property_of(unit, "UnitFileState") else {
            return ServicesState::NotInstalled;
        };
        if at_boot != "enabled" || systemd::property_of(unit, "ActiveState").as_deref() != Some("active") {
            state = ServicesState::Disabled;
        }
    }
    state
}

/// Refuses a host on which [`enable`] cannot work.
pub fn check_installed() -> Result<(), Error> {
    if state() == ServicesState::NotInstalled {
        let why = format!("it needs {}: install the package, or leave out --serve", UNITS.join(" and "));
        return Err(Error::refused("serve from this host", why));
    }
    Ok(())
}

/// Starts the units, now and at boot. With `wait`, it returns when they serve.
pub fn enable(wait: bool) -> Result<(), Error> {
    let mut args = vec!["enable", "--now"];
    if !wait {
        args.push("--no-block");
    }
    args.extend(UNITS);

    systemd::output_of("systemctl", &args).map(drop)
}
