//! What the name of an image means. Names are unique in a cluster, so `pool/image` only adds a check of the pool. `fs/name` is a
//! file system and `s3/name` a store; where there is none, it may be a disk in a pool that is called so.

use super::meanings::Meaning;
use crate::Error;
use crate::cluster::{Cluster, Contact};
use meta::txn::files::{check_same_kind, split};
use placement::files::{Kind, is_volume};
use placement::layers::{self, ImageOptions, TRASH};
use placement::{Image, Pool, key};
use wire::{ImageId, PoolId};

/// The pool and the name of an image that is to be made, from its name and the flag for its pool.
pub fn new_image<'a>(name: &'a str, flag: Option<&'a str>) -> Result<(Option<&'a str>, &'a str), Error> {
    match (name.split_once('/'), flag) {
        (Some((pool, _)), Some(flag)) if pool != flag => Err(Error::refused(
            format!("make image {name} in pool {flag}"),
            "before a '/' stands the pool, and an image's own name has none",
        )),
        (Some((pool, name)), _) => Ok((Some(pool), name)),
        (None, _) => Ok((flag, name)),
    }
}

/// Says so if the image that was not found is in the trash.
pub fn look_in_trash(contact: &Contact, error: Error) -> Error {
    let Error::NotFound { kind: noun, name } = &error else { return error };
    let kind = Kind::ALL.iter().find(|kind| kind.noun() == *noun);
    if kind.is_none() && *noun != "image" {
        return error;
    }
    let name = name.split('@').next().and_then(|image| image.rsplit('/').next()).unwrap_or(name);
    let name = &kind.map_or(name.to_owned(), |kind| kind.image_name(name));
    let all = contact.connect().and_then(|mut cluster| cluster.list::<ImageOptions>(layers::OPTIONS));
    let had_it =
        |options: &&ImageOptions| options.trashed.as_ref().is_some_and(|trashed| trashed.name == *name);
    match all.iter().flatten().rfind(had_it) {
        Some(options) => Error::InTrash { name: name.to_owned(), entry: format!("{TRASH}{}", options.image) },
        None => error,
    }
}

impl Cluster {
    /// A pool by name.
    pub fn pool(&mut self, name: &str) -> Result<Pool, Error> {
        let found = self.pools()?.into_iter().find(|pool| pool.name == name);
        found.ok_or_else(|| Error::not_found("pool", name))
    }

    /// The pool of an image.
    pub fn pool_of(&mut self, image: &Image) -> Result<Pool, Error> {
        self.value(&key::pool(image.pool))?.ok_or_else(|| Error::not_found("pool", image.pool))
    }

    /// An image by `name`, `pool/name` or `trash/number`.
    pub fn image(&mut self, name: &str) -> Result<Image, Error> {
        if name.contains('@') {
            let why = "it names a snapshot: see `drystone snap --help`";
            return Err(Error::refused(format!("use '{name}' as an image"), why));
        }
        let missing = || Error::not_found("image", name);
        if let Some((id, _)) = self.get::<ImageId>(&key::image_name(name))? {
            let image: Image = self.value(&key::image(id))?.ok_or_else(missing)?;
            self.note_meaning(name, Meaning::Image { id, disk_bytes: image.disk_bytes() })?;
            return Ok(image);
        }
        if let Some((kind, own)) = split(name)
            && self.means_volume(name)?
        {
            return Err(Error::not_found(kind.noun(), own));
        }
        let is_own_name = |own: &str| !split(own).map_or(own, |(_, own)| own).contains('/');
        let (pool, own) = name.split_once('/').filter(|(_, own)| is_own_name(own)).ok_or_else(missing)?;
        let image = self
            .image(own)
            .map_err(|error| if matches!(error, Error::NotFound { .. }) { missing() } else { error })?;
        self.check_pool(&image, pool, name).map(|()| image)
    }

    /// Whether a name can only be that of a volume, or is that of one.
    pub(crate) fn means_volume(&mut self, name: &str) -> Result<bool, Error> {
        let Some(kind) = Kind::of(name) else { return Ok(false) };
        Ok(self.value::<PoolId>(&key::pool_name(kind.prefix().trim_end_matches('/')))?.is_none()
            || self.value::<ImageId>(&key::image_name(name))?.is_some())
    }

    /// As [`new_image`], of one that has to be of the same kind as another.
    pub(crate) fn new_image_like<'a>(
        &mut self,
        source: &Image,
        name: &'a str,
        flag: Option<&'a str>,
    ) -> Result<(Option<&'a str>, &'a str), Error> {
        let kind = self.kind_of(source)?;
        let is_whole = is_volume(name) && kind.is_some() || self.means_volume(name)?;
        let (pool, name) = if is_whole { (flag, name) } else { new_image(name, flag)? };
        // What else is wrong with a name is said where the image is made.
        if kind != Kind::of(name) {
            check_same_kind(kind, name)?;
        }
        Ok((pool, name))
    }

    fn check_pool(&mut self, image: &Image, pool: &str, name: &str) -> Result<(), Error> {
        match self.get::<Pool>(&key::pool(image.pool))? {
            Some((own, _)) if own.name != pool => Err(Error::refused(
                format!("use '{name}'"),
                format!("image {} is in pool {}", image.name, own.name),
            )),
            _ => Ok(()),
        }
    }

    /// `image` or `image@snapshot`, as clients name it.
    pub fn without_pool(&mut self, spec: &str) -> Result<String, Error> {
        let (image, snapshot) = spec.split_at(spec.find('@').unwrap_or(spec.len()));
        Ok(if image.contains('/') { self.image(image)?.name + snapshot } else { spec.to_owned() })
    }

    /// A new name for an image, which stays in its pool.
    pub fn name_in_pool_of<'a>(&mut self, image: &Image, name: &'a str) -> Result<&'a str, Error> {
        match name.split_once('/') {
            _ if is_volume(name) && self.kind_of(image)?.is_some() => Ok(name),
            Some((pool, own)) if self.pool(pool).is_ok() => self.check_pool(image, pool, name).map(|()| own),
            _ => Ok(name),
        }
    }
}
