//! Sockets at which virtual machines reach images by vhost-user-blk: one for each image, in a folder. QEMU names no image there, so
//! the socket's name does. Of snapshots, which may be thousands, only the protected ones have a socket.

mod offered;

use super::socket::Claimed;
use super::tokens::TokenFiles;
use crate::record::escaped;
use crate::{Error, own_image};
use attach_devices::vhost::{self, DiskOptions};
use attach_devices::{IoThreads, OpenImage};
use attach_nbd::tokens::{Origin, TokenStore, UNFENCE_ADVICE, User};
use collections::SortedMap;
use drystone::{AdminDone, Change, Client, Hosting, NodeAddresses, OpenMode, Options};
use offered::Offered;
use placement::layers::{self, ImageOptions, Snapshot};
use placement::{Image, ImageState, files, key};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::spawn_thread;
use wire::control::{MetaReply, MetaRequest};

/// The longest sleep: how long a wish to stop may go unseen.
const SLEEP: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

/// How long requests in flight may take when the service ends.
const STOP_LIMIT: Duration = Duration::from_secs(6);
const LOOK: Duration = Duration::from_millis(20);

/// Longest path of a socket that Linux takes.
pub const SOCKET_PATH_MAX: usize = 107;
/// Bytes of an image's name that a shortened socket's name begins with.
const NAME_BYTES_KEPT: usize = 16;
/// The label that stands for an image's name in its disk's serial number.
pub const SERIAL_LABEL: &str = "virtio.serial";

/// The socket of an image. Where the path would be too long, the name is its beginning, a `~`, which no other socket's name has,
/// and a hash of all of it.
pub fn socket_of(dir: &Path, image: &str) -> PathBuf {
    let name = escaped(image);
    let whole = dir.join(format!("{name}.sock"));
    if std::path::absolute(&whole).is_ok_and(|path| path.as_os_str().len() <= SOCKET_PATH_MAX) {
        return whole;
    }
    // FNV-1a of 128 bits. Command lines have these names: it must never change.
    let step = |hash: u128, byte| (hash ^ u128::from(byte)).wrapping_mul(1 << 88 | 0x13b);
    let hash = image.bytes().fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, step);
    let kept: String = name.chars().filter(char::is_ascii).take(NAME_BYTES_KEPT).collect();
    dir.join(format!("{kept}~{hash:032x}.sock"))
}

/// What a disk's serial number is cut from: its name, with the image's label in place of the image's name.
fn serial(image: &OpenImage, name: &str) -> Result<String, Error> {
    let failed = |why: String| Error::refused(format!("read the labels of '{name}'"), why);
    let request = MetaRequest::Range { prefix: layers::key_of(layers::OPTIONS, image.info.id), limit: 1 };
    let reply = image.meta(request).map_err(|error| failed(error.to_string()))?;
    let MetaReply::Range { items, .. } = reply else { return Err(failed("the answer is no list".into())) };
    let options = items.first().and_then(|item| serde_json::from_str::<ImageOptions>(&item.value).ok());
    let label = options.and_then(|mut options| options.labels.remove(SERIAL_LABEL));
    let snapshot = name.find('@').and_then(|at| name.get(at..)).unwrap_or_default();
    Ok(label.map_or_else(|| name.to_owned(), |label| label + snapshot))
}

/// An image's socket, and the virtual machine that uses it.
struct ImageSocket {
    name: String,
    listener: UnixListener,
    _claimed: Claimed,
    /// One machine at a time: the next one waits until all of the last one's requests have ended.
    machine: Option<JoinHandle<()>>,
}

/// All sockets, in a thread of their own.
pub struct Machines {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// What each machine's control thread needs.
#[derive(Clone)]
pub struct Setup {
    pub addresses: NodeAddresses,
    pub tokens: TokenFiles,
    pub hosting: Hosting,
    pub threads: IoThreads,
    pub event_index: bool,
    pub stop: Arc<AtomicBool>,
}

impl Machines {
    /// Begins to listen, for the images that a file names or else for all.
    pub fn start(dir: PathBuf, images: Option<PathBuf>, setup: Setup) -> Result<Self, Error> {
        let offered = Offered::new(images)?;
        let stop = setup.stop.clone();
        let thread = spawn_thread("machines", move || {
            if let Err(error) = setup.listen(&dir, offered) {
                tracing::error!("virtual machines cannot use vhost-user any more: {error}");
            }
        })?;
        Ok(Self { stop, thread })
    }

    /// Ends all connections. Machines connect again to the next service, which gets the requests that have no answer.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Whether that has been done.
    pub fn have_ended(&self) -> bool {
        self.thread.is_finished()
    }
}

impl Setup {
    fn listen(&self, dir: &Path, mut offered: Offered) -> Result<(), Error> {
        let failed = |error: drystone::CoreError| Error::Admin(admin::Error::Client(error.to_string()));
        let mut client =
            Client::hosted(&self.addresses.current(), Options::default(), self.hosting).map_err(failed)?;
        client.follow(&self.addresses);
        let mut image_sockets: SortedMap<String, ImageSocket> = SortedMap::new();
        let mut protected: SortedMap<String, Snapshot> = SortedMap::new();
        let mut names = SortedMap::new();
        while !self.stop.load(Ordering::Relaxed) {
            offered.update_watch(&mut client);
            while client.poll(None).map_err(failed)? > 0 {}
            while let Some(done) = client.next_admin() {
                if let AdminDone::Watch { ticket, changes, .. } = done {
                    let changes = offered.on_changes(ticket, changes);
                    follow(&mut image_sockets, &mut protected, &mut names, dir, &changes);
                }
            }
            for image_socket in image_sockets.values_mut() {
                image_socket.admit(self);
            }
            let free = image_sockets.values().filter(|image_socket| image_socket.machine.is_none());
            let mut wanted: Vec<PollFd<'_>> = free
                .map(|image_socket| PollFd::from_borrowed_fd(image_socket.listener.as_fd(), PollFlags::IN))
                .collect();
            let own = client.event_fd().map_err(|source| Error::io("wait", source))?;
            wanted.push(PollFd::from_borrowed_fd(own, PollFlags::IN));
            // A signal is as good as a connection.
            let _ = poll(&mut wanted, Some(&SLEEP));
        }
        // Those whose requests nobody answers end with this program.
        let deadline = Deadline::after(STOP_LIMIT);
        let is_at_work = |image_socket: &ImageSocket| {
            image_socket.machine.as_ref().is_some_and(|machine| !machine.is_finished())
        };
        while image_sockets.values().any(is_at_work) && !deadline.passed() {
            std::thread::park_timeout(LOOK);
        }
        Ok(())
    }

    /// Serves a machine until it goes.
    fn serve(&self, stream: UnixStream, name: &str) {
        let pid = net_tcp::peer_process(&stream);
        let origin = pid.map_or(Origin::Address(Ipv4Addr::UNSPECIFIED.into()), Origin::Process);
        let user = User { origin, image: name.to_owned() };
        let history = self.tokens.history(&user);
        let opened = own_image::open(&self.threads, name, OpenMode::Exclusive, history, &self.stop);
        match opened.and_then(|image| Ok((serial(&image, name)?, image))) {
            Ok((serial, image)) => {
                tracing::info!(name, "a virtual machine uses it");
                if let Some(token) = image.token {
                    self.tokens.keep(&user, token);
                }

                let options = DiskOptions { name, serial: &serial, offers_event_index: self.event_index };
                if let Err(error) = vhost::serve(stream, image, options, &self.stop) {
                    tracing::warn!(name, "a virtual machine's connection has ended: {error}");
                } else if !self.stop.load(Ordering::Relaxed) {
                    self.tokens.forget(&user);
                }
            }
            Err(error) => {
                let advice = if pid.is_none() && history.token().is_some() { UNFENCE_ADVICE } else { "" };
                tracing::warn!("a virtual machine is refused: {error}{advice}");
            }
        }
    }
}

/// Opens and closes doors as images and protected snapshots come and go.
fn follow(
    image_sockets: &mut SortedMap<String, ImageSocket>,
    protected: &mut SortedMap<String, Snapshot>,
    names: &mut SortedMap<String, String>,
    dir: &Path,
    changes: &[Change],
) {
    for change in changes {
        let (key, value) = match change {
            Change::Put(item) => (&item.key, item.value.as_str()),
            Change::Delete { key } => (key, ""),
        };
        if key.starts_with(key::IMAGES) {
            let image =
                serde_json::from_str::<Image>(value).ok().filter(|image| !files::is_volume(&image.name));
            // Snapshots keep their doors while a stream is imported.
            match image.as_ref().filter(|image| image.state() == ImageState::Ready || image.importing) {
                Some(image) => names.insert(key.clone(), image.name.clone()),
                None => names.remove(key),
            };
            let image = image.filter(|image| image.state() == ImageState::Ready);
            name_image_socket(image_sockets, dir, key, image.map(|image| image.name));
        } else if let Ok(snapshot @ Snapshot { protected: true, .. }) = serde_json::from_str(value) {
            protected.insert(key.clone(), snapshot);
        } else {
            protected.remove(key);
            image_sockets.remove(key);
        }
    }
    for (key, snapshot) in protected {
        let name = names.get(&key::image(snapshot.image)).map(|image| format!("{image}@{}", snapshot.name));
        name_image_socket(image_sockets, dir, key, name);
    }
}

/// Sees to it that a record has a door of this name, or none.
fn name_image_socket(
    image_sockets: &mut SortedMap<String, ImageSocket>,
    dir: &Path,
    key: &str,
    name: Option<String>,
) {
    if image_sockets.get(key).map(|image_socket| &image_socket.name) == name.as_ref() {
        return;
    }
    image_sockets.remove(key);
    let Some(name) = name else { return };
    let opened = Claimed::new(&socket_of(dir, &name)).and_then(|(listener, claimed)| {
        let done = listener.set_nonblocking(true);
        done.map(|()| (listener, claimed)).map_err(|source| Error::io("listen", source))
    });
    match opened {
        Ok((listener, _claimed)) => {
            image_sockets.insert(key.to_owned(), ImageSocket { name, listener, _claimed, machine: None });
        }
        Err(error) => tracing::warn!(name, "virtual machines cannot use it by vhost-user: {error}"),
    }
}

impl ImageSocket {
    /// Lets the next machine in when the last one has gone.
    fn admit(&mut self, setup: &Setup) {
        if self.machine.as_ref().is_some_and(JoinHandle::is_finished) {
            self.machine = None;
        }
        if self.machine.is_none()
            && let Ok((stream, _)) = self.listener.accept()
        {
            let setup = setup.clone();
            let name = self.name.clone();
            match spawn_thread("machine", move || setup.serve(stream, &name)) {
                Ok(machine) => self.machine = Some(machine),
                Err(error) => tracing::warn!("{error}"),
            }
        }
    }
}
