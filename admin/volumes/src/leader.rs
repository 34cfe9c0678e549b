//! Blocking calls to the leader of one file system.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Context;
use admin_cluster::files::{
    FsDetails, Services, VolumeState, display_name, start_command, strip_volume_prefix,
};
use files_gateway::{ClientConfig, Gateway};
use files_protocol::{Credentials, Error as Refusal, Files, Handle, Op, Reply};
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

/// How long a service that a script has just started may take to register.
const REGISTRATION_LIMIT: Duration = Duration::from_secs(5);

/// Returns whether any service runs, or registers soon.
pub(crate) fn wait_for_service(cluster: &mut Cluster) -> Result<bool, Error> {
    cluster.wait_until(REGISTRATION_LIMIT, |cluster, is_late| {
        let runs = !Services::read(cluster)?.services.is_empty();
        Ok((runs || is_late).then_some(runs))
    })
}

/// How a gateway reaches the same cluster with the same key.
pub(crate) fn client_config(cluster: &Cluster, kind: Kind) -> Result<ClientConfig, Error> {
    let mut config = ClientConfig::new(cluster.contact.addresses()?, format!("drystone {}", kind.command()));
    config.transport = cluster.contact.transport.unwrap_or(config.transport);
    config.key = cluster.contact.key.clone();
    config.is_command = true;
    Ok(config)
}

/// The failure of a gateway at `what`.
pub(crate) fn gateway_error(what: &str, error: files_gateway::Error) -> Error {
    match error {
        files_gateway::Error::Open(source) => Error::Admin { what: what.to_owned(), source },
        files_gateway::Error::Cancelled => Error::Interrupted,
        other => Error::Volume { what: what.to_owned(), why: other.to_string() },
    }
}

/// Refuses if a volume has no leader and is not about to get one. Returns what errors say cannot be done.
pub(crate) fn require_leader(cluster: &mut Cluster, image: &Image, verb: &str) -> Result<String, Error> {
    let what = format!("{verb} {}", display_name(&image.name));
    let mut status = FsDetails::read(cluster, image.id)?.status;
    if status.unserved_because.is_some() && wait_for_service(cluster)? {
        status = FsDetails::read(cluster, image.id)?.status;
    }

    let why = match status.state {
        VolumeState::Served | VolumeState::Unserved => status.unserved_because,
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
pub(crate) fn leader_timeout(what: String, limit: Duration) -> Error {
    let why = format!("none has answered for {} s; can this host reach the services?", limit.as_secs());
    Error::NoLeader { what, why }
}

/// Says which limit has made a leader refuse for lack of space. Its error does not, so the cluster is asked.
pub(crate) fn limit_met(contact: &Contact, volume: ImageId) -> Option<String> {
    let mut cluster = contact.connect().ok()?;
    let image = cluster.image_by_id(volume).ok()?;
    admin_cluster::quotas::limit_met(&mut cluster, &image).ok()?
}

/// A connection to the leader of a file system.
pub struct Leader {
    gateway: Gateway,
    contact: Contact,
    /// The file system's root.
    pub(crate) root: Handle,
    /// What the calls are for, in errors.
    what: String,
}

impl Leader {
    /// Connects to a file system's leader. Errors say "cannot `verb` file system…".
    pub(crate) fn of(cluster: &mut Cluster, image: &Image, verb: &str) -> Result<Self, Error> {
        let what = require_leader(cluster, image, verb)?;
        let name = strip_volume_prefix(&image.name);
        let config = client_config(cluster, Kind::FileSystem)?;
        let gateway = Gateway::start(&config).map_err(|error| gateway_error(&what, error))?;

        match gateway.block_on(CALL_LIMIT, gateway.open(name)).and_then(|opened| opened) {
            Ok(root) if root.image == image.id => {
                Ok(Self { gateway, contact: cluster.contact.clone(), root, what })
            }
            Ok(_) => Err(Error::Changed { what: display_name(&image.name) }),
            Err(error) => Err(gateway_error(&what, error)),
        }
    }

    /// Calls the leader, and waits for at most `limit`.
    pub(crate) fn call(&self, handle: Handle, op: Op, limit: Duration) -> Result<Reply, Error> {
        match self.gateway.block_on(limit, self.gateway.call(&Credentials::default(), handle, op)) {
            Ok(answer) => answer.map_err(|refusal| self.error_for(refusal)),
            Err(files_gateway::Error::TimedOut) => Err(leader_timeout(self.what.clone(), limit)),
            Err(error) => Err(gateway_error(&self.what, error)),
        }
    }

    fn error_for(&self, refusal: Refusal) -> Error {
        let what = self.what.clone();
        match refusal {
            Refusal::ReadOnly | Refusal::Denied | Refusal::NotPermitted => AdminError::Denied(what).into(),
            Refusal::NotFound | Refusal::NotDirectory | Refusal::NameTooLong | Refusal::Invalid => {
                Error::refused(what, refusal.to_string())
            }
            Refusal::NoSpace => {
                let why = limit_met(&self.contact, self.root.image).unwrap_or_else(|| refusal.to_string());
                Error::NoRoom { what, why }
            }
            _ => Error::Volume { what, why: refusal.to_string() },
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
            let reply = self.call(self.root, next(all.last()), CALL_LIMIT)?;
            let page = items(reply);
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
        Err(Error::Volume { what: self.what.clone(), why: format!("there are more than {LISTED_MAX}") })
    }
}

/// Bytes that anybody may have chosen, as text that is safe for a terminal.
pub(crate) fn printable(bytes: &[u8]) -> String {
    admin_reports::audit::escape_controls(&String::from_utf8_lossy(bytes))
}
