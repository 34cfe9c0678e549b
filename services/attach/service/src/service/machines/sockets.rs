//! The sockets of the offered images and of their protected snapshots, and the virtual machines that are connected to them.

use super::super::socket;
use super::listener::{ImageSocket, accept};
use super::offered::Offered;
use super::orphans::Orphans;
use super::{Setup, socket_of};
use crate::protocol::{Socket, SocketError};
use crate::record::escaped;
use crate::{Error, own_image};
use drystone::{AdminDone, Change, Client, Options};
use placement::layers::Snapshot;
use placement::{Image, ImageState, files, key};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Pid;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use support_os::paths::with_suffix;
use support_os::process::spawn_thread;

/// A connection, with its control thread.
struct Machine {
    name: String,
    process: Option<Pid>,
    thread: JoinHandle<()>,
    /// The thread owns it, so that it closes when that ends.
    connection: Weak<UnixStream>,
}

impl Machine {
    /// The thread outlives the process until its last requests have ended.
    fn is_alive(&self) -> bool {
        !self.thread.is_finished() && !self.process.is_some_and(own_image::is_over)
    }

    fn is_connected(&self) -> bool {
        self.connection.upgrade().is_some_and(|connection| {
            let mut hangup = [PollFd::new(&*connection, PollFlags::empty())];
            poll(&mut hangup, Some(&Timespec::default())) == Ok(0)
        })
    }

    /// What a second machine is told.
    fn refusal(&self) -> Error {
        let process = self.process.map(|process| format!(" (process {process})")).unwrap_or_default();
        let why = format!(
            "another machine on this host uses it{process}. A vhost-user disk serves one at a time, so it cannot migrate within a host"
        );
        Error::refused(format!("use image '{}'", self.name), why)
    }
}

/// The maps have the metadata keys of images and snapshots as their keys.
pub struct Sockets {
    dir: PathBuf,
    offered: Offered,
    /// There is none until an image is offered, so a host that does not use vhost-user pays nothing for it.
    client: Option<Client>,
    sockets: BTreeMap<String, ImageSocket>,
    orphans: Orphans,
    /// One machine at a time, also if the socket was removed and made again meanwhile. Once it has hung up, the next one waits until
    /// all of its requests have ended.
    machines: BTreeMap<String, Machine>,
    protected: BTreeMap<String, Snapshot>,
    /// The names of the images whose snapshots can be served.
    names: BTreeMap<String, String>,
}

/// The image of a name that may be a snapshot's.
fn image_of(name: &str) -> &str {
    name.split_once('@').map_or(name, |(image, _)| image)
}

fn is_used(machines: &BTreeMap<String, Machine>, setup: &Setup, image: &str) -> bool {
    // After a restart of the service only its token shows a machine that has yet to reconnect.
    machines.values().any(|machine| image_of(&machine.name) == image && machine.is_alive())
        || setup.tokens.has_process(image)
}

/// Removes the sockets that a service which crashed has left of these images. They may have been removed since.
fn remove_stale<'a>(dir: &Path, images: impl Iterator<Item = &'a str>) {
    let files = Vec::from_iter(std::fs::read_dir(dir).into_iter().flatten().flatten());
    for image in images {
        let prefix = format!("{}@", escaped(image));
        let snapshots = files.iter().filter(|file| file.file_name().to_string_lossy().starts_with(&prefix));
        for path in snapshots.map(std::fs::DirEntry::path).chain([socket_of(dir, image)]) {
            socket::remove_if_stale(&path);
        }
    }
}

impl Sockets {
    pub fn new(dir: PathBuf, offered: Offered) -> Self {
        remove_stale(&dir, offered.requested());
        let orphans = Orphans::open(&dir, offered.own_file().map(|file| with_suffix(file, ".gone")));

        Self {
            dir,
            offered,
            client: None,
            sockets: BTreeMap::new(),
            orphans,
            machines: BTreeMap::new(),
            protected: BTreeMap::new(),
            names: BTreeMap::new(),
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Follows the metadata, and admits machines.
    pub fn turn(&mut self, setup: &Setup) -> Result<(), Error> {
        self.offered.reload();
        for changes in self.watch(setup).map_err(|error| crate::service::failed(&error))? {
            self.follow(&changes);
        }

        // An image that has gone while there was no service has had no socket to leave behind.
        for name in self.offered.forget_missing(|image| is_used(&self.machines, setup, image)) {
            if !self.orphans.iter().any(|orphan| orphan.name == name)
                && let Some(socket) = ImageSocket::listen(&self.dir, &name)
            {
                self.orphans.add(socket);
            }
        }

        self.admit(setup);
        Ok(())
    }

    /// The changes of the offered records since the last call.
    fn watch(&mut self, setup: &Setup) -> Result<Vec<Vec<Change>>, drystone::CoreError> {
        if self.client.is_none() && !self.offered.is_empty() {
            let mut client = Client::hosted(&setup.addresses.current(), Options::default(), setup.hosting)?;
            client.follow(&setup.addresses);
            self.client = Some(client);
        }
        let Some(client) = &mut self.client else { return Ok(Vec::new()) };

        self.offered.update_watch(client);
        while client.poll(None)? > 0 {}

        let mut reported = Vec::new();
        while let Some(done) = client.next_admin() {
            if let AdminDone::Watch { ticket, changes, .. } = done {
                reported.push(self.offered.on_changes(ticket, changes));
            }
        }
        Ok(reported)
    }

    /// Opens and closes sockets as images and protected snapshots come and go.
    fn follow(&mut self, changes: &[Change]) {
        for change in changes {
            let (key, value) = match change {
                Change::Put(item) => (&item.key, item.value.as_str()),
                Change::Delete { key } => (key, ""),
            };
            if key.starts_with(key::IMAGES) {
                self.follow_image(key, value);
            } else if let Ok(snapshot @ Snapshot { protected: true, .. }) = serde_json::from_str(value) {
                self.protected.insert(key.clone(), snapshot);
            } else {
                self.protected.remove(key);
                self.name_socket(key, None);
            }
        }

        let with_name = |(key, snapshot): (&String, &Snapshot)| {
            let image = self.names.get(&key::image(snapshot.image));
            (key.clone(), image.map(|image| format!("{image}@{}", snapshot.name)))
        };
        for (key, name) in Vec::from_iter(self.protected.iter().map(with_name)) {
            self.name_socket(&key, name);
        }
    }

    /// Sees to it that a record has a socket of this name, or none.
    fn name_socket(&mut self, key: &str, name: Option<String>) {
        if self.sockets.get(key).map(|socket| &socket.name) == name.as_ref() {
            return;
        }

        // A socket that was asked for and not given up may stand in the flags of a machine.
        let is_requested =
            |socket: &ImageSocket| self.offered.is_on_demand() && self.offered.has(image_of(&socket.name));
        if let Some(orphan) = self.sockets.remove(key).filter(is_requested) {
            self.orphans.add(orphan);
        }

        let Some(name) = name else { return };
        self.orphans.remove(|orphan| orphan == name);
        self.sockets.extend(ImageSocket::listen(&self.dir, &name).map(|socket| (key.to_owned(), socket)));
    }

    fn follow_image(&mut self, key: &str, value: &str) {
        let image = serde_json::from_str::<Image>(value).ok();
        // A renamed image is reported under its new name before the watch has dropped it.
        let image = image.filter(|image| !files::is_volume(&image.name) && self.offered.has(&image.name));

        // Snapshots keep their sockets while a stream is imported.
        match image.as_ref().filter(|image| image.state() == ImageState::Ready || image.importing) {
            Some(image) => self.names.insert(key.to_owned(), image.name.clone()),
            None => self.names.remove(key),
        };

        let image = image.filter(|image| image.state() == ImageState::Ready);
        self.name_socket(key, image.map(|image| image.name));
    }

    /// Lets the next machine in at each socket whose last one has gone.
    fn admit(&mut self, setup: &Setup) {
        self.machines.retain(|_, machine| !machine.thread.is_finished());

        self.orphans.refuse(setup);

        for (key, socket) in &self.sockets {
            if let Some(machine) = self.machines.get(key) {
                // A second machine would otherwise wait in silence, and start when this one ends.
                if machine.is_connected() {
                    socket.refuse(setup, || machine.refusal());
                }
                continue;
            }
            let Some(stream) = accept(&socket.listener) else { continue };

            let process = net_tcp::peer_process(&stream).and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
            let setup = setup.clone();
            let name = socket.name.clone();
            let stream = Arc::new(stream);
            let connection = Arc::downgrade(&stream);
            match spawn_thread("machine", move || setup.serve(&stream, &name)) {
                Ok(thread) => {
                    let name = socket.name.clone();
                    let machine = Machine { name, process, thread, connection };
                    self.machines.insert(key.clone(), machine);
                }
                Err(error) => tracing::warn!("{error}"),
            }
        }
    }

    /// What becomes readable when `turn` has work.
    pub fn descriptors(&mut self) -> Result<Vec<BorrowedFd<'_>>, Error> {
        let answered =
            self.sockets.iter().filter(|(key, _)| self.machines.get(*key).is_none_or(Machine::is_connected));
        let mut descriptors = Vec::from_iter(answered.map(|(_, socket)| socket.listener.as_fd()));
        descriptors.extend(self.orphans.iter().map(|orphan| orphan.listener.as_fd()));
        if let Some(client) = &mut self.client {
            descriptors.push(client.event_fd().map_err(|source| Error::io("wait", source))?);
        }
        Ok(descriptors)
    }

    /// Whether a machine's control thread runs.
    pub fn is_at_work(&self) -> bool {
        self.machines.values().any(|machine| !machine.thread.is_finished())
    }

    /// How a machine would be refused because another one is connected to this name's socket.
    pub fn refusal_of_second_machine(&self, name: &str) -> Option<Error> {
        self.machines
            .values()
            .find(|machine| machine.name == name && machine.is_connected())
            .map(Machine::refusal)
    }

    /// See [`crate::control::list`].
    pub fn list(&self) -> Vec<Socket> {
        let line = |name: &str, listening, used| Socket {
            image: name.to_owned(),
            path: socket_of(&self.dir, name),
            listening,
            used,
            on_demand: self.offered.is_on_demand(),
        };

        let mut lines =
            BTreeMap::from_iter(self.offered.requested().map(|name| (name, line(name, false, false))));
        for (key, ImageSocket { name, .. }) in &self.sockets {
            if self.offered.has(image_of(name)) {
                lines.insert(name, line(name, true, self.machines.get(key).is_some_and(Machine::is_alive)));
            }
        }
        lines.into_values().collect()
    }

    /// See [`crate::control::add`], which repeats the request until the socket listens.
    pub fn add(&mut self, name: &str) -> Result<PathBuf, SocketError> {
        let image = image_of(name);
        let path = socket_of(&self.dir, name);
        let listens = self.sockets.values().any(|socket| socket.name == name);
        let is_own = listens || self.orphans.iter().any(|orphan| orphan.name == name);

        // Another service with `--vhost-user` may have this directory. Its sockets stay its own, also when it restarts.
        if self.offered.is_on_demand() && !self.offered.has(image) && !is_own && socket::is_living(&path) {
            return Ok(path);
        }

        self.offered.add(image)?;
        if !self.offered.is_current() {
            Err(SocketError::Pending(name.to_owned()))
        } else if listens {
            Ok(path)
        } else if self.offered.exists(image) || self.names.values().any(|known| known == image) {
            Err(SocketError::NotServable(name.to_owned()))
        } else {
            Err(SocketError::NoImage(image.to_owned()))
        }
    }

    /// See [`crate::control::remove`].
    pub fn remove(&mut self, setup: &Setup, name: &str, dry_run: bool) -> Result<(), SocketError> {
        let image = image_of(name);
        if !self.offered.is_on_demand() {
            return Err(SocketError::NotOnDemand);
        }
        let is_of_image = |name: &str| image_of(name) == image;
        if !self.offered.has(image) && !self.orphans.iter().any(|orphan| is_of_image(&orphan.name)) {
            return Err(SocketError::NoSocket(image.to_owned()));
        }
        if is_used(&self.machines, setup, image) {
            return Err(SocketError::InUse(image.to_owned()));
        }

        if !dry_run {
            self.offered.remove(image)?;
            self.orphans.remove(is_of_image);
        }
        Ok(())
    }
}
