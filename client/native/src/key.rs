//! Where a client's key comes from.

use crate::OwnNode;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use support_os::paths::read_bytes;
use thiserror::Error;
use wire::ClusterId;
use wire::access::{Key, KeyError, NodeSecrets};

/// Names the file of the key, or is `none`.
const FILE_VARIABLE: &str = "DRYSTONE_KEY_FILE";
/// Is the key.
const VARIABLE: &str = "DRYSTONE_KEY";
const CLIENT_FILE: &str = "/etc/drystone/client.key";
const NODE_FILE: &str = "/var/lib/drystone/secret";
/// No file of a key is longer.
const FILE_BYTES_MAX: u64 = 64 << 10;

static OF_PROCESS: OnceLock<KeySource> = OnceLock::new();

/// Why there is no key where one was named. It never shows the key.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum KeySourceError {
    /// The file cannot be read.
    #[error("cannot read the key in {}: {source}", path.display())]
    Read {
        /// Which.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// What is there is no key.
    #[error("{place} has no key: {source}")]
    Text {
        /// The file or the variable.
        place: String,
        /// Why.
        source: KeyError,
    },
    /// A key stands where the name of its file is wanted.
    #[error("that is a key, not the name of its file: put it into a file, or into {VARIABLE}")]
    KeyAsName,
}

#[derive(Clone, Debug)]
enum KeyLocation {
    None,
    Given(Result<Key, KeyError>),
    /// It has to be there.
    File(PathBuf),
    /// Either may appear later. The first is used at once; the second only when the cluster has said that it is that key's.
    IfThere(Option<PathBuf>, PathBuf),
}

/// Where a client finds its key. A file is read again twice a second: replace it, and the client changes over without a pause.
#[derive(Clone, Debug)]
pub struct KeySource(KeyLocation);

impl Default for KeySource {
    fn default() -> Self {
        Self::from_environment()
    }
}

fn read(path: &Path) -> Result<Key, KeySourceError> {
    let unreadable = |source| KeySourceError::Read { path: path.to_owned(), source };
    let mut bytes = read_bytes(path, FILE_BYTES_MAX).map_err(unreadable)?;
    // PowerShell writes UTF-16, and a key is ASCII.
    bytes.retain(|byte| !matches!(byte, 0 | 0xfe | 0xff));
    let place = || path.display().to_string();
    String::from_utf8_lossy(&bytes).parse().map_err(|source| KeySourceError::Text { place: place(), source })
}

impl KeySource {
    /// The first of these: the file that `DRYSTONE_KEY_FILE` names, the text of `DRYSTONE_KEY`, `/etc/drystone/client.key`, and
    /// the secret of this host's node for that node's cluster.
    pub fn from_environment() -> Self {
        OF_PROCESS.get().cloned().or_else(Self::named).unwrap_or_else(|| Self::or_node_file(NODE_FILE))
    }

    /// `/etc/drystone/client.key`, or else as `node_file`.
    #[doc(hidden)]
    pub fn or_node_file(path: impl Into<PathBuf>) -> Self {
        Self(KeyLocation::IfThere(Some(CLIENT_FILE.into()), path.into()))
    }

    /// What the variables say, if anything.
    #[doc(hidden)]
    pub fn named() -> Option<Self> {
        let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let given = || set(VARIABLE).map(|text| Self(KeyLocation::Given(text.to_string_lossy().parse())));
        set(FILE_VARIABLE).map(Self::file).or_else(given)
    }

    /// From now on `from_environment` gives this. Only the first call counts.
    #[doc(hidden)]
    pub fn use_in_this_process(self) {
        let _ = OF_PROCESS.set(self);
    }

    /// A file with a key, or a node's file `secret`. The name `none` means no key.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        if path == Path::new("none") {
            return Self::none();
        }
        // A pipe can be read only once.
        match path.metadata().is_ok_and(|found| !found.is_file()).then(|| read(&path)) {
            Some(Ok(key)) => Self::key(key),
            _ => Self(KeyLocation::File(path)),
        }
    }

    /// This key, for good.
    pub fn key(key: Key) -> Self {
        Self(KeyLocation::Given(Ok(key)))
    }

    /// No key: for an open cluster.
    pub fn none() -> Self {
        Self(KeyLocation::None)
    }

    /// A node's file `secret`, once it is there, and only if the cluster says that it is that node's.
    pub fn node_file(path: impl Into<PathBuf>) -> Self {
        Self(KeyLocation::IfThere(None, path.into()))
    }

    /// The same where the cluster is known to be that node's: nobody else can then pose as an open cluster. Who cannot read
    /// that file may have `/etc/drystone/client.key`.
    #[doc(hidden)]
    pub fn own_node(path: impl Into<PathBuf>) -> Self {
        Self(KeyLocation::IfThere(Some(path.into()), CLIENT_FILE.into()))
    }

    /// The default key for the cluster at these addresses. If that is the cluster of this host's node, the node's secret is used
    /// from the start, as by the command.
    pub(crate) fn for_cluster_at(self, addresses: &[SocketAddr]) -> Self {
        let is_default =
            matches!(&self.0, KeyLocation::IfThere(Some(first), _) if first == Path::new(CLIENT_FILE));
        if !is_default || self.now(None).is_some() {
            return self;
        }

        OwnNode::read().and_then(|node| node.key_for(addresses)).unwrap_or(self)
    }

    /// The file that was named, if any.
    pub fn path(&self) -> Option<&Path> {
        if let KeyLocation::File(path) = &self.0 { Some(path) } else { None }
    }

    /// Whether a key that was named can be read now.
    pub fn check(&self) -> Result<(), KeySourceError> {
        match &self.0 {
            KeyLocation::File(path) if path.to_string_lossy().parse::<Key>().is_ok() => {
                Err(KeySourceError::KeyAsName)
            }
            KeyLocation::File(path) => read(path).map(drop),
            KeyLocation::Given(Err(source)) => {
                Err(KeySourceError::Text { place: VARIABLE.to_owned(), source: *source })
            }
            KeyLocation::IfThere(Some(path), _) if path == Path::new(CLIENT_FILE) => match read(path) {
                Err(error @ KeySourceError::Text { .. }) => Err(error),
                _ => Ok(()),
            },
            KeyLocation::None | KeyLocation::Given(Ok(_)) | KeyLocation::IfThere(..) => Ok(()),
        }
    }

    /// All secrets of the node whose file this is, if it is one of this cluster.
    #[doc(hidden)]
    #[allow(clippy::disallowed_methods, reason = "the library around the client, outside the seam")]
    pub fn node_secrets(&self, cluster: ClusterId) -> Option<NodeSecrets> {
        let paths = match &self.0 {
            KeyLocation::File(path) => vec![path],
            KeyLocation::IfThere(first, second) => first.iter().chain([second]).collect(),
            KeyLocation::None | KeyLocation::Given(_) => Vec::new(),
        };
        let read = |path: &PathBuf| {
            serde_json::from_slice::<NodeSecrets>(&read_bytes(path, FILE_BYTES_MAX).ok()?).ok()
        };
        paths.into_iter().filter_map(read).find(|secrets| secrets.cluster == cluster)
    }

    /// The key as it is now, for a cluster that may not have named itself yet.
    #[doc(hidden)]
    pub fn now(&self, cluster: Option<ClusterId>) -> Option<Key> {
        match &self.0 {
            KeyLocation::None => None,
            KeyLocation::Given(key) => key.ok(),
            KeyLocation::File(path) => read(path).ok(),
            KeyLocation::IfThere(first, second) => first
                .as_deref()
                .and_then(|path| read(path).ok())
                .or_else(|| cluster.and_then(|cluster| read(second).ok().filter(|key| key.is_of(cluster)))),
        }
    }
}
