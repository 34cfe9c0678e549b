//! Debian boots from an image with a GPT of 512-byte sectors: first by NBD, then by vhost-user.
//!
//! That system is a host, too. Under its systemd `debian/check` runs a node and both services, and maps images that must be back
//! in the second boot. `debian/make-disk` makes the disk.

use crate::apt::{codename, own_mirror};
use crate::error::{GuestError, demand};
use crate::machine::{Host, IMAGE, Machine, Setting, make_initrd, wait_for};
use crate::prepare::{Tools, complete, install, stamp};
use crate::program::{self, as_root};
use cli_output as output;
use serde_json::json;
use std::path::{Path, PathBuf};

/// What makes the disk, and its packages.
const PROGRAMS: [(&str, &str); 3] =
    [("sfdisk", "fdisk"), ("syslinux", "syslinux"), ("/usr/lib/syslinux/mbr/gptmbr.bin", "syslinux-common")];
/// What the system has beside Debian's base.
const PACKAGES: &str = "systemd-sysv,udev,kmod,lvm2,libibverbs1,librdmacm1,libssl3,e2fsprogs,cryptsetup";
const MAKE_DISK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/debian/make-disk");
/// The disk's size at first, and what it grows by in each boot.
const DISK_BYTES: u64 = 2 << 30;
const GROWTH_BYTES: u64 = 64 << 20;
/// For the kernel. It clears pages before it reads into them, which makes QEMU forget code that was there.
pub const OPTIONS: &str =
    "console=ttyS0 loglevel=4 panic=-1 init_on_alloc=1 systemd.getty_auto=no systemd.mask=getty.target";
/// How the lines of `debian/check` begin.
pub const CHECK: &str = "check: ";

/// An initial RAM disk that finds the root file system on this device.
pub fn initrd(tools: &Tools, dir: &Path, root: &str) -> Result<PathBuf, GuestError> {
    let init = format!(
        "#!/bin/busybox sh
busybox mount -t devtmpfs dev /dev
for module in /modules/*; do busybox insmod $module; done
busybox mount -t ext4 {root} /sys && exec busybox switch_root /sys /sbin/init
"
    );
    make_initrd(tools, dir, &["virtio_blk", "ext4"], &init)
}

/// Requires of a console's text that the system has switched off in order.
pub fn check_shutdown(said: &str) -> Result<(), GuestError> {
    let trouble = ["I/O error", "EXT4-fs error", "ordering cycle", "Failed unmounting", "timed out"];
    let trouble = said.lines().find(|line| trouble.iter().any(|sign| line.contains(sign)));
    demand(trouble.is_none() && said.contains("Power down"), || format!("no clean shutdown: {trouble:?}"))
}

/// Both boots.
pub fn run(tools: &Tools, cache: &Path) -> Result<bool, GuestError> {
    install(cache, &PROGRAMS)?;
    let (base, dir, size) = (bootstrap(cache)?, cache.join("debian"), DISK_BYTES.to_string());
    let mut setting = Setting::new(tools, &dir, &size, false)?;
    let initrd = initrd(tools, &dir, "/dev/vda2")?;
    program::run(
        as_root(MAKE_DISK)
            .args([&base, &tools.kernel])
            .args([&tools.version, &size, OPTIONS])
            .current_dir(&dir),
    )?;
    // By NBD the BIOS boots the disk. By vhost-user no boot loader works without KVM, whatever the back end: QEMU does not notice that
    // another process has overwritten code which it has translated. Two processors make two queues.
    let (kernel, initrd) = (tools.kernel.to_string_lossy(), initrd.to_string_lossy());
    let direct = ["-smp", "2", "-kernel", &kernel, "-initrd", &initrd, "-append", OPTIONS];
    for (boot, way) in (1..).zip(["nbd", "vhost-user"]) {
        setting.vhost_user = way != "nbd";
        let mut host = setting.host(&dir.join(way))?;
        if boot == 1 {
            setting.fill(&host, &dir.join("disk.raw"))?;
        }
        output::line(&format!("debian: boot by {way}; its console is in {}", host.dir.display()))?;
        let mut machine = setting.boot(&host, boot, "2G", if setting.vhost_user { &direct } else { &[] })?;
        let mut seen = 0;
        let size_bytes = DISK_BYTES + u64::from(boot) * GROWTH_BYTES;
        follow(&mut machine, &mut seen, "waiting for the disk to grow")?;
        grow(&setting, &mut host, &mut machine, size_bytes)?;
        follow(&mut machine, &mut seen, &format!("the disk has {size_bytes} bytes"))?;
        wait_for("the machine to switch off", || machine.qemu.0.try_wait().ok()?)?;
        check_shutdown(&machine.said()?)?;
    }
    output::line("debian: ok")?;
    Ok(true)
}

/// The root file system as debootstrap makes it, once.
pub fn bootstrap(cache: &Path) -> Result<PathBuf, GuestError> {
    let dir = &cache.join("debootstrap");
    let root = dir.join("root");
    if stamp(dir).as_deref() != Some(PACKAGES) {
        install(cache, &[("debootstrap", "debootstrap")])?;
        eprintln!("guest: running debootstrap");
        std::fs::create_dir_all(dir).map_err(GuestError::io(format!("make {}", dir.display())))?;
        program::run(as_root("rm").args(["-rf", "--one-file-system"]).arg(&root))?;
        let flags = ["--variant=minbase", &format!("--include={PACKAGES}"), &codename()?];
        program::run(as_root("debootstrap").args(flags).arg(&root).arg(own_mirror()?))?;
        complete(dir, PACKAGES)?;
    }
    Ok(root)
}

/// Prints what the checks say, up to this line.
fn follow(machine: &mut Machine, seen: &mut usize, until: &str) -> Result<(), GuestError> {
    loop {
        let line = wait_for(&format!("the machine to say '{until}'"), || {
            let (ended, said) = (machine.qemu.0.try_wait().ok()?, machine.said().ok()?);
            let line = said.split(CHECK).nth(*seen + 1).and_then(|rest| rest.split_once('\n'));
            line.map(|(line, _)| line.trim().to_owned())
                .or(ended.map(|_| "FAILED: the machine is off".into()))
        })?;
        *seen += 1;
        demand(!line.starts_with("FAILED"), || line.clone())?;
        output::line(&line)?;
        if line == until {
            return Ok(());
        }
    }
}

/// Grows the image under the machine, as docs/use/attach.md has it for each way.
fn grow(
    setting: &Setting,
    host: &mut Host,
    machine: &mut Machine,
    size_bytes: u64,
) -> Result<(), GuestError> {
    setting.command(&["image", "resize", IMAGE, "--size", &size_bytes.to_string()])?;
    if !setting.vhost_user {
        host.service.kill();
        host.service = setting.service(&host.dir)?;
        let node = format!("disk-{IMAGE}");
        let read = format!("qemu-io {node} \"read 0 512\"");
        machine.ask(json!({ "execute": "human-monitor-command", "arguments": { "command-line": read } }))?;
        machine.ask(
            json!({ "execute": "block_resize", "arguments": { "node-name": node, "size": size_bytes } }),
        )?;
    }
    Ok(())
}
