//! Master keys, and the file that has them.
//!
//! The file has one key of 32 bytes on each line, in base64 or hexadecimal. Empty lines and those that begin with `#` are skipped.
//! The last key is the newest.

use crate::secret::{KEY_BYTES, Secret};
use crate::{CustomerKey, Error};
use base64::prelude::{BASE64_STANDARD, Engine};
use s3_protocol::KeyId;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use support_os::paths::{into_text, read_bytes};

const FILE_BYTES_MAX: u64 = 128 << 10;

/// Why a file gives no master keys. No message quotes the file.
#[derive(Debug, thiserror::Error)]
pub enum MasterKeyError {
    #[error("{0} cannot be read: {1}")]
    Unreadable(PathBuf, std::io::Error),
    #[error("line {1} of {0} is not a master key, which has 32 bytes in base64 or hexadecimal")]
    Malformed(PathBuf, usize),
    #[error("{0} has no master key")]
    Empty(PathBuf),
    #[error("{0} is too large for a file of master keys")]
    TooLarge(PathBuf),
}

#[derive(Clone)]
pub struct MasterKey {
    id: KeyId,
    pub(crate) secret: Secret,
}

impl MasterKey {
    fn new(secret: Secret) -> Self {
        Self { id: KeyId(secret.derive("master key id", &[])), secret }
    }

    pub fn generate() -> Result<Self, Error> {
        Secret::generate().map(Self::new)
    }

    fn parse(line: &str) -> Option<Self> {
        let is_hexadecimal = line.len() == 2 * KEY_BYTES;
        let bytes =
            if is_hexadecimal { hex::decode(line).ok()? } else { BASE64_STANDARD.decode(line).ok()? };
        Some(Self::new(Secret(bytes.try_into().ok()?)))
    }

    pub fn id(&self) -> KeyId {
        self.id
    }

    /// The secret, as a line of the file has it.
    pub fn to_base64(&self) -> String {
        BASE64_STANDARD.encode(self.secret.0)
    }
}

/// The keys of a file, in its order. The default has none.
#[derive(Clone, Default)]
pub struct MasterKeys(Vec<MasterKey>);

impl MasterKeys {
    pub fn read(path: &Path) -> Result<Self, MasterKeyError> {
        let unreadable = |error: std::io::Error| match error.kind() {
            ErrorKind::FileTooLarge => MasterKeyError::TooLarge(path.to_owned()),
            _ => MasterKeyError::Unreadable(path.to_owned(), error),
        };

        // `read_text` would refuse a pipe, which keeps the keys off the disk, and a comment in another encoding than UTF-8.
        let bytes = read_bytes(path, FILE_BYTES_MAX).map_err(unreadable)?;
        let in_utf8 = String::from_utf8_lossy(&bytes).into_owned();
        let text = into_text(in_utf8.into_bytes()).map_err(unreadable)?;

        Self::parse(&text, path)
    }

    pub(crate) fn parse(text: &str, path: &Path) -> Result<Self, MasterKeyError> {
        let mut keys = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.trim();
            if !line.is_empty() && !line.starts_with('#') {
                keys.push(
                    MasterKey::parse(line)
                        .ok_or_else(|| MasterKeyError::Malformed(path.to_owned(), number))?,
                );
            }
        }

        if keys.is_empty() {
            return Err(MasterKeyError::Empty(path.to_owned()));
        }
        Ok(Self(keys))
    }

    pub fn newest(&self) -> Result<&MasterKey, Error> {
        self.0.last().ok_or(Error::NoMasterKey)
    }

    pub fn find(&self, id: KeyId) -> Result<&MasterKey, Error> {
        self.0.iter().find(|key| key.id == id).ok_or(Error::LacksMasterKey(id))
    }

    /// The same bytes as keys of clients. That is how a rescue is given those.
    pub fn as_customer_keys(&self) -> impl Iterator<Item = CustomerKey> {
        self.0.iter().map(|key| CustomerKey::new(key.secret.0))
    }

    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.0.iter().map(MasterKey::id)
    }
}

/// The master keys of a service, which its threads share. The default has no file, and so never a key.
#[derive(Clone, Default)]
pub struct MasterKeyFile {
    path: Option<PathBuf>,
    keys: Arc<Mutex<Arc<MasterKeys>>>,
}

impl MasterKeyFile {
    /// It has no keys before the first `reload`.
    pub fn new(path: Option<PathBuf>) -> Self {
        Self { path, keys: Arc::default() }
    }

    /// Reads the file again. After an error the former keys stay.
    pub fn reload(&self) -> Result<(), MasterKeyError> {
        if let Some(path) = &self.path {
            let keys = Arc::new(MasterKeys::read(path)?);
            *self.keys.lock().unwrap_or_else(PoisonError::into_inner) = keys;
        }
        Ok(())
    }

    pub fn keys(&self) -> Arc<MasterKeys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(text: &str) -> Result<Vec<KeyId>, String> {
        let keys = MasterKeys::parse(text, Path::new("file")).map_err(|error| error.to_string())?;
        Ok(keys.ids().collect())
    }

    #[test]
    fn a_file_is_read_as_editors_and_openssl_write_it() {
        let key = MasterKey::generate().unwrap();
        let base64 = key.to_base64();
        let hexadecimal = hex::encode_upper(key.secret.0);

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("master.key");

        for bytes in [
            format!("{base64}\n").into_bytes(),
            format!("\u{feff}# Schlüssel\r\n\r\n  {base64} \r\n").into_bytes(),
            [b"# Schl\xfcssel\n".as_slice(), base64.as_bytes()].concat(),
            hexadecimal.into_bytes(),
        ] {
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(Vec::from_iter(MasterKeys::read(&path).unwrap().ids()), [key.id()], "{bytes:?}");
        }
    }

    #[test]
    fn a_line_that_is_no_key_is_named_and_not_quoted() {
        let key = MasterKey::generate().unwrap().to_base64();
        let message = ids(&format!("{key}\n{}\n", &key[4..])).unwrap_err();

        assert!(message.starts_with("line 2 of file") && !message.contains(&key[4..12]), "{message}");
        assert_eq!(ids("# none\n").unwrap_err(), "file has no master key");
    }
}
