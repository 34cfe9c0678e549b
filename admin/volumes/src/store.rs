//! Blocking calls to the leader of one store.

use crate::leader::{CALL_LIMIT, client_config, gateway_error, leader_timeout, limit_met, require_leader};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::files::strip_volume_prefix;
use futures_util::future::try_join_all;
use meta::txn::AdminError;
use placement::files::Kind;
use s3_gateway::BlockingClient;
use s3_http::access_documents;
use s3_protocol::{AccessKey, BeginReply, BeginRequest, Bucket, Error as Refusal, Op, POLICY, Reply};
use wire::ImageId;

/// How many buckets are looked up at a time.
const LOOKUPS_IN_FLIGHT: usize = 64;

/// A connection to the leader of a store.
pub struct Store {
    pub(crate) client: BlockingClient,
    contact: Contact,
    /// Its volume.
    pub(crate) id: ImageId,
    /// The store's name, without `s3/`.
    pub(crate) name: String,
    /// What the calls are for, in errors.
    pub(crate) what: String,
}

impl Store {
    /// Connects to the store that is named, or to the only one. Errors say "cannot `verb` store…".
    pub(crate) fn to_read(cluster: &mut Cluster, name: Option<&str>, verb: &str) -> Result<Self, Error> {
        let name = cluster.store_name(name)?;
        let image = cluster.volume(Kind::Store, &name)?;
        let what = require_leader(cluster, &image, verb)?;

        let config = client_config(cluster, Kind::Store)?;
        let client =
            BlockingClient::connect(&config, image.id).map_err(|error| gateway_error(&what, error))?;
        Ok(Self {
            client,
            contact: cluster.contact.clone(),
            id: image.id,
            name: strip_volume_prefix(&image.name).to_owned(),
            what,
        })
    }

    /// Connects as `to_read` does, and refuses a key that may not change the store.
    pub(crate) fn to_change(cluster: &mut Cluster, name: Option<&str>, verb: &str) -> Result<Self, Error> {
        let name = cluster.store_name(name)?;
        cluster.volume_to_change(Kind::Store, &name)?;
        Self::to_read(cluster, Some(&name), verb)
    }

    /// Has the leader create something, and refuses a name that is taken. `kind` says what it is in that error.
    pub(crate) fn create(&self, op: Op, kind: &'static str, name: &str) -> Result<(), Error> {
        match self.client.call(op) {
            Err(Refusal::Exists) => Err(AdminError::Exists { kind, name: name.to_owned() }.into()),
            result => result.map_err(|why| self.error_for(why)),
        }
    }

    pub(crate) fn error_for(&self, why: Refusal) -> Error {
        let what = self.what.clone();
        match why {
            Refusal::Denied | Refusal::ReadOnly => AdminError::Denied(what).into(),
            Refusal::Unavailable => leader_timeout(what, CALL_LIMIT),
            Refusal::NoSpace => Error::NoRoom {
                what,
                why: limit_met(&self.contact, self.id).unwrap_or_else(|| why.to_string()),
            },
            Refusal::QuotaExceeded => {
                Error::NoRoom { what, why: format!("{why}: see `drystone s3 bucket ls`") }
            }
            Refusal::Changed => Error::Changed { what: "the bucket".to_owned() },
            Refusal::Unsupported | Refusal::Io | Refusal::Freed | Refusal::ReservationLost => {
                Error::Volume { what, why: why.to_string() }
            }
            _ => Error::refused(what, why.to_string()),
        }
    }

    /// Calls the leader.
    pub(crate) fn call<T: TryFrom<Reply, Error = Refusal>>(&self, op: Op) -> Result<T, Error> {
        self.client.call(op).map_err(|why| self.error_for(why))
    }

    /// All of a listing that comes in pages. `next` asks for those after an item. The leader bounds how many it keeps.
    pub(crate) fn list<T>(&self, next: impl Fn(Option<&T>) -> Op) -> Result<Vec<T>, Error>
    where
        Vec<T>: TryFrom<Reply, Error = Refusal>,
    {
        let mut all = Vec::new();

        loop {
            let page: Vec<T> = self.call(next(all.last()))?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// The access keys of one user, or all.
    pub(crate) fn keys(&self, user: Option<&str>) -> Result<Vec<AccessKey>, Error> {
        self.list(|last: Option<&AccessKey>| Op::AccessKeys {
            user: user.map(str::to_owned),
            after: last.map(|last| last.id.clone()).unwrap_or_default(),
        })
    }

    /// Refuses a name that no key has: whoever got it later would get these rights.
    pub(crate) fn check_user(&self, user: &str) -> Result<(), Error> {
        if self.keys(Some(user))?.is_empty() { Err(Error::not_found("S3 user", user)) } else { Ok(()) }
    }

    /// Says for each bucket whether anonymous clients may use it.
    pub(crate) fn are_public(&self, buckets: &[Bucket]) -> Result<Vec<bool>, Error> {
        let lookup = |bucket: &Bucket| {
            Op::Begin(BeginRequest {
                bucket: Some(bucket.name.clone()),
                documents: access_documents(),
                ..BeginRequest::default()
            })
        };

        let mut flags = Vec::new();
        for batch in buckets.chunks(LOOKUPS_IN_FLIGHT) {
            let replies = self.client.block_on(async |store| {
                try_join_all(batch.iter().map(|bucket| store.call::<BeginReply>(lookup(bucket)))).await
            });
            flags.extend(replies.map_err(|why| self.error_for(why))?.iter().map(s3_http::is_public));
        }
        Ok(flags)
    }

    /// A bucket, and the reply that has its documents on access and encryption.
    pub(crate) fn look_up_bucket(&self, name: &str) -> Result<(Bucket, BeginReply), Error> {
        let request = BeginRequest {
            bucket: Some(name.to_owned()),
            documents: access_documents(),
            ..BeginRequest::default()
        };
        let reply: BeginReply = self.call(Op::Begin(request))?;

        let bucket = reply.bucket.clone().ok_or_else(|| Error::not_found("bucket", name))?;
        Ok((bucket, reply))
    }

    /// A bucket and its policy.
    pub(crate) fn bucket(&self, name: &str) -> Result<(Bucket, Option<String>), Error> {
        let (bucket, reply) = self.look_up_bucket(name)?;
        Ok((bucket, reply.document(POLICY).map(str::to_owned)))
    }
}
