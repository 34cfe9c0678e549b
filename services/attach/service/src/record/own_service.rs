//! An attach service that `drystone map watch` runs for devices which the host's own cannot serve: those of another cluster, with
//! another key, read-only, or shared with other hosts. Devices that ask for the same share one, and each has a folder for its socket.

use super::{CLUSTER, KEY_FILE, SERVICES, Store, failed, value};
use crate::Error;
use drystone::OpenMode;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use support_os::paths::{directory_of, write_durably};

/// How it opens images. Only the records of devices with such a service have this value.
const MODE: &str = "DRYSTONE_OWN_SERVICE";
const MODES: [(OpenMode, &str); 3] =
    [(OpenMode::Exclusive, "exclusive"), (OpenMode::ReadWrite, "shared"), (OpenMode::ReadOnly, "read-only")];
/// The files in its folder.
const SOCKET_FILE: &str = "nbd.sock";
const KEY_COPY: &str = "key";
/// Bytes of the digest that names its folder.
const NAME_BYTES: usize = 12;

/// What it is started with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnService {
    /// Its cluster's addresses, if they are not the host's.
    pub cluster: Option<String>,
    /// Its key, likewise.
    pub key_file: Option<PathBuf>,
    /// How it opens images.
    pub mode: OpenMode,
}

impl OwnService {
    pub(super) fn lines(&self) -> String {
        let mode = MODES.iter().find(|(mode, _)| *mode == self.mode).map_or("", |(_, name)| name);
        let mut lines = format!("{MODE}={mode}\n");
        if let Some(cluster) = &self.cluster {
            lines += &format!("{CLUSTER}={cluster}\n");
        }
        if let Some(key_file) = &self.key_file {
            lines += &format!("{KEY_FILE}={}\n", key_file.display());
        }
        lines
    }

    pub(super) fn parse(record: &str) -> Option<Self> {
        let mode = value(record, MODE)?;
        Some(Self {
            mode: MODES.iter().find(|(_, name)| *name == mode)?.0,
            cluster: value(record, CLUSTER).map(str::to_owned),
            key_file: value(record, KEY_FILE).map(PathBuf::from),
        })
    }
}

impl Store {
    /// The socket of a service. A `key` that is in no file gets one beside it, which `keep_key` writes.
    pub fn place_service(&self, service: &mut OwnService, key: Option<&str>) -> PathBuf {
        let digest = openssl::sha::sha256((service.lines() + key.unwrap_or_default()).as_bytes());
        let name: String = digest.iter().take(NAME_BYTES).map(|byte| format!("{byte:02x}")).collect();
        let dir = self.root.join(SERVICES).join(name);

        if key.is_some() {
            service.key_file = Some(dir.join(KEY_COPY));
        }
        dir.join(SOCKET_FILE)
    }

    /// Makes the folder of the service at a socket, which only root may enter.
    pub fn make_service_dir(&self, socket: &Path) -> Result<(), Error> {
        let dir = directory_of(socket);
        let services = self.root.join(SERVICES);
        std::fs::create_dir_all(&services).map_err(failed("make", &services))?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed("make", dir))
    }

    /// Writes the key of the service at a socket.
    pub fn keep_key(&self, socket: &Path, key: &str) -> Result<(), Error> {
        self.make_service_dir(socket)?;
        let path = socket.with_file_name(KEY_COPY);
        write_durably(&path, key.as_bytes(), 0o600, |_| Ok(())).map_err(failed("write", &path))
    }

    /// Removes the folder of the service at a socket, with its key.
    pub fn forget_service(&self, socket: &Path) -> Result<(), Error> {
        // The path comes from a record, which people can edit.
        let dir = directory_of(socket);
        if dir.parent() != Some(&self.root.join(SERVICES)) {
            return Ok(());
        }
        std::fs::remove_dir_all(dir).map_err(failed("remove", dir))
    }
}
