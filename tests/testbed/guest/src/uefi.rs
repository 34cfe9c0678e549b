//! A machine boots by UEFI from an image that it has by vhost-user.
//!
//! Its boot file is a unified kernel image, which OVMF reads in one request, whatever limits the disk has announced. That request is
//! larger than what the service carries out at once.

use crate::error::{GuestError, demand};
use crate::machine::{Setting, make_initrd};
use crate::prepare::{FIRMWARE, Tools};
use crate::program;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

/// The test's name, and what it is about.
pub const NAME: &str = "a_machine_boots_a_large_file_by_uefi";
pub const ABOUT: &str =
    "OVMF reads a unified kernel image of 50 MiB by vhost-user, and Linux then takes the disk over";

const MAKE_DISK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/debian/make-uefi");
const DISK_SIZE: &str = "96MiB";
const MEMORY: &str = "512M";
/// What OVMF says when it cannot boot a file. It then waits in its shell for ever.
const REFUSAL: &str = "failed to load";
/// How often the console is looked at.
const LOOK: Duration = Duration::from_millis(200);

/// Prints the checksums of the noise that has come with the boot file, and of the start of the disk.
const INIT: &str = r#"#!/bin/busybox sh
/bin/busybox mount -t devtmpfs dev /dev
for module in /modules/*; do /bin/busybox insmod $module; done
while [ ! -b /dev/vda ]; do /bin/busybox sleep 1; done
echo "$(/bin/busybox md5sum < /noise) $(/bin/busybox head -c 4194304 /dev/vda | /bin/busybox md5sum)"
/bin/busybox poweroff -f
"#;

/// The boot, with its files in `dir`. `go_on` fails when the run is to end.
pub fn run(tools: &Tools, dir: &Path, go_on: impl Fn() -> Result<(), GuestError>) -> Result<(), GuestError> {
    let setting = Setting::new(tools, dir, DISK_SIZE, true)?;
    make_initrd(tools, dir, &["virtio_blk"], INIT)?;
    let mut make_disk = Command::new(MAKE_DISK);
    let checksums =
        program::run(make_disk.args([&tools.unpacked, &tools.kernel]).arg(DISK_SIZE).current_dir(dir))?;

    let host = setting.host(&dir.join("host"))?;
    setting.fill(&host, &dir.join("disk.raw"))?;

    eprintln!("guest: boot 'uefi'");
    let mut machine = setting.boot(&host, 0, MEMORY, &["-bios", FIRMWARE])?;
    let mut is_off = false;
    while !is_off {
        go_on()?;
        let ended = wait_for_exit(&mut machine.qemu.0, Deadline::after(LOOK));
        is_off = ended.map_err(GuestError::io("wait for the machine"))?.is_some();

        if let Some(refusal) = machine.said()?.lines().find(|line| line.contains(REFUSAL)) {
            return Err(GuestError::Demand(format!("the firmware says {refusal:?}")));
        }
    }

    let checksums = checksums.trim();
    demand(machine.said()?.contains(checksums), || {
        format!("the machine has not printed '{checksums}'; its console is in {}", host.dir.display())
    })
}
