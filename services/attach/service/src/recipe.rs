//! The best way for QEMU on this host to use an image, and why. From the fastest on, the ways are vhost-user, a mapped device, and
//! QEMU's NBD client. A way is chosen only if its flags need no further command.

use crate::control::{Refusal, SocketError};
use crate::device;
use crate::record::{Record, Store};
use crate::service::MACHINES;
use crate::snippets::qemu::Qemu;
use crate::snippets::{self, Credentials, Server, names};
use crate::{Error, control, map};
use admin_cluster::Failure;
use admin_cluster::cluster::Contact;
use admin_cluster::context::Context;
use admin_cluster::units::format_elapsed;
use attach_devices::vhost::QUEUES;
use meta::txn::last_word;
use std::path::{Path, PathBuf};
use support_os::deadline::wall_ms;

/// Requests that QEMU's NBD client keeps in flight on a connection, and it has one for a disk.
const QEMU_NBD_DEPTH: u32 = 16;
const MIB: u64 = 1 << 20;
const KVM: &str = "/dev/kvm";

/// Where the vhost-user socket of an image is looked for.
pub struct SocketPlace<'a> {
    /// The socket of the service on this host. `None`: the service is elsewhere.
    pub service: Option<&'a Path>,
    /// The directory that the user has named.
    pub dir: Option<&'a Path>,
    /// Whether the service is asked to make the socket.
    pub may_add: bool,
}

impl SocketPlace<'_> {
    /// The directory that flags are to name, and whether the image has its socket there.
    pub fn prepare(&self, image: &str) -> (PathBuf, Result<(), Error>) {
        let described = self.service.and_then(|socket| control::describe(socket).ok()?.vhost_user);
        let own = described.unwrap_or_else(|| MACHINES.into());
        let dir = self.dir.map_or_else(|| own.clone(), Path::to_owned);

        let prepared = self.add(image, &dir, &own);
        (dir, prepared)
    }

    /// Notes on why a machine that starts now would be refused at the service's socket, and why the last one was. A service that
    /// cannot be asked gives none: `prepare` has reported that.
    pub fn refusals(&self, image: &str) -> Vec<String> {
        let is_own_dir = |service: &&Path| {
            let own = control::describe(service).ok().and_then(|service| service.vhost_user);
            own.is_some() && self.dir.is_none_or(|dir| support_os::paths::absolute(dir).ok() == own)
        };
        let Some(service) = self.service.filter(|_| self.may_add).filter(is_own_dir) else {
            return Vec::new();
        };

        let mut notes = Vec::new();
        if let Err(error @ Error::Socket(SocketError::Refused { .. })) = control::add_checked(service, image)
        {
            notes.push(format!("warning: a machine that starts now is refused: {}", explained(&error)));
        }
        if let Ok(Some(Refusal { process, why, at_ms })) = control::last_refusal(service, image) {
            let process = process.map(|process| format!(" (process {process})")).unwrap_or_default();
            let ago = format_elapsed(wall_ms().saturating_sub(at_ms) / 1000, "d");
            notes.push(format!("note: the service refused a machine{process} {ago} ago: {why}"));
        }
        notes
    }

    fn add(&self, image: &str, dir: &Path, own: &Path) -> Result<(), Error> {
        let path = snippets::vhost_user_socket(image, dir)?;
        let Some(service) = self.service.filter(|_| self.may_add) else { return Ok(()) };

        if support_os::paths::absolute(dir)? == own {
            control::add(service, image).map(drop)
        } else if dir.exists() {
            // It is another service's.
            Ok(())
        } else {
            Err(Error::refused(format!("use {path}"), "no attach service has its sockets in that directory"))
        }
    }
}

/// An error with its remedy, as part of a note.
pub fn explained(error: &Error) -> String {
    error.hint().map_or_else(|| error.to_string(), |hint| format!("{error}; {hint}"))
}

/// What the flags are for.
pub struct Wish<'a> {
    /// The image or snapshot.
    pub image: &'a str,
    /// Its name for NBD, which may have a pin.
    pub export: &'a str,
    /// The service, for NBD.
    pub server: &'a Server,
    /// The key for that.
    pub tls: Option<&'a Credentials<'a>>,
    /// The service, for vhost-user.
    pub place: SocketPlace<'a>,
    /// False for a machine that needs QEMU's block layer, or cannot share its memory.
    pub allows_vhost_user: bool,
    /// The machine's memory, if the flags are to include it.
    pub memory_bytes: Option<u64>,
    /// Who gets the flags.
    pub qemu: &'a Qemu,
}

/// Flags for QEMU.
pub struct Recipe {
    /// Quoted for a shell.
    pub flags: String,
    /// Why it is this way, what that costs, and what else there is: a line each.
    pub notes: Vec<String>,
}

/// The record of the image's device, if it has one that belongs to the service at this socket.
fn mapped(store: &Store, socket: &Path, image: &str) -> Option<Record> {
    let mut running = store.all_running().into_iter();
    let found = running.find(|(backend, record)| {
        record.image == image && record.socket == socket && device::find(backend).is_some()
    });
    found.map(|(_, record)| record)
}

impl Wish<'_> {
    /// Chooses the way. For vhost-user, the service is asked for the socket.
    pub fn best(&self, contact: &Contact, context: &dyn Context) -> Result<Recipe, Error> {
        let Some(socket) = self.place.service.filter(|_| self.export == self.image) else {
            let why = if self.place.service.is_none() {
                "the service is on another host"
            } else {
                "it has no pins"
            };
            return self.nbd(why, None);
        };

        let store = &Store::of_host();
        let record = mapped(store, socket, self.image);
        let why = if record.as_ref().is_some_and(|record| !record.on_demand) {
            format!("the image is mapped on this host, until `drystone unmap {}`", last_word(self.image))
        } else {
            match self.prepare_vhost_user(contact, context)? {
                Ok(dir) => return self.vhost_user(&dir),
                Err(why) => why,
            }
        };

        match record {
            Some(record) => self.device(&store.link_path(&record)?, &why),
            None => self.nbd(&why, map::is_ublk_best(store, socket).then(|| self.advice_to_map())),
        }
    }

    /// The directory with the image's socket, or else why vhost-user is out of the question.
    fn prepare_vhost_user(
        &self,
        contact: &Contact,
        context: &dyn Context,
    ) -> Result<Result<PathBuf, String>, Error> {
        if !self.allows_vhost_user {
            return Ok(Err("--no-vhost-user rules it out".into()));
        }
        if !self.qemu.has_vhost_user() {
            return Ok(Err("this QEMU was built without the device vhost-user-blk-pci".into()));
        }
        if let Err(error) = names::check(contact, self.image, true, context) {
            return Ok(Err(error.to_string()));
        }

        match self.place.prepare(self.image) {
            (dir, Ok(())) => {
                self.place.refusals(self.image).iter().for_each(|note| context.note(note));
                Ok(Ok(dir))
            }
            // An outage does not change the way: QEMU waits for the socket.
            (dir, Err(error @ Error::Socket(SocketError::Pending(_)))) => {
                context.note(&format!("note: {}", explained(&error)));
                Ok(Ok(dir))
            }
            (_, Err(error @ Error::Socket(SocketError::NoImage(_)))) => Err(error),
            (_, Err(error)) => Ok(Err(explained(&error))),
        }
    }

    fn vhost_user(&self, dir: &Path) -> Result<Recipe, Error> {
        let shared = match self.memory_bytes {
            Some(_) => "these flags do that, in place of -m",
            None => "--memory SIZE adds the flags for that, in place of -m",
        };
        let mut notes = vec![
            self.heading(&format!(
                "vhost-user, the fastest way: the attach service's I/O threads serve the guest's {QUEUES} queues directly"
            )),
            format!("  The guest's memory must be shared: {shared}."),
            "  QEMU's block jobs, snapshots and throttling do not work on this disk. --no-vhost-user prints the best way that \
             keeps them."
                .to_owned(),
        ];
        if self.qemu.is_installed() && !Path::new(KVM).exists() {
            notes.push("  This host has no KVM, so boot with -kernel: boot loaders hang on such a disk under emulation.".into());
        }
        Ok(self.recipe(snippets::vhost_user(self.image, dir, self.qemu)?, true, notes))
    }

    fn device(&self, path: &Path, why: &str) -> Result<Recipe, Error> {
        let notes = vec![
            self.heading(&format!("the mapped device, with an I/O thread and {QUEUES} queues")),
            format!(
                "  QEMU's block jobs work on this disk, and it is not held to NBD's {QEMU_NBD_DEPTH} requests in flight."
            ),
            format!("  vhost-user is faster, but {why}."),
        ];
        Ok(self.recipe(snippets::threaded_device(self.image, path)?, false, notes))
    }

    fn nbd(&self, why: &str, advice: Option<String>) -> Result<Recipe, Error> {
        let mut notes = vec![
            self.heading(&format!("NBD, with an I/O thread and {QUEUES} queues")),
            format!(
                "  QEMU's block jobs work on this disk, but QEMU keeps only {QEMU_NBD_DEPTH} of its requests in flight."
            ),
            format!("  vhost-user is faster, but {why}."),
        ];
        notes.extend(advice);
        Ok(self.recipe(snippets::threaded_nbd(self.export, self.server, self.tls, self.qemu)?, false, notes))
    }

    fn advice_to_map(&self) -> String {
        format!(
            "  This kernel's ublk devices have no such limit: run `drystone map --on-demand --persist {}`, and \
             this command again.",
            last_word(self.image)
        )
    }

    fn heading(&self, way: &str) -> String {
        match self.qemu.version() {
            Some((major, minor)) => format!("note: these flags for QEMU {major}.{minor} use {way}."),
            None => format!("note: no QEMU was found, so these flags are for the newest. They use {way}."),
        }
    }

    fn recipe(&self, disk: String, shares_memory: bool, notes: Vec<String>) -> Recipe {
        let memory = self.memory_bytes.map(|bytes| snippets::memory(bytes.div_ceil(MIB), shares_memory));
        Recipe { flags: Vec::from_iter(memory.into_iter().chain([disk])).join(" "), notes }
    }
}
