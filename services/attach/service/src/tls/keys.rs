//! The file of pre-shared keys: lines of `USER:HEXKEY`, as `psktool` writes them and QEMU reads them. It is followed while the
//! service runs. No message repeats anything of a line, as any part of a wrong one may be a key.

use crate::Error;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use support_os::paths::read_text;

/// Bytes of the file: some ten thousand users.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Bytes of a key. A shorter one could be guessed from a recorded handshake; OpenSSL takes no longer one in all its versions.
const KEY_BYTES: RangeInclusive<usize> = 16..=256;
/// Bytes of a user's name: what every implementation of TLS has to take.
const USER_BYTES: RangeInclusive<usize> = 1..=128;
/// Time between two looks at the file. A change counts when two looks agree, so that a file is not taken while it is written.
const LOOK: Duration = Duration::from_millis(250);

/// A key. It cannot be printed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Psk(pub(super) Vec<u8>);

type Users = BTreeMap<String, Psk>;

/// What is wrong with a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum KeyLineError {
    #[error("is not USER:KEY")]
    NoColon,
    #[error("needs a user's name of {} to {} bytes before the colon", USER_BYTES.start(), USER_BYTES.end())]
    User,
    #[error("has a key that is not pairs of hexadecimal digits")]
    NotHex,
    #[error("has a key that is not {} to {} digits long", 2 * KEY_BYTES.start(), 2 * KEY_BYTES.end())]
    KeyLength,
    #[error("names a user for the second time")]
    Twice,
}

fn parse_line(line: &str) -> Result<(String, Psk), KeyLineError> {
    let (user, rest) = line.split_once(':').ok_or(KeyLineError::NoColon)?;
    let (user, digits) = (user.trim(), rest.split('#').next().unwrap_or_default().trim());
    if !USER_BYTES.contains(&user.len()) || user.contains(char::is_control) {
        return Err(KeyLineError::User);
    }
    let digits: Option<Vec<u8>> = digits.chars().map(|digit| Some(digit.to_digit(16)? as u8)).collect();
    let digits = digits.filter(|digits| digits.len().is_multiple_of(2)).ok_or(KeyLineError::NotHex)?;
    let key: Vec<u8> = digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect();
    KEY_BYTES.contains(&key.len()).then(|| (user.to_owned(), Psk(key))).ok_or(KeyLineError::KeyLength)
}

/// The users of a file, or the number of its first wrong line.
pub(super) fn parse(text: &str) -> Result<Users, (usize, KeyLineError)> {
    let mut users = Users::new();
    let lines = text.lines().map(str::trim);
    for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        let (user, key) = parse_line(line).map_err(|mistake| (number, mistake))?;
        if users.insert(user, key).is_some() {
            return Err((number, KeyLineError::Twice));
        }
    }
    Ok(users)
}

/// The users of a file, or why it cannot be used.
fn read(path: &Path) -> Result<Users, String> {
    let text = read_text(path, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
    parse(&text).map_err(|(number, mistake)| format!("line {number} {mistake}"))
}

/// The keys that are valid now.
#[derive(Clone, Default)]
pub(super) struct Keys(Arc<Shared>);

#[derive(Default)]
struct Shared {
    users: Mutex<Users>,
    changed: AtomicBool,
}

impl Keys {
    pub(super) fn of(&self, user: &str) -> Option<Psk> {
        self.0.users.lock().unwrap_or_else(PoisonError::into_inner).get(user).cloned()
    }

    pub(super) fn replace(&self, users: Users) {
        *self.0.users.lock().unwrap_or_else(PoisonError::into_inner) = users;
        self.0.changed.store(true, Ordering::Release);
    }

    fn take(&self, path: &Path, users: Users) {
        if users.is_empty() {
            tracing::warn!("{} has no key: nobody can connect over TCP", path.display());
        }
        if path.metadata().is_ok_and(|file| file.permissions().mode() & 0o004 != 0) {
            tracing::warn!("every user of this host can read the keys in {}: chmod o-r", path.display());
        }
        tracing::info!(users = users.len(), "keys for TLS are read from {}", path.display());
        self.replace(users);
    }
}

/// A file that is followed until this is dropped. A thread reads it: the loop that serves disks must not wait for one.
pub struct KeyFile {
    keys: Keys,
    /// The thread ends with it. Nobody waits for that, as the file's disk may hang.
    _follows: mpsc::Sender<()>,
}

impl KeyFile {
    /// Reads a file, which has to be valid now. Later a wrong one is logged, and leaves the keys as they were.
    pub fn follow(path: &Path) -> Result<Self, Error> {
        let what = || format!("use the keys in {}", path.display());
        let users = read(path).map_err(|why| Error::refused(what(), why))?;
        let (keys, (follows, ended)) = (Keys::default(), mpsc::channel());
        keys.take(path, users.clone());
        let (path, valid) = (path.to_owned(), keys.clone());
        let follow = move || {
            let (mut seen, mut taken) = (Ok(users.clone()), Ok(users));
            while ended.recv_timeout(LOOK) == Err(RecvTimeoutError::Timeout) {
                let before = std::mem::replace(&mut seen, read(&path));
                if seen == before && seen != taken {
                    taken = before;
                    match &taken {
                        Ok(users) => valid.take(&path, users.clone()),
                        Err(why) => tracing::warn!("the former keys stay valid: {}: {why}", path.display()),
                    }
                }
            }
        };
        let thread = std::thread::Builder::new().name("tls-keys".to_owned()).spawn(follow);
        thread.map_err(|source| Error::io(what(), source))?;
        Ok(Self { keys, _follows: follows })
    }

    /// Whether the keys have changed since this was asked last.
    pub fn has_changed(&self) -> bool {
        self.keys.0.changed.swap(false, Ordering::Acquire)
    }

    pub(super) fn keys(&self) -> Keys {
        self.keys.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "00ff10AB00ff10ab00ff10ab00ff10ab";

    #[test]
    fn a_file_is_read_as_people_save_it() {
        let text =
            format!("\u{feff}# hosts\r\n\r\nanna:{HEX}\r\n\u{feff}  Büro 1 : {HEX}  # old: 2024\nlast:{HEX}");
        let users = parse(&support_os::paths::into_text(text.into_bytes()).unwrap()).unwrap();
        assert_eq!(Vec::from_iter(users.keys()), ["Büro 1", "anna", "last"]);
        assert!(users.values().all(|key| key.0 == [0, 0xff, 0x10, 0xab].repeat(4)));
        assert!(parse("# nobody\n").unwrap().is_empty());
    }

    #[test]
    fn a_wrong_line_is_named_by_its_number() {
        for (line, mistake) in [
            (HEX.to_owned(), KeyLineError::NoColon),
            (format!(":{HEX}"), KeyLineError::User),
            (format!("{}:{HEX}", "u".repeat(129)), KeyLineError::User),
            (format!("{HEX}:bert"), KeyLineError::NotHex),
            (format!("bert:0x{HEX}"), KeyLineError::NotHex),
            (format!("bert:{HEX}0"), KeyLineError::NotHex),
            ("bert:".to_owned(), KeyLineError::KeyLength),
            (format!("bert:{}", &HEX[2..]), KeyLineError::KeyLength),
            (format!("bert:{}", HEX.repeat(17)), KeyLineError::KeyLength),
            (format!("anna:{HEX}"), KeyLineError::Twice),
        ] {
            assert_eq!(parse(&format!("anna:{HEX}\n\n{line}\n")).err(), Some((3, mistake)), "{line}");
        }
    }
}
