//! A job's record, and the way to its source.

use admin::Error;
use admin::cluster::{Cluster, Contact};
use drystone::KeySource;
use meta::backup::{Job, JobStatus, puller_name, source_key_key};
use meta::txn::backup::jobs;
use wire::ClusterId;
use wire::access::{Key, KeyRole};

/// A job with all that it takes to reach its source.
pub(crate) struct JobSource {
    pub job: Job,
    pub status: JobStatus,
    pub contact: Contact,
    /// What the source calls the job.
    pub puller: String,
}

impl JobSource {
    pub fn read(cluster: &mut Cluster, name: &str) -> Result<Self, Error> {
        let keys = cluster.keys(&jobs::reads(name))?;
        let job = jobs::find(&keys, name)?;
        let key: Option<String> = keys.get(&source_key_key(name))?;
        let key = key.map(|text| parse_key(&text, "the job's key")).transpose()?;

        Ok(Self {
            status: jobs::status_of(&keys, name),
            contact: contact_of(&job.from, key),
            puller: puller_name(name, cluster.id()?),
            job,
        })
    }

    /// Connects to the source, and makes sure that it is the job's and shows all that it has.
    pub fn connect(&self) -> Result<Cluster, Error> {
        let mut source = self.contact.connect()?;
        self.check(&mut source)?;
        Ok(source)
    }

    /// What a key with other rights does not see must not be taken for removed. So this also follows each listing that says so.
    pub fn check(&self, source: &mut Cluster) -> Result<(), Error> {
        let found = identify(source)?;
        if found != self.job.source {
            let why = format!(
                "cluster {found} answers there, and the job pulls from {}: `drystone backup create --help` says how to replace the job",
                self.job.source
            );
            return Err(Error::refused(format!("pull from {}", self.job.from), why));
        }
        Ok(())
    }
}

pub(crate) fn parse_key(text: &str, what: &str) -> Result<Key, Error> {
    text.parse::<Key>().map_err(|why| Error::refused(format!("use {what}"), why.to_string()))
}

/// How another site is reached. This cluster's own key is never tried there.
pub(crate) fn contact_of(addresses: &str, key: Option<Key>) -> Contact {
    let key = key.map_or_else(KeySource::none, KeySource::key);
    Contact { cluster: Some(addresses.to_owned()), key, ..Contact::default() }
}

/// The ID of a source. A key must have the role `backup`: a lesser one would hide images, and a greater one would let the site
/// that keeps the backups destroy the originals, too.
pub(crate) fn identify(source: &mut Cluster) -> Result<ClusterId, Error> {
    let id = source.id()?;
    let has_key = source.contact.key.now(Some(id)).is_some();
    if has_key && source.rights()?.role != KeyRole::Backup {
        let why = "its role is not backup: make one at the source with `drystone key create NAME --role backup --output FILE`";
        return Err(Error::refused("pull with that key", why));
    }
    Ok(id)
}

/// Changes a job's status.
pub(crate) fn change_status(
    cluster: &mut Cluster,
    job: &str,
    change: impl Fn(&mut JobStatus),
) -> Result<(), Error> {
    cluster.apply("the job's status", &jobs::reads(job), |keys| jobs::change_status(keys, job, &change))
}
