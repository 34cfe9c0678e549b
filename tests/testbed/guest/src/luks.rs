//! The test of docs/operate/luks.md. The page needs systemd and udev, so it has a Debian of its own, with NVMe drives.
//!
//! `debian/make-luks` makes the root file system, and `debian/luks` is the test. It has two boots; in the second a drive is dead.

use crate::debian::{self, CHECK, OPTIONS};
use crate::drives::{self, Bus, Cache, Drive, DrivePlan};
use crate::error::{GuestError, demand};
use crate::follow::Lines;
use crate::prepare::{Tools, recreate_dir};
use crate::{machine, program, programs};
use cli_output as output;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

/// The test's name, and what it is about.
pub const NAME: &str = "the_page_on_luks_works_word_by_word";
pub const ABOUT: &str = "docs/operate/luks.md under systemd: nothing readable on the drives; closed, late, dead and retired mappings";
const MAKE_ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/debian/make-luks");
/// The drives as the page calls them, and the one that dies.
const SERIALS: [&str; 4] = ["SERIAL0", "SERIAL1", "SERIAL2", "SERIAL3"];
const DEAD: &str = "SERIAL2";
const DRIVE: DrivePlan = DrivePlan {
    serial: "",
    bus: Bus::Nvme,
    cache: Cache::Volatile,
    sector_bytes: 512,
    atomic_4k: false,
    zoned: false,
    critical_warning: 0,
    partitions: &[],
    bytes: 256 << 20,
};
/// Before a text that must not be on any drive.
const SECRET: &str = "secret: ";
/// How often the console is looked at.
const LOOK: Duration = Duration::from_millis(200);

/// Both boots, with their files in `dir`. `go_on` fails when the run is to end.
pub fn run(
    tools: &Tools,
    cache: &Path,
    dir: &Path,
    drystone: &Path,
    go_on: impl Fn() -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    let base = debian::bootstrap(cache)?;
    recreate_dir(dir)?;
    programs::keep(drystone, dir)?;
    let initrd = debian::initrd(tools, dir, "/dev/vda")?;
    program::run(program::as_root(MAKE_ROOT).arg(base).arg(&tools.version).current_dir(dir))?;
    let (mut drives, mut secrets) = (Vec::new(), Vec::new());
    for serial in SERIALS.iter().filter(|serial| **serial != DEAD).chain([&DEAD]) {
        drives.push(Drive::raw(DrivePlan { serial, ..DRIVE }, dir)?);
    }
    for console in ["console1", "console2"] {
        eprintln!("guest: boot 'luks', with {} drives", drives.len());
        let mut command = Command::new("qemu-system-x86_64");
        command.args([
            "-accel",
            "tcg",
            "-smp",
            "2",
            "-m",
            "2G",
            "-nodefaults",
            "-display",
            "none",
            "-no-reboot",
        ]);
        command.arg("-kernel").arg(&tools.kernel).arg("-initrd").arg(&initrd);
        command.args(["-append", &format!("{OPTIONS} nvme.poll_queues=1 nvme_core.multipath=N")]);
        command.args(["-serial", &format!("file:{console}"), "-drive", "file=root.raw,format=raw,if=virtio"]);
        command.args(drives::options(&drives).split_whitespace()).current_dir(dir);
        secrets.extend(boot(&mut command, &dir.join(console), &go_on)?);
        search(dir, &secrets)?;
        drives.pop();
    }
    Ok(())
}

/// Fails if any of these texts is on a drive.
fn search(dir: &Path, secrets: &[String]) -> Result<(), GuestError> {
    demand(!secrets.is_empty(), || "the test has named nothing to search for".into())?;
    let mut grep = Command::new("grep");
    grep.args(["-lF", "-e", &secrets.join("\n")]).args(SERIALS.map(|serial| format!("{serial}.raw")));
    match program::run(grep.env("LC_ALL", "C").current_dir(dir)) {
        Ok(drives) => Err(GuestError::Demand(format!("one of {secrets:?} can be read on {drives}"))),
        Err(GuestError::Program { status, .. }) if status.code() == Some(1) => {
            Ok(output::line(&format!("  ok: no drive has any of {secrets:?}"))?)
        }
        Err(error) => Err(error),
    }
}

/// Prints what the test says until the machine is off. It must have come to its end. Returns its secrets.
fn boot(
    qemu: &mut Command,
    console: &Path,
    go_on: impl Fn() -> Result<(), GuestError>,
) -> Result<Vec<String>, GuestError> {
    let mut secrets = Vec::new();
    let (mut qemu, mut lines) = (machine::start(qemu)?, Lines::of(console));
    let (mut said, mut is_done, mut is_off) = (String::new(), false, false);
    while !is_off {
        go_on()?;
        let ended = wait_for_exit(&mut qemu.0, Deadline::after(LOOK));
        is_off = ended.map_err(GuestError::io("wait for the guest"))?.is_some();
        for line in lines.new_ones()? {
            match line.split_once(CHECK).map(|(_, check)| check.trim()) {
                Some("done") => is_done = true,
                Some(check) if check.starts_with("FAILED") => return Err(GuestError::Demand(check.into())),
                Some(check) => match check.strip_prefix(SECRET) {
                    Some(secret) => secrets.push(secret.to_owned()),
                    None => output::line(&format!("  {check}"))?,
                },
                None if is_done => said.extend([&line, "\n"]),
                None => {}
            }
        }
    }
    demand(is_done, || "the machine is off before the test's end".into())?;
    // A mapping that is still in use cannot be closed.
    demand(!said.contains("FAILED") && !said.contains("still in use"), || {
        "a unit has failed to stop".into()
    })?;
    debian::check_shutdown(&said).map(|()| secrets)
}
