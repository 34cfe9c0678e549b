//! The cluster's directory: its layout, its lock, and what one start records for the next.

use admin_cluster::Error;
use admin_cluster::error::at;
use admin_cluster::standalone::LOCK_FILE;
use admin_cluster::words::shell_word;
use node::config::NodeConfig;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::wait_for;
use support_os::paths::{SETTINGS_BYTES_MAX, absolute, read_bytes, write_durably};

const STATE_FILE: &str = "start.json";
const SOCKET_FILE: &str = "nbd.sock";
pub const PRIVATE_FILE: u32 = 0o600;
const PRIVATE_DIRECTORY: u32 = 0o700;
/// The size of `sun_path`, without its terminator.
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// QEMU decodes the query of an NBD URL twice, so escaping does not protect these.
const UNSAFE_IN_URL: [char; 3] = ['%', '&', ';'];
/// How long the kernel may take to release the locks and ports of processes that were killed.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
pub const RELEASE_POLL: Duration = Duration::from_millis(20);

/// An S3 access key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials {
    pub access_key: String,
    pub secret_key: String,
}

/// Keeps the secret out of logs.
impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "access key {}", self.access_key)
    }
}

/// What neither `node.toml` nor the cluster's metadata holds. Later releases may only add fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub nfs_port: Option<u16>,
    pub api_port: Option<u16>,
    /// The key that the first start has drawn, unless it was given one.
    pub credentials: Option<Credentials>,
    /// The key that was last given to a start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_credentials: Option<Credentials>,
    /// The address under which this host may mount the file system.
    pub exported_to: Option<IpAddr>,
    /// Once this is set no resource is created again, so what the user removes stays removed.
    pub provisioned: bool,
}

impl State {
    /// The key that clients are told.
    pub fn current_credentials(&self) -> Option<&Credentials> {
        self.given_credentials.as_ref().or(self.credentials.as_ref())
    }
}

/// A directory that this process has locked.
pub struct Directory {
    /// It is canonical, and printable text.
    pub path: PathBuf,
    pub state: State,
    _lock: File,
}

fn refused(path: &Path, why: impl Into<String>) -> Error {
    Error::refused(format!("start in {}", shell_word(path)), why)
}

fn unusable(path: &Path, error: &io::Error) -> Error {
    refused(path, format!("{error}. Name a directory that this user can write to"))
}

/// The path goes into `node.toml` and into lines for a shell.
fn check_printable(path: &Path) -> Result<(), Error> {
    if path.to_str().is_none_or(|text| text.contains(char::is_control)) {
        return Err(refused(path, "its path must be UTF-8 without control characters"));
    }
    Ok(())
}

fn check_empty_or_own(path: &Path) -> Result<(), Error> {
    let mut entries = std::fs::read_dir(path).map_err(|error| unusable(path, &error))?.flatten();
    let is_empty = entries.all(|entry| entry.file_name() == "lost+found");

    // Users remove lock files that they take for stale.
    let is_own = path.join(LOCK_FILE).exists()
        || read_state(path).is_ok_and(|state| state.current_credentials().is_some());
    if is_empty || is_own {
        return Ok(());
    }

    let example = shell_word(&path.join("drystone-data"));
    Err(refused(
        path,
        format!("it is not empty, and holds no cluster. Name a new directory: `drystone start {example}`"),
    ))
}

fn lock(path: &Path) -> Result<File, Error> {
    let lock_path = path.join(LOCK_FILE);
    let opened = OpenOptions::new().append(true).create(true).mode(PRIVATE_FILE).open(&lock_path);
    let file = opened.map_err(|error| unusable(path, &error))?;

    // One run under sudo would leave files that the owner cannot read.
    let owner = file.metadata().map_err(at("examine", &lock_path))?.uid();
    if owner != rustix::process::geteuid().as_raw() {
        return Err(refused(
            path,
            format!("its files belong to user {owner}. Run this command as that user"),
        ));
    }

    let locked = wait_for(RELEASE_TIMEOUT, RELEASE_POLL, |has_expired| {
        let result = flock(&file, FlockOperation::NonBlockingLockExclusive);
        (has_expired || result != Err(Errno::WOULDBLOCK)).then_some(result)
    });
    match locked {
        Ok(()) => Ok(file),
        Err(Errno::WOULDBLOCK) => {
            let env = shell_word(&path.join("env"));
            Err(refused(
                path,
                format!("its cluster is already running. Use it with `. {env}`, or stop it first"),
            ))
        }
        Err(errno) => Err(at("lock", &lock_path)(errno.into())),
    }
}

fn read_state(path: &Path) -> Result<State, Error> {
    let file = path.join(STATE_FILE);
    match read_bytes(&file, SETTINGS_BYTES_MAX) {
        // The state is written before `node.toml`, so a cluster without it has lost it.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            Ok(State { provisioned: path.join("node.toml").exists(), ..State::default() })
        }
        Err(error) => Err(at("read", &file)(error)),
        // The parser's message could quote the secret.
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|_| {
            refused(path, format!("{STATE_FILE} is damaged. Remove it: that loses only the choice of ports and the saved S3 key"))
        }),
    }
}

pub fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(path)
}

/// Replaces a file that only its owner may read. An unchanged one is left alone, which needs no free space.
pub fn write_private(path: &Path, text: &str) -> Result<(), Error> {
    if read_bytes(path, SETTINGS_BYTES_MAX).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    write_durably(path, text.as_bytes(), PRIVATE_FILE, |_| Ok(())).map_err(at("write", path))
}

impl Directory {
    /// Creates the directory if it is missing. One that holds anything but a cluster is refused untouched.
    pub fn open(given: &Path) -> Result<Self, Error> {
        check_printable(&absolute(given)?)?;
        if given.exists() && !given.is_dir() {
            return Err(refused(
                given,
                "it is not a directory. Name a new directory, and any disk with --disk",
            ));
        }

        let created = create_private_directory(given).and_then(|()| given.canonicalize());
        let path = created.map_err(|error| unusable(given, &error))?;
        check_printable(&path)?;
        check_empty_or_own(&path)?;

        let lock = lock(&path)?;
        Ok(Self { state: read_state(&path)?, path, _lock: lock })
    }

    pub fn save_state(&self) -> Result<(), Error> {
        write_private(&self.path.join(STATE_FILE), &(serde_json::to_string_pretty(&self.state)? + "\n"))
    }

    pub fn config_file(&self) -> PathBuf {
        self.path.join("node.toml")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.path.join("node")
    }

    pub fn disk_file(&self) -> PathBuf {
        self.path.join("disk")
    }

    pub fn env_file(&self) -> PathBuf {
        self.path.join("env")
    }

    /// The files with secrets. They are created private, but a copy or an archive may have lost that.
    pub fn secret_files(&self, config: &NodeConfig) -> Vec<PathBuf> {
        let mut files =
            vec![node::secrets::path(&config.data_dir), self.path.join(STATE_FILE), self.env_file()];
        files.extend(config.metrics_token_file.clone());
        files
    }

    /// Makes a private directory for the attach service's socket, and returns the socket's path. It is the same at each start.
    /// The directory is never removed: another user could take its name while QEMU waits to reconnect.
    pub fn prepare_socket(&self, config: &NodeConfig) -> Result<PathBuf, Error> {
        let fits = |dir: &PathBuf| {
            let longest = attach_service::service::pages_socket(&dir.join(SOCKET_FILE));
            longest.as_os_str().len() <= SOCKET_PATH_BYTES_MAX
                && !dir.to_string_lossy().contains(UNSAFE_IN_URL)
        };
        let name = format!("drystone-{}-{}", config.cluster, config.control.port());
        let preferred = [self.path.join("run"), absolute(&std::env::temp_dir())?.join(&name)];
        let dir = preferred.into_iter().find(fits).unwrap_or_else(|| Path::new("/tmp").join(&name));

        create_private_directory(&dir).map_err(at("create", &dir))?;
        let found = dir.symlink_metadata().map_err(at("examine", &dir))?;
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() {
            let why = format!("{} is not this user's own directory. Remove it", shell_word(&dir));
            return Err(refused(&self.path, why));
        }
        Ok(dir.join(SOCKET_FILE))
    }
}
