//! Resolves the names of images. Names are unique in a cluster, so `pool/image` only adds a check of the pool. `fs/name` is a
//! file system and `s3/name` a store; if no such volume exists, the name may be that of a disk in a pool called `fs` or `s3`.

use super::resolved_names::Resolution;
use crate::Error;
use crate::cluster::{Cluster, Contact};
use meta::txn::files::{check_same_kind, split_volume_name};
use placement::files::{Kind, is_volume};
use placement::layers::{self, ImageOptions, TRASH};
use placement::{Image, Pool, key};
use wire::{ImageId, PoolId};

/// Returns the pool and the bare name of a new image, from `[pool/]name` and the value of `--pool`.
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

/// Turns `NotFound` into `InTrash` if the missing image is in the trash, or into `LacksPrefix` if a volume has its name. Any other
/// error is returned as it is.
pub fn look_in_trash(contact: &Contact, error: Error) -> Error {
    let Error::NotFound { kind: noun, name } = &error else { return error };
    let kind = Kind::ALL.iter().find(|kind| kind.noun() == *noun);
    if kind.is_none() && *noun != "image" {
        return error;
    }

    let without_snapshot = name.split('@').next().unwrap_or(name);
    let bare_name = without_snapshot.rsplit('/').next().unwrap_or(without_snapshot);
    let name = match kind {
        Some(kind) => kind.image_name(bare_name),
        None => bare_name.to_owned(),
    };

    // The search only improves a message, so its own failure must not replace the original error.
    let Ok(mut cluster) = contact.connect() else { return error };
    match find_in_trash(&mut cluster, &name) {
        Ok(Some(image)) => Error::InTrash { name, entry: format!("{TRASH}{image}") },
        Ok(None) if kind.is_none() && bare_name == without_snapshot => {
            match Kind::ALL.iter().find(|kind| cluster.volume(**kind, &name).is_ok()) {
                Some(kind) => Error::LacksPrefix { name, kind: *kind },
                None => error,
            }
        }
        Ok(None) | Err(_) => error,
    }
}

fn find_in_trash(cluster: &mut Cluster, former_name: &str) -> Result<Option<ImageId>, Error> {
    let all_options: Vec<ImageOptions> =
        cluster.list(&meta::selection::ImageSet::Trash.in_table(layers::OPTIONS))?;
    for options in all_options.iter().rev() {
        if options.trashed.as_ref().is_some_and(|trashed| trashed.name == former_name) {
            return Ok(Some(options.image));
        }
    }
    Ok(None)
}

impl Cluster {
    pub fn pool(&mut self, name: &str) -> Result<Pool, Error> {
        let found = self.pools()?.into_iter().find(|pool| pool.name == name);
        found.ok_or_else(|| Error::not_found("pool", name))
    }

    /// The name of the pool that was given, or else that of the only one. A refusal says "cannot `what`".
    pub fn pool_or_only(&mut self, named: Option<&str>, what: &str) -> Result<String, Error> {
        if let Some(pool) = named {
            return Ok(pool.to_owned());
        }

        let names = self.usable_pools()?;
        let why = match names.as_slice() {
            [only] => return Ok(only.clone()),
            [] => "there is no pool: see `drystone pool create --help`".to_owned(),
            several => format!("give --pool: there are {}", meta::txn::some_of(several)),
        };
        Err(Error::refused(what, why))
    }

    /// The names of the pools that a default is chosen from. A key also sees the names pools of its volumes, which do not count.
    pub fn usable_pools(&mut self) -> Result<Vec<String>, Error> {
        let rights = self.rights()?;
        let pools = self.pools()?.into_iter().filter(|pool| !pool.removing && rights.sees_pool(&pool.name));
        Ok(pools.map(|pool| pool.name).collect())
    }

    pub fn pool_of(&mut self, image: &Image) -> Result<Pool, Error> {
        self.value(&key::pool(image.pool))?.ok_or_else(|| Error::not_found("pool", image.pool))
    }

    /// Looks an image up by `name`, `pool/name` or `trash/number`.
    pub fn image(&mut self, name: &str) -> Result<Image, Error> {
        if name.contains('@') {
            let why = "it names a snapshot: see `drystone snap --help`";
            return Err(Error::refused(format!("use '{name}' as an image"), why));
        }

        let missing = || Error::not_found("image", name);
        if let Some((id, _)) = self.get::<ImageId>(&key::image_name(name))? {
            let image: Image = self.value(&key::image(id))?.ok_or_else(missing)?;
            self.record_resolution(name, Resolution::Image { id, disk_bytes: image.disk_bytes() })?;
            return Ok(image);
        }

        if let Some((kind, volume_name)) = split_volume_name(name)
            && self.means_volume(name)?
        {
            return Err(Error::not_found(kind.noun(), volume_name));
        }
        self.image_in_pool(name)
    }

    /// Looks up `pool/name`, where `name` may have the prefix of a volume, but no second pool.
    fn image_in_pool(&mut self, spec: &str) -> Result<Image, Error> {
        let missing = || Error::not_found("image", spec);
        let (pool, name) = spec.split_once('/').ok_or_else(missing)?;
        let bare_name = split_volume_name(name).map_or(name, |(_, volume_name)| volume_name);
        if bare_name.contains('/') {
            return Err(missing());
        }

        let image = match self.image(name) {
            Err(Error::NotFound { .. }) => return Err(missing()),
            result => result?,
        };
        self.check_pool(&image, pool, spec)?;
        Ok(image)
    }

    /// Whether `name` refers to a volume, because that volume exists or because no pool is named like its prefix.
    pub fn means_volume(&mut self, name: &str) -> Result<bool, Error> {
        let Some(kind) = Kind::of(name) else { return Ok(false) };

        let pool_name = kind.prefix().trim_end_matches('/');
        if self.value::<PoolId>(&key::pool_name(pool_name))?.is_none() {
            return Ok(true);
        }
        Ok(self.value::<ImageId>(&key::image_name(name))?.is_some())
    }

    /// Like [`new_image`], for an image that has to be of the same kind as `source`.
    pub fn new_image_like<'a>(
        &mut self,
        source: &Image,
        name: &'a str,
        flag: Option<&'a str>,
    ) -> Result<(Option<&'a str>, &'a str), Error> {
        let kind = self.kind_of(source)?;
        let names_volume = (is_volume(name) && kind.is_some()) || self.means_volume(name)?;
        let (pool, name) = if names_volume { (flag, name) } else { new_image(name, flag)? };

        // Other faults of the name are reported when the image is created.
        if kind != Kind::of(name) {
            check_same_kind(kind, name)?;
        }
        Ok((pool, name))
    }

    fn check_pool(&mut self, image: &Image, pool: &str, name: &str) -> Result<(), Error> {
        if let Some(actual) = self.value::<Pool>(&key::pool(image.pool))?
            && actual.name != pool
        {
            let why = format!("image {} is in pool {}", image.name, actual.name);
            return Err(Error::refused(format!("use '{name}'"), why));
        }
        Ok(())
    }

    /// Strips the pool from `[pool/]image[@snapshot]`, which gives the name that clients open.
    pub fn without_pool(&mut self, spec: &str) -> Result<String, Error> {
        let (image, snapshot) = spec.split_at(spec.find('@').unwrap_or(spec.len()));
        if !image.contains('/') {
            return Ok(spec.to_owned());
        }
        Ok(self.image(image)?.name + snapshot)
    }

    /// Strips the pool from an image's new name. It must be the pool that the image is in.
    pub fn name_in_pool_of<'a>(&mut self, image: &Image, name: &'a str) -> Result<&'a str, Error> {
        if is_volume(name) && self.kind_of(image)?.is_some() {
            return Ok(name);
        }

        // A prefix that cannot be looked up as a pool stays in the name, which the rename then validates.
        if let Some((pool, bare_name)) = name.split_once('/')
            && self.pool(pool).is_ok()
        {
            self.check_pool(image, pool, name)?;
            return Ok(bare_name);
        }
        Ok(name)
    }
}
