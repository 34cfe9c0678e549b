//! Which QEMU gets the flags, and what it can do.

use std::process::Command;

/// `MAJOR.MINOR`.
pub type Version = (u32, u32);

/// The first QEMU that has `reconnect-ms`. From 10.2 on there is no `reconnect`.
const RECONNECT_MS_SINCE: Version = (9, 2);
/// The first whose NBD client has `open-timeout`.
const OPEN_TIMEOUT_SINCE: Version = (7, 0);
/// Builds for some distributions leave it out.
const VHOST_USER_DEVICE: &str = "vhost-user-blk-pci";

/// Reads `MAJOR.MINOR`.
pub fn version(text: &str) -> Result<Version, String> {
    let mut numbers = text.split('.').map(|number| number.parse().ok());
    numbers
        .next()
        .flatten()
        .zip(numbers.next().flatten())
        .ok_or_else(|| "not MAJOR.MINOR, such as 9.2".into())
}

/// What a program prints, if it can be run.
fn output_of(program: &str, args: &[&str]) -> Option<String> {
    let output = Command::new(program).args(args).output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A QEMU. What is not known of it is taken to be as in the newest.
#[derive(Debug, Default)]
pub struct Qemu {
    version: Option<Version>,
    /// The program, if it is this host's.
    program: Option<String>,
}

impl Qemu {
    /// One that need not be installed here.
    pub fn of_version(version: Version) -> Self {
        Self { version: Some(version), program: None }
    }

    /// This host's, by its usual name or that of Red Hat's.
    pub fn installed() -> Self {
        let programs =
            [format!("qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm".to_owned()];
        let found = programs.into_iter().find_map(|program| {
            let said = output_of(&program, &["--version"])?;
            let version = said.split_whitespace().find_map(|word| version(word).ok());
            Some(Self { version, program: Some(program) })
        });
        found.unwrap_or_default()
    }

    pub(crate) fn version(&self) -> Option<Version> {
        self.version
    }

    pub(crate) fn is_installed(&self) -> bool {
        self.program.is_some()
    }

    pub(crate) fn has_reconnect_ms(&self) -> bool {
        self.version.is_none_or(|version| version >= RECONNECT_MS_SINCE)
    }

    pub(crate) fn has_open_timeout(&self) -> bool {
        self.version.is_none_or(|version| version >= OPEN_TIMEOUT_SINCE)
    }

    pub(crate) fn has_vhost_user(&self) -> bool {
        let devices = self.program.as_ref().and_then(|program| output_of(program, &["-device", "help"]));
        devices.is_none_or(|devices| devices.contains(&format!("\"{VHOST_USER_DEVICE}\"")))
    }
}
