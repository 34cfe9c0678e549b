//! Blocking calls to the leader of one file system.

use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::files::{FsDetails, VolumeState, display_name, start_command, strip_volume_prefix};
use files_gateway::{ClientConfig, Gateway};
use files_protocol::{Credentials, Files, Handle, Op, Reply};
use meta::note::Note;
use meta::txn::AdminError;
use meta::txn::edit::Edit;
use meta::txn::files::FsChange;
use placement::Image;
use placement::files::{FsOptions, Kind};
use std::time::Duration;
use wire::ImageId;

/// How long a call may take: several takeovers.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(30);

/// How a gateway reaches the same cluster with the same key.
pub(crate) fn setup(cluster: &Cluster, kind: Kind) -> Result<ClientConfig, Error> {
    let mut setup = ClientConfig::new(cluster.contact.addresses()?, format!("drystone {}", kind.command()));
    setup.transport = cluster.contact.transport.unwrap_or(setup.transport);
    setup.key = cluster.contact.key.clone();
    Ok(setup)
}

/// The failure of a gateway at `what`.
pub(crate) fn failed(what: &str, error: files_gateway::Error) -> Error {
    match error {
        files_gateway::Error::Open(source) => Error::Admin { what: what.to_owned(), source },
        files_gateway::Error::Cancelled => Error::Interrupted,
        other => Error::Volume { what: what.to_owned(), why: other.to_string() },
    }
}

/// Refuses at once if a volume has no leader and is not about to get one. Returns what errors say cannot be done.
pub(crate) fn check_led(cluster: &mut Cluster, image: &Image, verb: &str) -> Result<String, Error> {
    let what = format!("{verb} {}", display_name(&image.name));
    let now = FsDetails::read(cluster, image.id)?.status;
    let why = match now.state {
        VolumeState::Served | VolumeState::Unserved => now.unserved_because,
        VolumeState::Stopped => {
            Some(format!("it is stopped; {} serves it again", start_command(&image.name)))
        }
        state => Some(format!("it is {state}")),
    };

    match why {
        Some(why) => Err(Error::NoLeader { what, why }),
        None => Ok(what),
    }
}

/// Enters in the audit log what a leader has done. A failure is only a note: the caller needs its outcome, which may hold a secret.
pub(crate) fn audit(cluster: &mut Cluster, context: &dyn Context, volume: ImageId, note: Note) {
    let edit = Edit::FileSystem { image: volume, change: FsChange::Note(note) };
    if let Err(error) = cluster.edit::<FsOptions>(edit) {
        context.note(&format!("this is done, but missing from `drystone log`: {error}"));
    }
}

/// The error for a leader that has not answered in this time.
pub(crate) fn silent(what: String, limit: Duration) -> Error {
    let why = format!("none has answered for {} s; can this host reach the services?", limit.as_secs());
    Error::NoLeader { what, why }
}

/// A connection to the leader of a file system.
pub struct Leader {
    gateway: Gateway,
    /// The file system's root.
    pub(crate) root: Handle,
    /// What the calls are for, in errors.
    what: String,
}

impl Leader {
    /// Connects to a file system's leader. Errors say "cannot `verb` file system…".
    pub(crate) fn of(cluster: &mut Cluster, image: &Image, verb: &str) -> Result<Self, Error> {
        let what = check_led(cluster, image, verb)?;
        let name = strip_volume_prefix(&image.name);
        let gateway =
            Gateway::start(&setup(cluster, Kind::FileSystem)?).map_err(|error| failed(&what, error))?;
        match gateway.block_on(CALL_LIMIT, gateway.open(name)).and_then(|opened| opened) {
            Ok(root) if root.image == image.id => Ok(Self { gateway, root, what }),
            Ok(_) => Err(Error::Changed { what: display_name(&image.name) }),
            Err(error) => Err(failed(&what, error)),
        }
    }

    /// Calls the leader, and waits for at most `limit`.
    pub(crate) fn call(&self, at: Handle, op: Op, limit: Duration) -> Result<Reply, Error> {
        use files_protocol::Error as Refusal;
        let what = self.what.clone();
        match self.gateway.block_on(limit, self.gateway.call(&Credentials::default(), at, op)) {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(Refusal::ReadOnly | Refusal::Denied | Refusal::NotPermitted)) => {
                Err(AdminError::Denied(what).into())
            }

            Ok(Err(
                why @ (Refusal::NotFound | Refusal::NotDirectory | Refusal::NameTooLong | Refusal::Invalid),
            )) => Err(Error::refused(what, why.to_string())),
            Ok(Err(why)) => Err(Error::Volume { what, why: why.to_string() }),
            Err(files_gateway::Error::TimedOut) => Err(silent(what, limit)),
            Err(error) => Err(failed(&what, error)),
        }
    }

    /// All of a listing that comes in parts. `next` asks for those after an item, and `items` finds them in the reply.
    pub(crate) fn list<T>(
        &self,
        next: impl Fn(Option<&T>) -> Op,
        items: impl Fn(Reply) -> Vec<T>,
    ) -> Result<Vec<T>, Error> {
        /// More than a file system can have locks, and than anybody has users.
        const LISTED_MAX: usize = 4 << 20;
        let mut all = Vec::new();

        while all.len() < LISTED_MAX {
            match items(self.call(self.root, next(all.last()), CALL_LIMIT)?) {
                part if part.is_empty() => return Ok(all),
                part => all.extend(part),
            }
        }
        Err(Error::Volume { what: self.what.clone(), why: format!("there are more than {LISTED_MAX}") })
    }
}

/// Bytes that anybody may have chosen, as text that is safe for a terminal.
pub(crate) fn text(bytes: &[u8]) -> String {
    admin::audit::escape_controls(&String::from_utf8_lossy(bytes))
}
