//! Finding the snapshots that a client names in dirty bitmap contexts: the image's number first, then each name.

use crate::limits::LIST_MAX;
use placement::{key, layers};
use std::collections::BTreeMap;
use wire::control::{KeyValue, MetaRequest};
use wire::{ImageId, Layer};

/// A search in the metadata, and what it has found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lookup {
    name: String,
    /// Names yet to be asked for; the empty one stands for all.
    wanted: Vec<String>,
    pub(crate) image: Option<ImageId>,
    pub(crate) found: BTreeMap<Layer, String>,
}

impl Lookup {
    pub(crate) fn new(export: &str, wanted: Vec<String>) -> Self {
        let name = export.split_once('@').map_or(export, |(image, _)| image).to_owned();
        Self { name, wanted, image: None, found: BTreeMap::new() }
    }

    /// What is to be asked next, unless the search is over.
    pub(crate) fn request(&self) -> Option<MetaRequest> {
        let (prefix, limit) = match (self.image, self.wanted.last()?) {
            (None, _) => (key::image_name(&self.name), 1),
            (Some(image), name) => {
                (layers::snapshot_name_key(image, name), if name.is_empty() { LIST_MAX } else { 1 })
            }
        };
        Some(MetaRequest::Range { prefix, limit })
    }

    /// Takes the answer, which may have longer names than the one asked for.
    pub(crate) fn answered(&mut self, items: &[KeyValue]) {
        let Some(image) = self.image else {
            let item = items.iter().find(|item| item.key == key::image_name(&self.name));
            self.image = item.and_then(|item| serde_json::from_str(&item.value).ok());
            if self.image.is_none() {
                self.wanted.clear();
            }
            return;
        };
        let (prefix, wanted) = (layers::snapshot_name_key(image, ""), self.wanted.pop().unwrap_or_default());
        self.found.extend(items.iter().filter_map(|item| {
            let name = item.key.strip_prefix(&prefix).filter(|name| wanted.is_empty() || *name == wanted)?;
            Some((item.value.parse().ok()?, name.to_owned()))
        }));
    }
}
