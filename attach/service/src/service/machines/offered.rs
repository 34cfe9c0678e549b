//! Which images get a socket: all, or those that a file names. Of the metadata the service follows only what that takes.

use crate::Error;
use collections::{SortedMap, SortedSet};
use drystone::{AdminTicket, Change, Client};
use placement::key;
use placement::layers::{SNAPSHOTS, key_of};
use std::path::{Path, PathBuf};
use wire::ImageId;
use wire::subscription::{PREFIXES_MAX, key_and_item};

/// The names in a file. Each takes three prefixes of a watch.
const NAMES_MAX: usize = PREFIXES_MAX / 4;

/// The file with the names, and what has last been read of it.
struct ImageList {
    path: PathBuf,
    /// The keys of the names, each with its image's number if it has one.
    images: SortedMap<String, Option<ImageId>>,
    failure: Option<String>,
}

fn read_names(path: &Path) -> Result<SortedSet<String>, Error> {
    let what = || format!("read the images in {}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| Error::refused(what(), error.to_string()))?;

    let names = SortedSet::from_iter(text.lines().filter(|line| !line.is_empty()).map(key::image_name));
    if names.len() > NAMES_MAX {
        return Err(Error::refused(what(), format!("it has more than {NAMES_MAX} names")));
    }
    if text.lines().any(|line| line.len() > meta::txn::NAME_BYTES_MAX) {
        return Err(Error::refused(what(), "a line is longer than any name"));
    }
    Ok(names)
}

impl ImageList {
    /// A file that cannot be read changes nothing.
    fn reload(&mut self) {
        match read_names(&self.path) {
            Ok(names) => {
                self.failure = None;
                self.images.retain(|name, _| names.contains(name));
                for name in names {
                    self.images.entry(name).or_default();
                }
            }
            Err(error) => {
                let why = error.to_string();
                if self.failure.replace(why.clone()).as_ref() != Some(&why) {
                    tracing::warn!("the sockets for vhost-user stay as they are: {why}");
                }
            }
        }
    }

    fn prefixes(&self) -> Vec<String> {
        let records = self.images.values().flatten().flat_map(|id| [key::image(*id), key_of(SNAPSHOTS, *id)]);
        self.images.keys().cloned().chain(records).collect()
    }
}

/// The watch on the records of the offered images and of their snapshots.
pub struct Offered {
    list: Option<ImageList>,
    prefixes: Vec<String>,
    ticket: Option<AdminTicket>,
    /// The keys that exist, while there is a list.
    present: SortedSet<String>,
    /// The next changes are the first of a watch, and name all keys that exist.
    is_new_watch: bool,
}

impl Offered {
    /// Without a file all images are offered. Fails if the file cannot be read.
    pub fn new(file: Option<PathBuf>) -> Result<Self, Error> {
        file.as_deref().map(read_names).transpose()?;

        let list = file.map(|path| ImageList { path, images: SortedMap::new(), failure: None });
        Ok(Self { list, prefixes: Vec::new(), ticket: None, present: SortedSet::new(), is_new_watch: false })
    }

    /// Reads the file again, and has the client watch what is offered now.
    pub fn update_watch(&mut self, client: &mut Client) {
        self.list.iter_mut().for_each(ImageList::reload);
        let prefixes = match &self.list {
            // A watch without prefixes would never report.
            Some(list) => [list.prefixes(), vec![key::CLUSTER.to_owned()]].concat(),
            None => vec![key::IMAGES.to_owned(), SNAPSHOTS.to_owned()],
        };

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
        let Some(list) = &mut self.list else { return changes };

        if std::mem::take(&mut self.is_new_watch) {
            let reported = SortedSet::from_iter(changes.iter().map(|change| key_and_item(change).0));
            let missing = self.present.iter().filter(|key| !reported.contains(key.as_str()));
            changes = missing.map(|key| Change::Delete { key: key.clone() }).chain(changes.clone()).collect();
        }

        for (key, item) in changes.iter().map(key_and_item) {
            if item.is_some() {
                self.present.insert(key.to_owned());
            } else {
                self.present.remove(key);
            }
            if let Some(image) = list.images.get_mut(key) {
                *image = item.and_then(|item| item.value.parse().ok());
            }
        }

        changes.retain(|change| {
            [key::IMAGES, SNAPSHOTS].iter().any(|it| key_and_item(change).0.starts_with(it))
        });
        changes
    }
}
