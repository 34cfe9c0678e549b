//! Staging: maps a volume, formats a new one, unlocks and mounts it.
//!
//! A call that finds the work unfinished undoes all of it and starts over. Only a host that holds the image exclusively formats.

use super::device::{Held, Hold, Local, wait};
use super::host::{self, Mount};
use super::luks::{self, Crypt, Passphrase};
use super::request::{Access, FileSystem, Sharing};
use serde::Deserialize;
use std::time::Duration;
use tonic::{Result, Status};

/// On an image from before its formatting until after it: what lies there may look like a header or a file system, but is none.
const FORMATTING: &str = "csi.formatting";
/// Its value for an encrypted volume, from before `luksFormat` until after `mkfs`. Otherwise it is the file system's name.
const FORMATTING_LUKS: &str = "luks";

pub struct Staging<'a> {
    pub local: &'a Local,
    pub access: &'a Access,
    /// There is one if the volume is encrypted.
    pub passphrase: Option<&'a Passphrase>,
    pub path: &'a str,
}

impl Staging<'_> {
    pub fn run(&self) -> Result<()> {
        let Self { local, access, path, .. } = *self;
        if Mount::at(path)?.is_none() {
            wait(local.cluster()?.volume(&local.id))?;
            let Some(kind) = access.file_system else { return self.stage_raw() };

            // A device that an earlier attempt has left may have been fenced since.
            local.release(path)?;
            let mounted = match access.sharing {
                Sharing::ReadOnly => self.mount_read_only(kind),
                _ => self.mount(kind),
            };
            if let Err(error) = mounted {
                return local.release(path).and(Err(error));
            }
        }

        let fits = |(device, mount): &(String, Mount)| {
            mount.is_of(device) && access.file_system.map(FileSystem::name) == Some(&mount.kind)
        };
        let found = local.device()?.zip(Mount::at(path)?).filter(fits);
        let (device, mount) =
            found.ok_or_else(|| Status::already_exists(format!("something else is staged at {path}")))?;
        // A clone may be larger than its source.
        if mount.frozen { Ok(()) } else { host::grow(&device, &mount) }
    }

    fn map(&self, sharing: Sharing) -> Result<Held> {
        // Nothing keeps a plain raw volume open until its pod runs, and other workers must be refused from here on.
        let stays_open = self.access.file_system.is_some() || self.passphrase.is_some();
        self.local.map(sharing, if stays_open { Hold::WhileOpen } else { Hold::UntilUnmapped })
    }

    /// Returns the device with the plain text.
    fn unlock(&self, image: &Held, sharing: Sharing) -> Result<String> {
        let Some(passphrase) = self.passphrase else { return Ok(image.path.clone()) };
        Ok(Crypt::open(&self.local.id, &image.path, sharing == Sharing::ReadOnly, passphrase)?.path())
    }

    /// What the nodes store of the image, with what it inherits. If that is nothing, all of it reads as zeroes.
    fn stored_bytes(&self) -> Result<Option<u64>> {
        #[derive(Deserialize)]
        struct Info {
            /// It is missing if the nodes have not answered in time.
            space: Option<Space>,
        }
        #[derive(Deserialize)]
        struct Space {
            used_bytes: u64,
            inherited_bytes: u64,
        }

        let drystone = &self.local.cluster()?.drystone;
        let info: Info = wait(drystone.ask(&["image", "info", &self.local.id.image, "--no-users"]))?;
        Ok(info.space.map(|space| space.used_bytes + space.inherited_bytes))
    }

    fn needs_formatting(&self, image: &Held) -> Result<bool> {
        // The label is read only after the device, whose first request makes sure that this host holds the image.
        let is_blank = host::is_blank(&image.path)?;
        let labels = wait(self.local.cluster()?.volume(&self.local.id))?.labels;
        if self.passphrase.is_none() {
            return Ok(is_blank || labels.contains_key(FORMATTING));
        }

        if labels.get(FORMATTING).is_some_and(|what| what == FORMATTING_LUKS) {
            return Ok(true);
        }
        if !is_blank {
            return Ok(false);
        }

        // A raw volume may begin with zeroes, and so does an encrypted one whose header was erased.
        match self.stored_bytes()? {
            Some(0) => Ok(true),
            Some(_) => Err(Status::failed_precondition(
                "the volume holds data but no LUKS header, and is left as it is",
            )),
            None => Err(Status::unavailable("the storage nodes have not said whether the volume is empty")),
        }
    }

    fn begin_formatting(&self, what: &str) -> Result<()> {
        Ok(wait(self.local.cluster()?.drystone.label(&self.local.id.image, FORMATTING, what))?)
    }

    fn end_formatting(&self) -> Result<()> {
        Ok(wait(self.local.cluster()?.drystone.unlabel(&self.local.id.image, FORMATTING))?)
    }

    fn mount(&self, kind: FileSystem) -> Result<()> {
        let image = self.map(Sharing::Exclusive)?;
        if !self.needs_formatting(&image)? {
            let device = self.unlock(&image, Sharing::Exclusive)?;
            host::expect(&device, kind.name())?;
            host::check(&device, kind)?;
            return host::mount(&device, kind, &self.access.flags, self.path);
        }

        match self.passphrase {
            Some(passphrase) => {
                self.begin_formatting(FORMATTING_LUKS)?;
                luks::format(&image.path, luks::SECTOR_BYTES, passphrase)?;
            }
            None => self.begin_formatting(kind.name())?,
        }
        let device = self.unlock(&image, Sharing::Exclusive)?;

        // Zeroes do not decrypt to zeroes.
        let all_zeroes =
            kind == FileSystem::Ext4 && self.passphrase.is_none() && self.stored_bytes()? == Some(0);
        host::format(&device, kind, all_zeroes)?;
        self.end_formatting()?;
        host::mount(&device, kind, &self.access.flags, self.path)
    }

    fn mount_read_only(&self, kind: FileSystem) -> Result<()> {
        let flags = [&self.access.flags[..], &["ro".into()]].concat();
        let image = self.map(Sharing::ReadOnly)?;
        let device = self.unlock(&image, Sharing::ReadOnly)?;
        host::expect(&device, kind.name())?;
        if host::mount(&device, kind, &flags, self.path).is_ok() {
            return Ok(());
        }
        drop(image);
        self.local.unmap()?;

        // The snapshot of a mounted volume has a journal to replay, which takes a writable device once.
        let mount = |sharing: Sharing| {
            let image = self.map(sharing)?;
            host::mount(&self.unlock(&image, sharing)?, kind, &flags, self.path)
        };
        mount(Sharing::Exclusive)?;
        host::unmount(self.path)?;
        self.local.release(self.path)?;
        mount(Sharing::ReadOnly)
    }

    /// Whether an earlier call has finished, so that pods may be using the device.
    fn is_raw_staged(&self) -> Result<bool> {
        let Some(mapping) = self.local.mapping()? else { return Ok(false) };
        Ok(self.passphrase.is_none()
            || Crypt::find(&self.local.id)?.is_some_and(|crypt| crypt.is_over(&mapping.path)))
    }

    fn stage_raw(&self) -> Result<()> {
        if self.is_raw_staged()? {
            let Err(error) = self.map(self.access.sharing) else { return Ok(()) };
            // The device may have been fenced since. It is replaced unless it is in use.
            self.local.unmap().map_err(|_| error)?;
        } else {
            self.local.unmap()?;
        }

        self.open_raw().or_else(|error| self.local.unmap().and(Err(error)))
    }

    fn open_raw(&self) -> Result<()> {
        let sharing = self.access.sharing;
        let mut image = self.map(sharing)?;
        let Some(passphrase) = self.passphrase else { return Ok(()) };

        if sharing == Sharing::Exclusive {
            self.format_raw(&image, passphrase)?;
        } else if sharing == Sharing::Shared && self.needs_formatting(&image)? {
            // Two workers that formatted at once would continue with different keys. This one does not wait for the image: whoever
            // holds it is formatting, and a hold after that would refuse the writes of its pod.
            drop(image);
            self.local.unmap()?;
            self.format_raw(
                &self.local.map_within(Duration::ZERO, Sharing::Exclusive, Hold::WhileOpen)?,
                passphrase,
            )?;
            self.local.unmap()?;
            image = self.map(sharing)?;
        }
        self.unlock(&image, sharing).map(drop)
    }

    fn format_raw(&self, image: &Held, passphrase: &Passphrase) -> Result<()> {
        if !self.needs_formatting(image)? {
            return Ok(());
        }

        self.begin_formatting(FORMATTING_LUKS)?;
        luks::format(&image.path, luks::SMALL_SECTOR_BYTES, passphrase)?;
        self.end_formatting()
    }
}
