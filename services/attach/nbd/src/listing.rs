//! The names of all images, for a client that asks for the list of exports.
//!
//! The metadata store answers with the first keys that have a prefix, and cannot continue after a key. But images' keys end in
//! decimal numbers of one length, so the keys after any one of them are those of a few longer prefixes.

use crate::handshake::Refused;
use crate::limits::{LIST_MAX, LISTED_IMAGES_MAX};
use placement::{FromJson, Image, ImageState, files, key};
use wire::control::{KeyValue, MetaRequest};

/// A list that is being put together.
pub(crate) struct Listing {
    /// What is yet to be asked for, the next one last.
    prefixes: Vec<String>,
    names: Vec<String>,
}

impl Listing {
    pub(crate) fn new() -> Self {
        Self { prefixes: vec![key::IMAGES.to_owned()], names: Vec::new() }
    }

    /// What is to be asked next, unless the list is complete.
    pub(crate) fn request(&self) -> Option<MetaRequest> {
        Some(MetaRequest::Range { prefix: self.prefixes.last()?.clone(), limit: LIST_MAX })
    }

    /// Takes the answer to `request`.
    pub(crate) fn answered(&mut self, items: &[KeyValue], more: bool) -> Result<(), Refused> {
        let asked = self.prefixes.pop().unwrap_or_default();
        if let Some(last) = items.last().filter(|_| more) {
            for (at, digit) in last.key.char_indices().skip(asked.len()) {
                let (before, later) = (last.key.get(..at).unwrap_or_default(), (digit..='9').skip(1));
                let first = self.prefixes.len();
                later.for_each(|digit| self.prefixes.insert(first, format!("{before}{digit}")));
            }
        }
        let images = items.iter().filter_map(|item| Image::from_json(&item.value).ok());
        let is_disk = |image: &Image| image.state() == ImageState::Ready && !files::is_volume(&image.name);
        self.names.extend(images.filter(is_disk).map(|image| image.name));
        if self.names.len() > LISTED_IMAGES_MAX {
            return Err(Refused::Denied("there are too many images to list: use `drystone image ls`".into()));
        }
        Ok(())
    }

    /// The images that can be opened.
    pub(crate) fn into_names(self) -> Vec<String> {
        self.names
    }
}
