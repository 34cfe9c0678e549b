//! Mounts and file systems of this host.

use super::request::FileSystem;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tonic::{Result, Status};

/// A device is blank if it begins with so many zeroes. `blkid` cannot tell blank from unreadable or unknown.
const BLANK_BYTES: u64 = 1 << 20;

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
    /// Major and minor number of the file system.
    number: String,
}

impl Mount {
    pub fn all() -> io::Result<Vec<Self>> {
        let parse = |line: &str| {
            let fields: Vec<&str> = line.split(' ').collect();
            let [_, _, number, _, target, own, .., kind, _, shared] = fields[..] else { return None };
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
                number: number.into(),
            })
        };
        Ok(String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo")?)
            .lines()
            .filter_map(parse)
            .collect())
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

    pub fn is_of(&self, device: &str) -> bool {
        let number = |path: &Path| {
            let id = path.metadata().ok().filter(|found| found.file_type().is_block_device())?.rdev();
            Some(format!("{}:{}", rustix::fs::major(id), rustix::fs::minor(id)))
        };
        let own = if self.is_raw() { number(&self.target) } else { Some(self.number.clone()) };
        own.is_some() && own == number(Path::new(device))
    }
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

/// Discards nothing, as a new volume has nothing to discard.
pub fn format(device: &str, kind: FileSystem) -> Result<()> {
    match kind {
        FileSystem::Ext4 => run(
            "mkfs.ext4",
            &["-qF", "-b4096", "-m0", "-Enodiscard,lazy_itable_init,lazy_journal_init", device],
        ),
        FileSystem::Xfs => run("mkfs.xfs", &["-qfK", "-s", "size=4096", device]),
    }
    .map(drop)
}

pub fn expect(device: &str, kind: FileSystem) -> Result<()> {
    // 2: nothing was recognised.
    let (found, wanted) = (run_up_to(2, "blkid", &["-p", "-sTYPE", "-ovalue", device])?, kind.name());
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

/// Grows a mounted file system to its device's size.
pub fn grow(device: &str, mount: &Mount) -> Result<()> {
    match &*mount.kind {
        "xfs" => run("xfs_growfs", &["-d", &mount.target.to_string_lossy()]),
        _ => run("resize2fs", &[device]),
    }
    .map(drop)
}
