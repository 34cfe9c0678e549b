//! Whether a key may make an edit. That is checked twice: by what the edit says that it needs, before anything is planned, and by
//! the keys that its transaction writes, whatever the edit is.

use super::{Edit, Purpose, SENDING};
use crate::key::SEND_HISTORY;
use crate::rights::{image_of_key, reads_ancestors};
use crate::txn::files::check_image_name;
use crate::txn::snapshots::{GROUP_MAX, LayerError};
use crate::txn::{AdminError, Keys, Source};
use crate::view::View;
use placement::key;
use placement::layers::{self, Snapshot, key_of};
use std::collections::BTreeSet;
use wire::access::{KeyRole, Right, Rights};
use wire::control::{MetaRequest, Write};
use wire::{ImageId, Layer};

/// Snapshots that commands have taken for their own use, of one image: beyond this a key that only reads it takes no more.
pub(super) const READERS_SNAPSHOTS_MAX: usize = 64;
/// Targets to which one image is being sent.
const TURNS_MAX: usize = 64;
/// All that a key may write of an image that it only reads.
const READERS_KEYS: [&str; 5] =
    [layers::LAYERS, layers::SNAPSHOTS, layers::SNAPSHOT_NAMES, SENDING, SEND_HISTORY];

fn denied<T>(what: impl Into<String>) -> Result<T, AdminError> {
    Err(AdminError::Denied(what.into()))
}

pub(super) struct Checker<'a, S> {
    source: &'a S,
    view: &'a View,
    rights: &'a Rights,
    /// The image whose `READERS_KEYS` the edit may write.
    read: Option<ImageId>,
}

impl<'a, S: Source> Checker<'a, S> {
    pub(super) fn new(source: &'a S, view: &'a View, rights: &'a Rights) -> Self {
        Self { source, view, rights, read: None }
    }

    /// The pool and the name of an image that the key sees.
    fn names(&self, image: ImageId) -> Result<(&'a str, &'a str), AdminError> {
        let names = self.view.names_of(image).filter(|_| self.view.right(self.rights, image) >= Right::See);
        names
            .map(|(_, pool, name)| (pool, name))
            .ok_or_else(|| AdminError::not_found("image", format!("number {image}")))
    }

    fn needs(&self, image: ImageId, right: Right) -> Result<(), AdminError> {
        let (pool, name) = self.names(image)?;
        match self.rights.to_image(pool, name) {
            has if has >= right => Ok(()),
            Right::Read => denied(format!("change image {name:?}: it may only read it")),
            _ => denied(format!("read image {name:?}")),
        }
    }

    fn needs_ancestors(&self, image: ImageId) -> Result<(), AdminError> {
        match reads_ancestors(self.view, self.rights, image) {
            true => Ok(()),
            false => denied(format!(
                "read an image that {:?} was cloned from: it needs --also-read for that",
                self.names(image)?.1
            )),
        }
    }

    fn needs_name(&self, pool: &str, name: &str) -> Result<(), AdminError> {
        check_image_name(name)?;
        match self.rights.to_image(pool, name) {
            Right::Write => Ok(()),
            _ if self.rights.read_only => denied(format!("make image {name:?}: it is read-only")),
            _ => denied(format!(
                "have an image {name:?} in pool {pool:?}: that is outside its pools and patterns"
            )),
        }
    }

    /// Whether the key sends an image. `also_read` is not enough: what a run leaves behind is the base of the next one.
    fn needs_to_send(&self, image: ImageId) -> Result<(), AdminError> {
        let (pool, name) = self.names(image)?;
        match (Rights { also_read: Vec::new(), ..self.rights.clone() }).to_image(pool, name) >= Right::Read {
            true => Ok(()),
            false => denied(format!("send image {name:?}: it has it only by --also-read")),
        }
    }

    fn needs_to_take(&mut self, image: ImageId, name: &str, purpose: &Purpose) -> Result<(), AdminError> {
        let Err(lacks) = self.needs(image, Right::Write) else { return Ok(()) };
        self.needs(image, Right::Read)?;
        // No name that a person or a schedule may want.
        let is_named = match purpose {
            Purpose::Temporary => name.starts_with("export-") || name.starts_with("copy-"),
            Purpose::Send { .. } => self.needs_to_send(image).map(|()| name.starts_with("send-"))?,
        };
        let counts =
            |snapshot: &&Snapshot| !snapshot.hidden && (snapshot.temporary || snapshot.sent_to.is_some());
        if self.view.layers.snapshots_of(image).filter(counts).count() >= READERS_SNAPSHOTS_MAX {
            return denied(format!(
                "take more than {READERS_SNAPSHOTS_MAX} snapshots of an image that it only reads"
            ));
        }
        self.read = Some(image);
        if is_named { Ok(()) } else { Err(lacks) }
    }

    fn needs_to_remove(&mut self, image: ImageId, layer: Layer) -> Result<(), AdminError> {
        let Err(lacks) = self.needs(image, Right::Write) else { return Ok(()) };
        self.needs(image, Right::Read)?;
        self.read = Some(image);
        match self.view.layers.snapshots.get(&(image, layer)) {
            Some(snapshot) if snapshot.temporary => Ok(()),
            Some(snapshot) if snapshot.sent_to.is_some() => self.needs_to_send(image),
            Some(_) => Err(lacks),
            None => Err(AdminError::not_found("snapshot", format!("number {layer}"))),
        }
    }

    /// The first check.
    pub(super) fn declared(&mut self, edit: &Edit) -> Result<(), AdminError> {
        if self.rights.role == KeyRole::Monitor {
            return denied("change anything: it is a monitor's");
        }
        match edit {
            Edit::Create { pool, name, .. }
            | Edit::BeginImport { pool, name, .. }
            | Edit::CreateFileSystem { pool, name, .. }
            | Edit::CreateStore { pool, name, .. }
            | Edit::CreateClaimed { pool, name, .. } => self.needs_name(pool, name),
            Edit::Rename { image, name } | Edit::Restore { image, name } => {
                self.needs(*image, Right::Write)?;
                self.needs_name(self.names(*image)?.0, name)
            }
            Edit::Limit { image, .. } | Edit::Flatten { image, done_bytes: 1.. }
                if self.rights.role != KeyRole::Admin =>
            {
                self.names(*image)?;
                denied("set an image's limits or its progress: that takes an administrator's key")
            }
            // The cluster copies what the ancestors hold.
            Edit::Flatten { image, .. } => {
                self.needs(*image, Right::Write).and_then(|()| self.needs_ancestors(*image))
            }
            Edit::Clone { new, remove_snapshot, .. } => {
                self.needs(new.image, Right::Read)?;
                self.needs_ancestors(new.image)?;
                self.needs_name(&new.pool, &new.name)?;
                if *remove_snapshot { self.needs_to_remove(new.image, new.layer) } else { Ok(()) }
            }
            Edit::Snapshots { group } if group.len() > GROUP_MAX => Err(LayerError::Group.into()),
            Edit::Snapshots { group } => {
                group.iter().try_for_each(|(image, _)| self.needs(*image, Right::Write))
            }
            Edit::SnapshotFor { image, name, purpose, .. } => self.needs_to_take(*image, name, purpose),
            Edit::RemoveSnapshot { image, layer } => self.needs_to_remove(*image, *layer),
            Edit::TakeTurn { image, .. } => {
                self.needs_to_send(*image)?;
                self.read = Some(*image);
                match self.source.below(&key_of(SENDING, *image)).count() < TURNS_MAX {
                    true => Ok(()),
                    false => denied(format!("send an image to more than {TURNS_MAX} targets at once")),
                }
            }
            Edit::RecordSend { image, .. } => {
                self.read = Some(*image);
                self.needs_to_send(*image)
            }
            Edit::FindDamage { image } => self.needs(*image, Right::Read),
            Edit::BeginMove { image, pool, name } => {
                self.needs(*image, Right::Write)?;
                self.needs_ancestors(*image)?;
                self.needs_name(pool, self.names(*image)?.1)?;
                self.needs_name(pool, name)
            }
            Edit::FinishMove { image, staging, .. } => {
                self.needs(*image, Right::Write)?;
                self.needs(*staging, Right::Write)
            }
            Edit::GrowImport { image, .. } | Edit::FinishImport { image, .. } => {
                self.needs(image.id, Right::Write)
            }
            Edit::Nothing { image }
            | Edit::Resize { image, .. }
            | Edit::FinishShrink { image, .. }
            | Edit::Limit { image, .. }
            | Edit::Label { image, .. }
            | Edit::Schedule { image, .. }
            | Edit::FileSystem { image, .. }
            | Edit::Admit { image, .. }
            | Edit::Trash { image, .. }
            | Edit::Remove { image, .. }
            | Edit::RenameSnapshot { image, .. }
            | Edit::Protect { image, .. }
            | Edit::RollBack { image, .. }
            | Edit::Prune { image, .. }
            | Edit::ForgetSends { image }
            | Edit::CancelFlatten { image }
            | Edit::Claim { image, .. }
            | Edit::Receive { image, .. }
            | Edit::RemoveClaimed { image, .. } => self.needs(*image, Right::Write),
        }
    }

    /// The second check: each key is of an image that the key may change, before and afterwards. The transaction then holds only
    /// while those images keep their names. Returns its writes.
    pub(super) fn written<'t>(&self, txn: &'t mut MetaRequest) -> Result<&'t [Write], AdminError> {
        let foreign = || AdminError::Denied("write the metadata of anything but its own images".to_owned());
        let MetaRequest::Txn { writes, .. } = &*txn else { return Err(foreign()) };
        let mut touched = BTreeSet::new();
        for write in writes {
            let (Write::Put { key, .. } | Write::Delete { key } | Write::DeletePrefix { prefix: key }) =
                write;
            let image = match write {
                Write::Put { .. } if key == key::NEXT_ID => continue,
                Write::Put { value, .. } if key.starts_with(key::IMAGE_NAMES) => {
                    // Taking a name changes the image that had it, too.
                    touched.extend(self.view.image_at(key).map(|old| (old, Right::Write)));
                    value.parse().ok()
                }
                Write::Delete { .. } if key.starts_with(key::IMAGE_NAMES) => self.view.image_at(key),
                _ => image_of_key(key),
            };
            let is_readers = image == self.read && READERS_KEYS.iter().any(|prefix| key.starts_with(prefix));
            touched.insert((image.ok_or_else(foreign)?, if is_readers { Right::Read } else { Right::Write }));
        }
        let records = |(image, _): &(ImageId, Right)| {
            [key::IMAGES, layers::OPTIONS, layers::LAYERS].map(|prefix| key_of(prefix, *image))
        };
        let reads: Vec<String> = touched.iter().flat_map(records).chain([key::POOLS.to_owned()]).collect();
        let keys = Keys::of(self.source, &reads);
        let after = keys.after(txn).view()?;
        let MetaRequest::Txn { compares, writes } = txn else { return Err(foreign()) };
        for (image, right) in touched {
            let allows = |view: &View| view.names_of(image).map(|_| view.right(self.rights, image) >= right);
            let is_new =
                self.source.item(&key::image(image)).is_none() && self.view.layers.of(image).is_none();
            match (allows(self.view), allows(&after)) {
                (Some(true), Some(true) | None) => {}
                (None, Some(true)) if is_new => {}
                _ => return Err(foreign()),
            }
            let unchanged = keys.unchanged(key::image(image));
            if !compares.contains(&unchanged) {
                compares.push(unchanged);
            }
        }
        Ok(writes)
    }
}
