//! Changes keys of a configuration file and keeps the rest, comments included.

use super::{ConfigError, ConfigFile, Voter, is_same_path};
use crate::Error;
use rustix::fs::{FlockOperation, flock};
use std::fs::{File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use support_os::paths::{open_directory_of, write_durably};
use toml_edit::{Array, DocumentMut, InlineTable, Item, TableLike, Value};
use wire::DiskUuid;

/// Allows the node to write to its file. A comment, because older versions refuse keys that they do not know.
const FOLLOWS: &str = "# The running node keeps cluster.voters up to date while this line is here.";
/// Begins the comment on a disk that was retired. Its identity and its path follow.
const RETIRED: &str = "# Retired, and skipped by `drystone cluster join`: ";
/// How many of those comments are kept.
const RETIRED_MAX: usize = 256;

/// The text of a configuration.
#[derive(Clone)]
pub struct Document {
    toml: DocumentMut,
    path: PathBuf,
}

impl Document {
    /// From text; `path` is named in errors.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let failed = |message| ConfigError::Parse { path: path.into(), message };
        ConfigFile::parse(text).map_err(failed)?;
        Ok(Self { toml: text.parse().map_err(|error| failed(format!("{error}")))?, path: path.into() })
    }

    /// From a file.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(&super::read_file(path)?, path)
    }

    /// As it would be written.
    pub fn text(&self) -> String {
        self.toml.to_string()
    }

    /// What it says.
    pub fn values(&self) -> Result<ConfigFile, ConfigError> {
        ConfigFile::parse(&self.text())
            .map_err(|message| ConfigError::Parse { path: self.path.clone(), message })
    }

    /// A table, made if it is missing.
    pub fn table(&mut self, name: &str) -> Option<&mut dyn TableLike> {
        self.toml.entry(name).or_insert_with(toml_edit::table).as_table_like_mut()
    }

    /// Sets a key.
    pub fn set(&mut self, table: &str, key: &str, value: impl Into<Value>) {
        let (Some(table), mut value) = (self.table(table), value.into()) else { return };
        match table.get_mut(key).and_then(Item::as_value_mut) {
            Some(old) => {
                value.decor_mut().clone_from(old.decor());
                *old = value;
            }
            None => drop(table.insert(key, Item::Value(value.decorated(" ", "")))),
        }
    }

    /// Sets `cluster.voters`.
    pub fn set_voters(&mut self, voters: &[Voter]) {
        let entry = |voter: &Voter| {
            let fields =
                [("node", Value::from(voter.node.0 as i64)), ("address", voter.address.to_string().into())];
            Value::from(InlineTable::from_iter(fields)).decorated("\n  ", "")
        };
        let mut list: Array = voters.iter().map(entry).collect();
        list.set_trailing_comma(true);
        list.set_trailing("\n");
        self.set("cluster", "voters", list);
    }

    /// Takes one disk out of `node.disks`, and adds another unless it is there under any name.
    pub fn swap_disk(&mut self, old: Option<&Path>, new: Option<&Path>) {
        let disks =
            self.table("node").map(|node| node.entry("disks").or_insert(toml_edit::value(Array::new())));
        let Some(disks) = disks.and_then(Item::as_array_mut) else { return };
        let is = |disk: &Value, path: Option<&Path>| {
            disk.as_str().zip(path).is_some_and(|(disk, path)| is_same_path(disk.as_ref(), path))
        };
        let added =
            new.filter(|_| !disks.iter().any(|disk| is(disk, new))).map(|new| new.display().to_string());
        let gone = disks.iter().position(|disk| is(disk, old) && !is(disk, new));
        match (gone, added) {
            (Some(at), Some(new)) => drop(disks.replace(at, new)),
            (Some(at), None) => drop(disks.remove(at)),
            (None, Some(new)) => disks.push(new),
            (None, None) => {}
        }
    }

    /// Notes that a disk was retired. Whoever repeats `cluster join` at each start still names it, and cannot ask the cluster then.
    pub fn note_retired(&mut self, path: &Path, disk: DiskUuid) {
        let trailing = self.toml.trailing().as_str().unwrap_or_default();
        let (mut notes, others): (Vec<&str>, Vec<&str>) =
            trailing.lines().partition(|line| line.starts_with(RETIRED));

        // As JSON, the path stays on one line.
        let note = format!("{RETIRED}{disk} {}", serde_json::json!(path.to_string_lossy()));
        notes.push(&note);

        let latest = notes.iter().skip(notes.len().saturating_sub(RETIRED_MAX));
        let text: String = others.iter().chain(latest).flat_map(|line| [line, "\n"]).collect();
        self.toml.set_trailing(text);
    }

    /// The disks that were retired under this path.
    pub fn retired_at(&self, path: &Path) -> Vec<DiskUuid> {
        let parse = |line: &str| {
            let (disk, noted) = line.strip_prefix(RETIRED)?.split_once(' ')?;
            let noted: PathBuf = serde_json::from_str(noted).ok()?;
            disk.parse().ok().filter(|_| is_same_path(&noted, path))
        };
        self.text().lines().filter_map(parse).collect()
    }

    /// Whether the node may write the voters into it.
    pub fn follows_voters(&self) -> bool {
        self.text().contains(FOLLOWS)
    }

    /// Allows that.
    pub fn follow_voters(&mut self) -> Result<(), ConfigError> {
        if !self.follows_voters() {
            *self = Self::parse(&format!("{FOLLOWS}\n{}", self.toml), &self.path)?;
        }
        Ok(())
    }

    /// Replaces a file durably and atomically. Its owner and mode stay.
    pub fn write(&self, path: &Path) -> Result<(), Error> {
        let target = path.canonicalize().unwrap_or_else(|_| path.into());
        let written = write_durably(&target, self.text().as_bytes(), 0o600, |file| {
            let before = target.metadata().ok();
            if let Some(before) = &before {
                // Only root may give a file away.
                let _ = fchown(file, Some(before.uid()), Some(before.gid()));
            }
            file.set_permissions(before.map_or(Permissions::from_mode(0o644), |before| before.permissions()))
        });
        written.map_err(|source| Error::io(format!("write {}", path.display()), source))
    }
}

/// Keeps other commands and the node from changing the file until the result is dropped.
pub fn lock(path: &Path) -> Result<File, Error> {
    let locked =
        open_directory_of(path).and_then(|dir| Ok(flock(&dir, FlockOperation::LockExclusive).map(|()| dir)?));
    locked.map_err(|source| Error::io(format!("lock {}", path.display()), source))
}

/// Reads a file, changes it, and writes it if it differs.
pub fn change(path: &Path, how: impl FnOnce(&mut Document) -> Result<(), Error>) -> Result<(), Error> {
    let _lock = lock(path)?;
    let mut document = Document::read(path)?;
    let before = document.text();
    how(&mut document)?;
    if document.text() == before { Ok(()) } else { document.write(path) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_mode_stay_and_odd_paths_stay_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        let text = "\u{feff}[cluster]\r\n[[cluster.voters]]\nnode = 1\naddress = '10.0.0.1:1'\n[node]\n# rack 2\ndisks = ['/a', '/b'] # front\n";
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let (odd, voter) = (Path::new("/it's \"new\"\\"), "2@10.0.0.2:1".parse::<Voter>().unwrap());
        let how = |document: &mut Document| {
            document.swap_disk(Some("/a".as_ref()), Some(odd));
            document.swap_disk(Some("/b".as_ref()), Some("/b".as_ref()));
            document.note_retired("/two\nlines".as_ref(), DiskUuid(7));
            document.set_voters(std::slice::from_ref(&voter));
            Ok(document.follow_voters()?)
        };
        change(&path, how).unwrap();
        let (now, text) = (ConfigFile::read(&path).unwrap(), std::fs::read_to_string(&path).unwrap());
        assert_eq!(now.node.disks.unwrap(), [odd, "/b".as_ref()]);
        assert_eq!(now.cluster.voters.unwrap(), [voter]);
        assert!(text.contains("# rack 2\ndisks") && text.contains("] # front"), "{text}");
        assert_eq!(Document::read(&path).unwrap().retired_at("/two\nlines".as_ref()), [DiskUuid(7)]);
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o640);
    }
}
