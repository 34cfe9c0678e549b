//! Which images get a socket: all, or those that a file names. Of the metadata the service follows only what that takes.
//!
//! The file is the administrator's, or for sockets on demand the service's own. The service then adds the images that it is asked
//! for, and forgets those that lose their names.

use super::Selection;
use crate::Error;
use crate::protocol::{LAG_LIMIT, SocketError};
use drystone::{AdminTicket, Change, Client};
use meta::txn::NAME_BYTES_MAX;
use placement::key;
use placement::layers::{SNAPSHOTS, key_of};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use support_os::deadline::Deadline;
use support_os::paths::write_durably;
use wire::ImageId;
use wire::subscription::{PREFIXES_MAX, key_and_item};

/// The names in a file. Each takes three prefixes of a watch.
const NAMES_MAX: usize = PREFIXES_MAX / 4;
/// Room for as many of the longest names, and as much again for blanks.
const LIST_BYTES_MAX: u64 = (2 * NAMES_MAX * NAME_BYTES_MAX) as u64;
const FILE_MODE: u32 = 0o640;

#[derive(Default)]
struct Entry {
    /// The image that has the name.
    id: Option<ImageId>,
    /// Until then the name is not forgotten: the watch may not have reported a new image yet.
    kept_until: Option<Deadline>,
}

/// The file with the names, and what has last been read of it.
struct ImageList {
    path: PathBuf,
    is_on_demand: bool,
    images: BTreeMap<String, Entry>,
    failure: Option<String>,
}

impl ImageList {
    fn read(&self) -> Result<BTreeSet<String>, Error> {
        let refused =
            |why: String| Error::refused(format!("read the images in {}", self.path.display()), why);
        let text = match support_os::paths::read_text(&self.path, LIST_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound && self.is_on_demand => String::new(),
            read => read.map_err(|error| refused(error.to_string()))?,
        };

        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let names = BTreeSet::from_iter(lines.map(str::to_owned));
        if names.len() > NAMES_MAX {
            return Err(refused(format!("it has more than {NAMES_MAX} names")));
        }
        if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(refused("a line is longer than any name".into()));
        }
        Ok(names)
    }

    fn adopt(&mut self, names: BTreeSet<String>) {
        self.images.retain(|name, _| names.contains(name));
        for name in names {
            self.images.entry(name).or_default();
        }
    }

    /// A file that cannot be read changes nothing.
    fn reload(&mut self) {
        match self.read() {
            Ok(names) => {
                self.failure = None;
                self.adopt(names);
            }
            Err(error) => {
                let why = error.to_string();
                if self.failure.replace(why.clone()).as_ref() != Some(&why) {
                    tracing::warn!("the sockets for vhost-user stay as they are: {why}");
                }
            }
        }
    }

    /// Changes the service's own file.
    fn edit(&mut self, change: impl FnOnce(&mut BTreeSet<String>)) -> Result<(), SocketError> {
        let mut names = self.read().map_err(|error| SocketError::Failed(error.to_string()))?;
        change(&mut names);
        if names.len() > NAMES_MAX {
            return Err(SocketError::Failed(format!(
                "this host has vhost-user sockets for {NAMES_MAX} images, which is the limit: see `drystone attach socket ls`"
            )));
        }

        let text = String::from_iter(names.iter().flat_map(|name| [name.as_str(), "\n"]));
        write_durably(&self.path, text.as_bytes(), FILE_MODE, |_| Ok(())).map_err(|error| {
            SocketError::Failed(format!("the attach service cannot write {}: {error}", self.path.display()))
        })?;
        self.adopt(names);
        Ok(())
    }

    fn keep_for_a_while(&mut self, name: &str) {
        if let Some(entry) = self.images.get_mut(name) {
            entry.kept_until = Some(Deadline::after(LAG_LIMIT));
        }
    }

    fn prefixes(&self) -> Vec<String> {
        let ids = self.images.values().filter_map(|entry| entry.id);
        let records = ids.flat_map(|id| [key::image(id), key_of(SNAPSHOTS, id)]);
        self.images.keys().map(|name| key::image_name(name)).chain(records).collect()
    }
}

/// The watch on the records of the offered images and of their snapshots.
pub struct Offered {
    list: Option<ImageList>,
    prefixes: Vec<String>,
    ticket: Option<AdminTicket>,
    /// The keys that exist, while there is a list.
    present: BTreeSet<String>,
    /// The next changes are the first of a watch, and name all keys that exist.
    is_new_watch: bool,
}

impl Offered {
    /// Fails if the administrator's file cannot be read. The service's own never keeps it from serving NBD.
    pub fn new(selection: Selection) -> Result<Self, Error> {
        let list =
            |path, is_on_demand| ImageList { path, is_on_demand, images: BTreeMap::new(), failure: None };
        let list = match selection {
            Selection::All => None,
            Selection::Listed(path) => {
                let list = list(path, false);
                list.read()?;
                Some(list)
            }
            Selection::OnDemand(path) => Some(list(path, true)),
        };

        let mut offered =
            Self { list, prefixes: Vec::new(), ticket: None, present: BTreeSet::new(), is_new_watch: false };
        offered.reload();
        Ok(offered)
    }

    /// Reads the file again.
    pub fn reload(&mut self) {
        self.list.iter_mut().for_each(ImageList::reload);
    }

    pub fn is_on_demand(&self) -> bool {
        self.list.as_ref().is_some_and(|list| list.is_on_demand)
    }

    /// The file in which the service records the names, if it does.
    pub fn own_file(&self) -> Option<&Path> {
        self.list.as_ref().filter(|list| list.is_on_demand).map(|list| list.path.as_path())
    }

    pub fn is_empty(&self) -> bool {
        self.list.as_ref().is_some_and(|list| list.images.is_empty())
    }

    /// Whether an image of this name is offered.
    pub fn has(&self, image: &str) -> bool {
        self.list.as_ref().is_none_or(|list| list.images.contains_key(image))
    }

    /// Whether an image has this name of the list.
    pub fn exists(&self, image: &str) -> bool {
        self.present.contains(&key::image_name(image))
    }

    /// The images whose sockets were asked for.
    pub fn requested(&self) -> impl Iterator<Item = &str> {
        let own = self.list.iter().filter(|list| list.is_on_demand);
        own.flat_map(|list| list.images.keys().map(String::as_str))
    }

    /// Offers an image, or fails if that is not up to the service.
    pub fn add(&mut self, image: &str) -> Result<(), SocketError> {
        let Some(list) = &mut self.list else { return Ok(()) };

        if !list.images.contains_key(image) {
            if !list.is_on_demand {
                return Err(SocketError::NotListed { image: image.to_owned(), list: list.path.clone() });
            }
            // Such text would not be read back as one name.
            if image.is_empty() || image.len() > NAME_BYTES_MAX || image.contains(char::is_control) {
                return Err(SocketError::NoImage(image.to_owned()));
            }
            list.edit(|names| names.extend([image.to_owned()]))?;
            // Only a new watch reports the name, also if it was removed a moment ago.
            self.prefixes.clear();
        }

        list.keep_for_a_while(image);
        Ok(())
    }

    /// Takes an image out of the service's own file.
    pub fn remove(&mut self, image: &str) -> Result<(), SocketError> {
        let list = self.list.as_mut().filter(|list| list.is_on_demand).ok_or(SocketError::NotOnDemand)?;
        list.edit(|names| names.retain(|name| name != image))
    }

    /// Takes the names that no image has out of the service's own file, and returns those that only a former service was asked
    /// for. One that is in use stays: its machine continues when the image gets the name back.
    pub fn forget_missing(&mut self, is_used: impl Fn(&str) -> bool) -> Vec<String> {
        let is_missing =
            |entry: &Entry| entry.id.is_none() && entry.kept_until.is_none_or(|time| time.passed());
        let Some(list) = self.list.as_ref().filter(|list| list.is_on_demand) else { return Vec::new() };
        let missing = list.images.iter().filter(|(name, entry)| is_missing(entry) && !is_used(name));
        let missing = Vec::from_iter(missing.map(|(name, _)| name.clone()));
        if missing.is_empty() || !self.is_current() {
            return Vec::new();
        }

        let Some(list) = &mut self.list else { return Vec::new() };
        let is_inherited = |name: &&String| list.images.get(*name).is_some_and(|it| it.kept_until.is_none());
        let inherited = missing.iter().filter(is_inherited).cloned().collect();

        if let Err(error) = list.edit(|names| names.retain(|name| !missing.contains(name))) {
            tracing::warn!("{error}");
            missing.iter().for_each(|name| list.keep_for_a_while(name));
            return Vec::new();
        }

        tracing::info!(?missing, "no images have these names, so they are no longer offered");
        inherited
    }

    fn wanted_prefixes(&self) -> Vec<String> {
        match &self.list {
            // A watch without prefixes would never report.
            Some(list) => [list.prefixes(), vec![key::CLUSTER.to_owned()]].concat(),
            None => vec![key::IMAGES.to_owned(), SNAPSHOTS.to_owned()],
        }
    }

    /// Whether the cluster has reported on everything that is offered.
    pub fn is_current(&self) -> bool {
        !self.is_new_watch && self.prefixes == self.wanted_prefixes()
    }

    /// Has the client watch what is offered now.
    pub fn update_watch(&mut self, client: &mut Client) {
        let prefixes = self.wanted_prefixes();
        if prefixes != self.prefixes {
            self.ticket = Some(client.watch(&Vec::from_iter(prefixes.iter().map(String::as_str))));
            self.prefixes = prefixes;
            self.is_new_watch = true;
        }
    }

    /// Turns what a watch reports into the changes of the offered records. One that is no longer offered counts as deleted.
    pub fn on_changes(&mut self, ticket: AdminTicket, mut changes: Vec<Change>) -> Vec<Change> {
        if Some(ticket) != self.ticket {
            return Vec::new();
        }
        let is_first = std::mem::take(&mut self.is_new_watch);
        let Some(list) = &mut self.list else { return changes };

        if is_first {
            let reported = BTreeSet::from_iter(changes.iter().map(|change| key_and_item(change).0));
            let missing = self.present.iter().filter(|key| !reported.contains(key.as_str()));
            changes = missing.map(|key| Change::Delete { key: key.clone() }).chain(changes.clone()).collect();
        }

        for (key, item) in changes.iter().map(key_and_item) {
            if item.is_some() {
                self.present.insert(key.to_owned());
            } else {
                self.present.remove(key);
            }
            if let Some(entry) = key.strip_prefix(key::IMAGE_NAMES).and_then(|name| list.images.get_mut(name))
            {
                entry.id = item.and_then(|item| item.value.parse().ok());
            }
        }

        changes.retain(|change| {
            [key::IMAGES, SNAPSHOTS].iter().any(|it| key_and_item(change).0.starts_with(it))
        });
        changes
    }
}
