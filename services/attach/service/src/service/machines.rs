//! Sockets at which virtual machines reach images by vhost-user-blk: one for each image, in a folder. QEMU names no image there, so
//! the socket's name does. Of snapshots, which may be thousands, only the protected ones have a socket.
//!
//! `offered` knows which images get one, and `sockets` makes them. The same thread answers commands, in `requests`.
//! `refusals` tells them why a machine is not served. A `listener` is one socket, and `orphans` has those whose images have gone.

mod listener;
mod offered;
mod orphans;
mod refusals;
mod requests;
mod sockets;

pub use refusals::Refusals;
pub use requests::Requests;

use super::reclaim::Reclaims;
use super::tokens::TokenFiles;
use crate::protocol::{Description, Request, SocketError};
use crate::record::escaped;
use crate::{Error, own_image};
use admin_cluster::Kind;
use attach_devices::vhost::{self, DiskOptions, End, VhostError};
use attach_devices::{IoThreads, OpenImage};
use attach_nbd::tokens::{Origin, TokenStore, UNFENCE_ADVICE, User};
use drystone::{Hosting, NodeAddresses, OpenMode};
use offered::Offered;
use placement::layers::{self, ImageOptions};
use placement::serial::SERIAL_LABEL;
use reactor::backend::open_files;
use requests::{Answer, Reply};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use sockets::Sockets;
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::{mono, poll_until};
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
    let MetaReply::Range { items, .. } = reply else { return Err(failed("the answer is not a list".into())) };
    let options = items.first().and_then(|item| serde_json::from_str::<ImageOptions>(&item.value).ok());
    let label = options.and_then(|mut options| options.labels.remove(SERIAL_LABEL));
    let snapshot = name.find('@').and_then(|at| name.get(at..)).unwrap_or_default();
    Ok(label.map_or_else(|| name.to_owned(), |label| label + snapshot))
}

/// Which images get sockets.
pub enum Selection {
    All,
    /// Those in the administrator's file.
    Listed(PathBuf),
    /// Those that commands ask for, which the service records in this file.
    OnDemand(PathBuf),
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
    pub reclaims: Reclaims,
    pub refusals: Refusals,
    pub hosting: Hosting,
    pub threads: IoThreads,
    pub event_index: bool,
    pub stop: Arc<AtomicBool>,
}

impl Machines {
    /// Begins to answer commands, and to listen in a directory for the selected images if the service has one.
    pub fn start(
        requests: Option<Requests>,
        offer: Option<(PathBuf, Selection)>,
        setup: Setup,
    ) -> Result<Self, Error> {
        let offer =
            offer.map(|(dir, selection)| Ok::<_, Error>((dir, Offered::new(selection)?))).transpose()?;
        let stop = setup.stop.clone();
        let thread = spawn_thread("machines", move || {
            let sockets = offer.map(|(dir, offered)| Sockets::new(dir, offered));
            if let Err(error) = setup.listen(requests, sockets) {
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

fn to_reply(value: impl Serialize) -> Reply {
    serde_json::to_value(value).map_err(|error| SocketError::Failed(error.to_string()))
}

impl Setup {
    fn listen(&self, mut requests: Option<Requests>, mut sockets: Option<Sockets>) -> Result<(), Error> {
        while !self.stop.load(Ordering::Relaxed) {
            if let Some(requests) = &mut requests {
                requests.answer(|request| self.reply(request, sockets.as_mut()));
            }

            let mut descriptors = Vec::from_iter(requests.iter().flat_map(Requests::descriptors));
            if let Some(sockets) = &mut sockets {
                sockets.turn(self)?;
                descriptors.extend(sockets.descriptors()?);
            }

            // A connection that cannot be accepted keeps its listener readable.
            if open_files::is_exhausted(mono()) {
                descriptors.clear();
            }

            let mut wanted = Vec::from_iter(descriptors.iter().map(|fd| PollFd::new(fd, PollFlags::IN)));
            // A signal is as good as a connection.
            let _ = poll(&mut wanted, Some(&SLEEP));
        }

        drop(requests);
        // Those whose requests nobody answers end with this program.
        poll_until(STOP_LIMIT, LOOK, || !sockets.as_ref().is_some_and(Sockets::is_at_work));
        Ok(())
    }

    /// A service has `sockets` if and only if it is exclusive.
    fn reply(&self, request: Request, sockets: Option<&mut Sockets>) -> Answer {
        Answer::Now(match (request, sockets) {
            (Request::Describe, sockets) => {
                let vhost_user = sockets.map(|sockets| sockets.dir().to_owned());
                to_reply(Description { is_exclusive: vhost_user.is_some(), vhost_user })
            }
            (_, None) => Err(SocketError::NotExclusive),
            (Request::List, Some(sockets)) => to_reply(sockets.list()),
            (Request::Add { name, check }, Some(sockets)) => match sockets.add(&name) {
                Ok(path) if check => return self.check(sockets, name, path),
                added => added.and_then(to_reply),
            },
            (Request::LastRefusal { name }, Some(_)) => to_reply(self.refusals.last(&name)),
            (Request::Remove { name, dry_run }, Some(sockets)) => {
                sockets.remove(self, &name, dry_run).and_then(to_reply)
            }
        })
    }

    /// Answers with the socket's path, unless a machine that starts now would be refused there.
    fn check(&self, sockets: &Sockets, name: String, path: PathBuf) -> Answer {
        let rival =
            sockets.refusal_of_second_machine(&name).or_else(|| self.reclaims.refusal_of_new_machine(&name));
        if let Some(error) = rival {
            return Answer::Now(Err(SocketError::Refused {
                kind: Kind::InUse,
                why: error.to_string(),
                hint: None,
            }));
        }

        let setup = self.clone();
        Answer::Later(Box::new(move || setup.ask_cluster(&name).and_then(|()| to_reply(path))))
    }

    /// Serves a machine until it goes.
    fn serve(&self, stream: &UnixStream, name: &str) {
        let pid = net_tcp::peer_process(stream);
        let origin = pid.map_or(Origin::Address(Ipv4Addr::UNSPECIFIED.into()), Origin::Process);
        let user = User { origin, image: name.to_owned() };
        let history = self.tokens.history(&user);
        let open = || own_image::open(&self.threads, name, OpenMode::Exclusive, history, &self.stop);
        let opened = self.reclaims.hand_over(&user).and_then(|held| held.map_or_else(open, Ok));
        match opened.and_then(|image| Ok((serial(&image, name)?, image))) {
            Ok((serial, image)) => {
                tracing::info!(name, "a virtual machine uses it");
                self.refusals.take(name);
                if let Some(token) = image.token {
                    self.tokens.keep(&user, token);
                }

                let options = DiskOptions { name, serial: &serial, offers_event_index: self.event_index };
                match vhost::serve(stream, image, options, &self.stop) {
                    Ok(End::QemuHasGone) if !self.stop.load(Ordering::Relaxed) => self.tokens.forget(&user),
                    Ok(_) => {}
                    Err(error) => {
                        self.refusals.note(name, pid, error.to_string());
                        if matches!(error, VhostError::Incomplete) {
                            vhost::hold_up(stream, &self.stop);
                        }
                    }
                }
            }
            Err(error) => {
                let advice = if pid.is_none() && history.token().is_some() { UNFENCE_ADVICE } else { "" };
                self.refusals.note(name, pid, format!("{error}{advice}"));
            }
        }
    }
}
