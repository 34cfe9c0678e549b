//! What the guest needs from elsewhere: programs of this machine, a kernel, virtme-ng, udev. Fetched once.
//!
//! Each part is complete when its stamp is written, which happens last: an interrupted download starts over.

use crate::apt::{Apt, codename};
use crate::error::GuestError;
use crate::program;
use rustix::fs::FlockOperation;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Where a kernel comes from.
struct KernelSource {
    /// Its directory in the cache.
    dir: &'static str,
    /// The Debian release.
    suite: &'static str,
    /// How its package's name begins.
    prefix: &'static str,
    /// Where `lib/modules` is, once that is unpacked.
    base: &'static str,
}

const KERNEL: KernelSource =
    KernelSource { dir: "kernel", suite: "trixie", prefix: "linux-image-6.12", base: "root/usr" };
const OLD_KERNEL: KernelSource =
    KernelSource { dir: "kernel-6.1", suite: "bookworm", prefix: "linux-image-6.1.", base: "root" };
/// The package that depends on a release's kernel.
const KERNEL_META: &str = "linux-image-amd64";
/// Boots a kernel on the machine's own root file system. Pinned: its command line is used.
const VIRTME: &str = "virtme-ng==1.42";
/// Where kernels' modules are looked for, by us and in the guest.
const MODULES: &str = "/lib/modules";
/// Programs, on the machine and in the guest, and their packages.
const PROGRAMS: [(&str, &str); 12] = [
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("qemu-img", "qemu-utils"),
    ("depmod", "kmod"),
    ("busybox", "busybox-static"),
    ("xz", "xz-utils"),
    ("mkfs.ext4", "e2fsprogs"),
    ("rdma", "iproute2"),
    ("fio", "fio"),
    ("python3", "python3"),
    (FIRMWARE, "ovmf"),
    ("mformat", "mtools"),
    ("objcopy", "binutils"),
];
/// UEFI for QEMU.
pub const FIRMWARE: &str = "/usr/share/ovmf/OVMF.fd";
/// Packages that are only unpacked, and their release. Installed, udev would run on this machine and in every boot.
const UNPACKED: [&str; 2] = ["udev", "systemd-boot-efi"];
const UNPACKED_SUITE: &str = "bookworm";
/// Written into a part's directory when it is complete; says which version it is.
const STAMP: &str = "complete";

/// Everything that boots.
#[derive(Clone)]
pub struct Tools {
    /// The kernel.
    pub kernel: PathBuf,
    /// virtme-ng's directory.
    pub virtme: PathBuf,
    /// Where the files of udev and of systemd's UEFI stub are.
    pub unpacked: PathBuf,
    /// The kernel's version.
    pub version: String,
    /// Where `drystone` and fio's engine are, if they are not to be built.
    pub programs: Option<PathBuf>,
}

/// The directory of what is kept between runs.
pub fn cache() -> Result<PathBuf, GuestError> {
    let target = || std::env::var_os("CARGO_TARGET_DIR").map_or("target".into(), PathBuf::from);
    let dir = std::env::var_os("DRYSTONE_GUEST_CACHE").map_or_else(|| target().join("guest"), PathBuf::from);
    std::fs::create_dir_all(&dir).map_err(GuestError::io(format!("make {}", dir.display())))?;
    let dir = dir.canonicalize().map_err(GuestError::io(format!("find {}", dir.display())))?;
    // QEMU's options and the guest's command line are split at these.
    if dir.to_string_lossy().contains([',', ' ', '\'', '"']) {
        return Err(GuestError::Path(dir));
    }
    Ok(dir)
}

/// Held as long as a run uses the directory: a second one would take its files away.
pub struct CacheLock(#[allow(dead_code, reason = "locks as long as it is open")] File);

/// Locks the directory, or says that somebody else has.
pub fn lock(cache: &Path) -> Result<CacheLock, GuestError> {
    let path = cache.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(GuestError::io(format!("open {}", path.display())))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(CacheLock(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(GuestError::InUse(cache.into())),
        Err(error) => Err(GuestError::io(format!("lock {}", path.display()))(error.into())),
    }
}

/// Fetches what is missing.
pub fn prepare(cache: &Path, programs: Option<PathBuf>) -> Result<Tools, GuestError> {
    install(cache, &PROGRAMS)?;
    let (kernel, version) = kernel(cache, &KERNEL)?;
    let virtme = virtme(&cache.join("virtme"))?;
    let unpacked = unpacked(&cache.join("unpacked"))?;
    Ok(Tools { kernel, virtme, unpacked, version, programs })
}

/// The same tools with Linux 6.1, which is fetched if it is missing.
pub fn with_old_kernel(tools: &Tools, cache: &Path) -> Result<Tools, GuestError> {
    let (kernel, version) = kernel(cache, &OLD_KERNEL)?;
    Ok(Tools { kernel, version, ..tools.clone() })
}

/// Installs the programs that are missing, all in one call and from the release's backports where they are there:
/// QEMU's packages must be of one version, and one of them may be installed already, from there.
pub fn install(cache: &Path, programs: &[(&str, &str)]) -> Result<(), GuestError> {
    let missing: Vec<&str> = programs
        .iter()
        .filter(|(name, _)| program::find(name).is_none())
        .map(|(_, package)| *package)
        .collect();
    let has_pip = program::run(Command::new("python3").args(["-m", "pip", "--version"])).is_ok();
    let mut wanted = missing;
    if !has_pip {
        wanted.push("python3-pip");
    }
    if wanted.is_empty() {
        return Ok(());
    }
    if wanted.contains(&"qemu-system-x86") && !wanted.contains(&"qemu-utils") {
        wanted.push("qemu-utils");
    }
    eprintln!("guest: installing {}", wanted.join(" "));
    let (suite, backports) = (codename()?, format!("{}-backports", codename()?));
    let apt = Apt::with(&cache.join("apt-programs"), &[&suite, &backports])?;
    apt.install(&backports, &wanted)?;
    let still = programs.iter().find(|(name, _)| program::find(name).is_none());
    still.map_or(Ok(()), |(name, _)| Err(GuestError::Missing(format!("program {name}"))))
}

/// The kernel's file and version.
fn kernel(cache: &Path, source: &KernelSource) -> Result<(PathBuf, String), GuestError> {
    let dir = &cache.join(source.dir);
    let version = match stamp(dir) {
        Some(version) => version,
        None => {
            let version = fetch_kernel(dir, source)?;
            complete(dir, &version)?;
            version
        }
    };
    link_modules(&dir.join(source.base).join("lib/modules").join(&version), &version)?;
    let file = dir.join(format!("root/boot/vmlinuz-{version}"));
    if file.is_file() { Ok((file, version)) } else { Err(GuestError::Missing(file.display().to_string())) }
}

fn fetch_kernel(dir: &Path, source: &KernelSource) -> Result<String, GuestError> {
    recreate_dir(dir)?;
    eprintln!("guest: downloading a kernel");
    let apt = Apt::with(&dir.join("apt"), &[source.suite])?;
    let names = apt.depends(KERNEL_META)?;
    let package = names.iter().find(|name| name.starts_with(source.prefix));
    let package = package.ok_or_else(|| GuestError::Missing(format!("a package {}…", source.prefix)))?;
    let version = package.trim_start_matches("linux-image-").to_owned();
    unpack(&apt, &[package], dir)?;

    let depmod = program::find("depmod").ok_or_else(|| GuestError::Missing("program depmod".into()))?;
    program::run(Command::new(depmod).arg("-b").arg(dir.join(source.base)).arg(&version))?;
    Ok(version)
}

/// The directory with the files of the `UNPACKED` packages.
fn unpacked(dir: &Path) -> Result<PathBuf, GuestError> {
    let wanted = UNPACKED.join(" ");
    if stamp(dir).as_ref() != Some(&wanted) {
        recreate_dir(dir)?;
        eprintln!("guest: downloading {wanted}");
        unpack(&Apt::with(&dir.join("apt"), &[UNPACKED_SUITE])?, &UNPACKED, dir)?;
        complete(dir, &wanted)?;
    }
    Ok(dir.join("root"))
}

/// Unpacks packages into `root` in a part's directory, and removes them and apt's lists, which are not needed again.
fn unpack(apt: &Apt, packages: &[&str], dir: &Path) -> Result<(), GuestError> {
    let downloads = dir.join("packages");
    recreate_dir(&downloads)?;
    packages.iter().try_for_each(|package| apt.download(package, &downloads))?;

    let listing = || GuestError::io(format!("list {}", downloads.display()));
    for file in std::fs::read_dir(&downloads).map_err(listing())? {
        let file = file.map_err(listing())?.path();
        program::run(Command::new("dpkg-deb").arg("-x").arg(file).arg(dir.join("root")))?;
    }

    for path in [downloads, dir.join("apt")] {
        std::fs::remove_dir_all(&path).map_err(GuestError::io(format!("remove {}", path.display())))?;
    }
    Ok(())
}

/// Makes the modules visible under their usual name. What the machine itself has there is left alone.
fn link_modules(modules: &Path, version: &str) -> Result<(), GuestError> {
    let link = Path::new(MODULES).join(version);
    if std::fs::read_link(&link).is_ok_and(|to| to == modules) || (link.is_dir() && !link.is_symlink()) {
        return Ok(());
    }
    program::run(program::as_root("mkdir").args(["-p", MODULES]))?;
    program::run(program::as_root("ln").arg("-sfn").arg(modules).arg(&link)).map(|_| ())
}

fn virtme(dir: &Path) -> Result<PathBuf, GuestError> {
    if stamp(dir).as_deref() != Some(VIRTME) {
        recreate_dir(dir)?;
        eprintln!("guest: downloading {VIRTME}");
        let mut pip = Command::new("python3");
        pip.args(["-m", "pip", "install", "--quiet", "--target"]).arg(dir).arg(VIRTME);
        program::run(&mut pip)?;
        complete(dir, VIRTME)?;
    }
    Ok(dir.to_path_buf())
}

/// Which version of a part is complete.
pub fn stamp(dir: &Path) -> Option<String> {
    std::fs::read_to_string(dir.join(STAMP)).ok()
}

/// Marks a part as complete.
pub fn complete(dir: &Path, what: &str) -> Result<(), GuestError> {
    std::fs::write(dir.join(STAMP), what).map_err(GuestError::io(format!("write to {}", dir.display())))
}

/// An empty directory in place of whatever is there.
pub fn recreate_dir(dir: &Path) -> Result<(), GuestError> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(GuestError::io(format!("remove {}", dir.display()))(error));
        }
        _ => {}
    }
    std::fs::create_dir_all(dir).map_err(GuestError::io(format!("make {}", dir.display())))
}
