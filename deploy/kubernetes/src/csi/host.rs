//! Mounts and file systems of this host.

use super::request::FileSystem;
use super::whole_files::{read_bytes, read_text};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tonic::{Result, Status};

/// A device is blank if it begins with this many zeroes. `blkid` cannot tell blank from unreadable or unknown.
const BLANK_BYTES: u64 = 1 << 20;
/// How the numbers of loop devices begin.
const LOOP_MAJOR: &str = "7:";

/// Runs a program, which succeeds with exit codes up to `code_max`.
fn run_up_to(code_max: i32, program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| Status::internal(format!("cannot run {program}: {error}")))?;
    let (out, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    match output.status.code().is_some_and(|code| code <= code_max) {
        true => Ok(out.trim().to_owned()),
        false => Err(Status::internal(format!("{program} failed: {} {}", errors.trim(), out.trim()))),
    }
}

pub fn run(program: &str, args: &[&str]) -> Result<String> {
    run_up_to(0, program, args)
}

/// A line of /proc/self/mountinfo.
pub struct Mount {
    pub target: PathBuf,
    pub kind: String,
    pub read_only: bool,
    /// The file system itself takes no writes.
    pub frozen: bool,
    /// Its own options, as opposed to those of the file system.
    options: String,
    /// Major and minor number of the file system.
    number: String,
    source: String,
}

impl Mount {
    pub fn all() -> io::Result<Vec<Self>> {
        let parse = |line: &str| {
            let fields: Vec<&str> = line.split(' ').collect();
            let [_, _, number, _, target, own, .., kind, source, shared] = fields[..] else { return None };
            let target = target
                .replace("\\040", " ")
                .replace("\\011", "\t")
                .replace("\\012", "\n")
                .replace("\\134", "\\");
            let frozen = shared.split(',').any(|option| matches!(option, "ro" | "emergency_ro" | "shutdown"));
            Some(Self {
                target: target.into(),
                kind: kind.into(),
                read_only: own.starts_with("ro"),
                frozen,
                options: own.into(),
                number: number.into(),
                source: source.into(),
            })
        };
        Ok(String::from_utf8_lossy(&read_bytes("/proc/self/mountinfo")?).lines().filter_map(parse).collect())
    }

    /// The topmost mount at a path. The path itself is not touched: its file system may have failed.
    pub fn at(path: &str) -> io::Result<Option<Self>> {
        let path = Path::new(path);
        let real = path.parent().and_then(|parent| Some(parent.canonicalize().ok()?.join(path.file_name()?)));
        Ok(Self::all()?.into_iter().rfind(|mount| Some(&mount.target) == real.as_ref()))
    }

    /// Whether it binds a device's node, rather than its file system.
    pub fn is_raw(&self) -> bool {
        matches!(&*self.kind, "devtmpfs" | "tmpfs")
    }

    /// How many errors ext4 has met since it was last checked. After one it may refuse writes although the mount still says `rw`.
    /// XFS has no such count, and fails every call instead.
    pub fn error_count(&self) -> Option<u64> {
        let device = std::fs::read_link(format!("/sys/dev/block/{}", self.number)).ok()?;
        let count = Path::new("/sys/fs/ext4").join(device.file_name()?).join("errors_count");
        read_text(count).ok()?.trim().parse().ok()
    }

    /// Whether it is this file system of Drystone's.
    pub fn is_share(&self, name: &str) -> bool {
        self.kind == "nfs4" && self.source.split_once(":/").is_some_and(|(_, path)| path == name)
    }

    /// Whether it is this device, its read-only view, or its file system.
    pub fn is_of(&self, device: &str) -> bool {
        let own = if self.is_raw() { number(&self.target) } else { Some(self.number.clone()) };
        let is = |device: &str| own.is_some() && own == number(Path::new(device));
        let may_be_view = self.is_raw() && own.as_ref().is_some_and(|own| own.starts_with(LOOP_MAJOR));
        is(device) || may_be_view && view_of(device).is_ok_and(|view| view.is_some_and(|view| is(&view)))
    }
}

/// The major and minor number of a block device, as the kernel prints them.
pub fn number(path: &Path) -> Option<String> {
    let id = path.metadata().ok().filter(|found| found.file_type().is_block_device())?.rdev();
    Some(format!("{}:{}", rustix::fs::major(id), rustix::fs::minor(id)))
}

/// Whether the kernel is known to refuse writes to a device.
pub fn is_read_only(device: &str) -> bool {
    let Some(number) = number(Path::new(device)) else { return false };
    read_text(format!("/sys/dev/block/{number}/ro")).is_ok_and(|flag| flag.trim() == "1")
}

/// The read-only loop device over a device, if it has one. The kubelet's own loop devices are writable.
pub fn view_of(device: &str) -> Result<Option<String>> {
    let found = run("losetup", &["--noheadings", "--raw", "--output=RO,NAME", "--associated", device])?;
    Ok(found.lines().find_map(|line| line.strip_prefix("1 ")).map(str::to_owned))
}

/// The same, made if it is missing. It lasts until the device is unmapped.
pub fn read_only_view(device: &str) -> Result<String> {
    match view_of(device)? {
        Some(view) => Ok(view),
        None => run("losetup", &["--read-only", "--direct-io=on", "--find", "--show", device]),
    }
}

/// Shows a staged file system or a device at a second path.
pub fn bind(source: &str, path: &str, read_only: bool, stage: Option<&Mount>) -> Result<()> {
    // With `_netdev` systemd unmounts it before it stops the network and Drystone.
    let mut options = vec!["bind", "_netdev"];
    if read_only {
        // Making it read-only clears all options that are not repeated.
        let inherited = stage.iter().flat_map(|stage| stage.options.split(','));
        options.extend(inherited.filter(|option| option.starts_with("no")).chain(["ro"]));
    }
    run("mount", &["-o", &options.join(","), source, path]).map(drop)
}

pub fn unmount(path: &str) -> Result<()> {
    while Mount::at(path)?.is_some() {
        run("umount", &[path])?;
    }
    Ok(())
}

pub fn size_bytes(device: &str) -> io::Result<i64> {
    Ok(File::open(device)?.seek(SeekFrom::End(0))?.cast_signed())
}

pub fn is_blank(device: &str) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(device)?.take(BLANK_BYTES).read_to_end(&mut start)?;
    Ok(!start.is_empty() && start == vec![0; start.len()])
}

/// Discards nothing, as a new volume has nothing to discard. Unless ext4 is told that all of the device is zeroes, the kernel
/// zeroes its inode tables later, and before Linux 6.12 those zeroes take space.
pub fn format(device: &str, kind: FileSystem, all_zeroes: bool) -> Result<()> {
    let tables = if all_zeroes { "assume_storage_prezeroed=1" } else { "lazy_itable_init,lazy_journal_init" };
    match kind {
        FileSystem::Ext4 => {
            run("mkfs.ext4", &["-qF", "-b4096", "-m0", &format!("-Enodiscard,{tables}"), device])
        }
        FileSystem::Xfs => run("mkfs.xfs", &["-qfK", "-s", "size=4096", device]),
    }
    .map(drop)
}

/// Refuses a device that holds anything but this type of `blkid`'s.
pub fn expect(device: &str, wanted: &str) -> Result<()> {
    // 2: nothing was recognised.
    let found = run_up_to(2, "blkid", &["-p", "-sTYPE", "-ovalue", device])?;
    let found = if found.is_empty() { "no known file system" } else { &found };
    match found == wanted {
        true => Ok(()),
        false => Err(Status::failed_precondition(format!(
            "the volume holds {found}, not {wanted}, and is left as it is"
        ))),
    }
}

pub fn check(device: &str, kind: FileSystem) -> Result<()> {
    match kind {
        // Up to 3: errors were corrected.
        FileSystem::Ext4 => run_up_to(3, "e2fsck", &["-p", device]).map(drop),
        FileSystem::Xfs => Ok(()),
    }
}

pub fn mount(device: &str, kind: FileSystem, flags: &[String], path: &str) -> Result<()> {
    // A clone has the UUID of its source.
    let own = if kind == FileSystem::Xfs { "_netdev,nouuid" } else { "_netdev,errors=remount-ro" };
    run("mount", &["-t", kind.name(), "-o", &[&[own.to_owned()], flags].concat().join(","), device, path])
        .map(drop)
}

/// Given the address, the kernel needs no `mount.nfs`. With its own timeouts it would take minutes to follow that address.
pub fn mount_share(server: SocketAddr, name: &str, flags: &[String], path: &str) -> Result<()> {
    let (ip, port) = (server.ip(), server.port());
    let own = format!("_netdev,vers=4.1,timeo=20,retrans=5,addr={ip},port={port}");
    let options = [&[own], flags].concat().join(",");
    run("mount", &["--internal-only", "-t", "nfs4", "-o", &options, &format!("{ip}:/{name}"), path]).map(drop)
}

/// Grows a mounted file system to its device's size.
pub fn grow(device: &str, mount: &Mount) -> Result<()> {
    match &*mount.kind {
        "xfs" => run("xfs_growfs", &["-d", &mount.target.to_string_lossy()]),
        _ => run("resize2fs", &[device]),
    }
    .map(drop)
}
