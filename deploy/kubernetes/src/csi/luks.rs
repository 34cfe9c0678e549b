//! Encrypted volumes: a LUKS2 header in the image, and a dm-crypt device over the mapped one.
//!
//! A passphrase reaches `cryptsetup` through its standard input, and goes nowhere else.

use super::host;
use super::ids::VolumeId;
use super::names;
use super::request::Parameters;
use super::whole_files::read_text;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use tonic::{Result, Status};

/// What an image has in front of its data: room for seven key slots. Volumes' capacities depend on it, so it may not change.
pub const HEADER_BYTES: i64 = 2 << 20;
/// The unit of encryption under a file system. A raw volume keeps the `SMALL_SECTOR_BYTES` of a plain one, which its user may need.
pub const SECTOR_BYTES: i64 = 4096;
pub const SMALL_SECTOR_BYTES: i64 = 512;
/// What `blkid` calls the header.
const SIGNATURE: &str = "crypto_LUKS";
/// The entry of the node-stage Secret.
const ENTRY: &str = "passphrase";
/// Less than a pipe holds, so writing one never waits.
const PASSPHRASE_BYTES_MAX: usize = 4096;
/// The exit code of `cryptsetup` when no key slot takes the passphrase.
const WRONG_PASSPHRASE: i32 = 2;

/// It has neither `Debug` nor `Display`, so it cannot end up in a message.
pub struct Passphrase(String);

impl Passphrase {
    /// There is one if and only if the volume is encrypted.
    pub fn of(id: &VolumeId, secrets: &Parameters) -> Result<Option<Self>> {
        let refusal = match (id.encrypted, secrets.get(ENTRY)) {
            (false, None) => return Ok(None),
            (true, Some(text)) if (1..=PASSPHRASE_BYTES_MAX).contains(&text.len()) => {
                return Ok(Some(Self(text.clone())));
            }
            (true, Some(_)) => {
                format!("the {ENTRY} of volume {id} must have 1 to {PASSPHRASE_BYTES_MAX} bytes")
            }
            (true, None) => format!(
                "volume {id} is encrypted, and needs a node-stage Secret with the entry `{ENTRY}`: a StorageClass names it \
                 with csi.storage.k8s.io/node-stage-secret-name, and a PersistentVolume with nodeStageSecretRef"
            ),
            // Whoever gives one believes that the volume is encrypted.
            (false, Some(_)) => format!(
                "volume {id} has a {ENTRY}, but is not encrypted: its StorageClass lacked `encrypted: \"true\"`"
            ),
        };
        Err(Status::invalid_argument(refusal))
    }
}

/// Runs `cryptsetup` or `dmsetup`.
fn execute(program: &str, args: &[&str], passphrase: Option<&Passphrase>) -> Result<Output> {
    let cannot_run = |error: io::Error| Status::internal(format!("cannot run {program}: {error}"));
    let mut command = Command::new(program);
    // The host's udev cannot signal a program in a container, which would wait for that forever.
    command.args(args).env("DM_DISABLE_UDEV", "1");
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());

    let mut child = command.spawn().map_err(cannot_run)?;
    let written = match (child.stdin.take(), passphrase) {
        (Some(mut input), Some(Passphrase(text))) => input.write_all(text.as_bytes()),
        _ => Ok(()),
    };
    let output = child.wait_with_output().map_err(cannot_run)?;

    // A program that has failed before it read says more than the broken pipe.
    if output.status.success() {
        written.map_err(cannot_run)?;
    }
    Ok(output)
}

fn check(program: &str, output: &Output) -> Result<()> {
    if output.status.success() {
        return Ok(());
    }
    Err(Status::internal(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

fn run(program: &str, args: &[&str], passphrase: Option<&Passphrase>) -> Result<()> {
    check(program, &execute(program, args, passphrase)?)
}

/// Writes a header with a new volume key, whatever is there. Argon2 would take its memory once for each volume of a booting worker.
pub fn format(device: &str, sector_bytes: i64, passphrase: &Passphrase) -> Result<()> {
    let offset = format!("--offset={}", HEADER_BYTES / SMALL_SECTOR_BYTES);
    let sector_size = format!("--sector-size={sector_bytes}");
    let layout = ["luksFormat", "--batch-mode", "--type=luks2", &offset, &sector_size];
    let cipher = ["--cipher=aes-xts-plain64", "--key-size=512"];
    let key_slot = ["--pbkdf=pbkdf2", "--hash=sha512", "--iter-time=1000", "--key-file=-"];
    run("cryptsetup", &[&layout[..], &cipher, &key_slot, &[device]].concat(), Some(passphrase))
}

/// The dm-crypt device of a volume. One whose `cryptsetup` was killed may be over nothing.
pub struct Crypt {
    name: String,
    /// Its folder in /sys/block.
    folder: PathBuf,
}

fn name_of(id: &VolumeId) -> String {
    names::derive("drystone", &id.to_string())
}

impl Crypt {
    /// Asks the kernel, because /dev/mapper is kept by programs that may have been killed.
    pub fn find(id: &VolumeId) -> io::Result<Option<Self>> {
        if !id.encrypted {
            return Ok(None);
        }

        let name = name_of(id);
        for entry in std::fs::read_dir("/sys/block")? {
            let folder = entry?.path();
            if read_text(folder.join("dm/name")).is_ok_and(|found| found.trim_end() == name) {
                return Ok(Some(Self { name, folder }));
            }
        }
        Ok(None)
    }

    pub fn open(id: &VolumeId, device: &str, read_only: bool, passphrase: &Passphrase) -> Result<Self> {
        host::expect(device, SIGNATURE)?;
        // It may be built in or loaded already. If it is missing, `cryptsetup` says so.
        let _ = host::run("modprobe", &["dm_crypt"]);

        // With the volume key in the kernel's keyring, growing would need the passphrase again.
        let name = name_of(id);
        let mut args = vec![
            "open",
            "--type=luks",
            "--disable-keyring",
            "--allow-discards",
            "--key-file=-",
            device,
            &name,
        ];
        if read_only {
            args.push("--readonly");
        }

        let output = execute("cryptsetup", &args, Some(passphrase))?;
        if output.status.code() == Some(WRONG_PASSPHRASE) {
            return Err(Status::permission_denied(format!(
                "the passphrase does not unlock volume {id}; a clone or a restored volume needs that of its source"
            )));
        }
        check("cryptsetup", &output)?;
        Self::find(id)?.ok_or_else(|| Status::internal("cryptsetup has made no device"))
    }

    pub fn path(&self) -> String {
        format!("/dev/{}", self.folder.file_name().unwrap_or_default().to_string_lossy())
    }

    /// Whether it decrypts this device. A table that was only loaded has its device already, but gives no size.
    pub fn is_over(&self, device: &str) -> bool {
        let read = |path: PathBuf| read_text(path).ok().map(|text| text.trim().to_owned());
        let Some(number) = host::number(Path::new(device)) else { return false };
        let mut below = std::fs::read_dir(self.folder.join("slaves")).into_iter().flatten().flatten();

        below.any(|entry| read(entry.path().join("dev")).as_ref() == Some(&number))
            && read(self.folder.join("size")).is_some_and(|sectors| sectors != "0")
            && read(self.folder.join("dm/suspended")).is_some_and(|flag| flag == "0")
    }

    /// Follows the size of the device below.
    pub fn grow(&self) -> Result<()> {
        run("cryptsetup", &["resize", "--disable-keyring", &self.name], None)
    }

    /// Removes a volume's device, if it has one. Unlike `cryptsetup close`, this reads no header.
    pub fn close(id: &VolumeId) -> Result<()> {
        if !id.encrypted {
            return Ok(());
        }

        // A `cryptsetup` that was killed before it loaded the table leaves a device that has taken the name, but is not in /sys/block.
        let name = name_of(id);
        if Self::find(id)?.is_none() && !execute("dmsetup", &["info", &name], None)?.status.success() {
            return Ok(());
        }

        let output = execute("dmsetup", &["remove", "--retry", &name], None)?;
        check("dmsetup", &output).map_err(|failure| Status::failed_precondition(failure.message()))
    }
}
