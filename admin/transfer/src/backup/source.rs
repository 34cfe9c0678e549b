//! A job's record, and the way to its source.

use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::{Error, Failure as _, Kind};
use drystone::KeySource;
use meta::backup::txn::jobs;
use meta::backup::txn::pull::PullEdit;
use meta::backup::{Job, JobStatus, PullerReport, puller_name, source_key_key};
use meta::txn::edit::Edit;
use wire::ClusterId;
use wire::access::{Denial, Key, KeyRole};

/// A job with all that it takes to reach its source.
pub(crate) struct JobSource {
    pub job: Job,
    pub status: JobStatus,
    pub key: Option<Key>,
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
            key,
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
                "cluster {found} answers there, and the job pulls from {}: if it has taken that one's place, run `drystone backup set {} --from {}`",
                self.job.source, self.job.name, self.job.from
            );
            return Err(Error::refused(format!("pull from {}", self.job.from), why));
        }
        Ok(())
    }

    /// Tells the source what the job promises, and what its status in `cluster` says of its runs.
    pub fn report_to(&self, cluster: &mut Cluster, source: &mut Cluster) -> Result<(), Error> {
        // The job may have been changed during a run, or removed, and its source told so.
        let Self { job, status, key, .. } = Self::read(cluster, &self.job.name)?;
        let timetable = job.timetable();

        let report = PullerReport {
            every_s: timetable.every_s(),
            timetable: Some(timetable),
            runs: status.runs,
            superseded: status.ahead,
            site: cluster.name()?,
            secret: key.map(|key| key.secret().id()),
            sent_ms: Some(cluster.clock()?.date_ms),
            received_ms: 0,
        };
        source.edit(Edit::Pull(PullEdit::Report {
            puller: self.puller.clone(),
            report: Some(Box::new(report)),
        }))
    }

    /// Like [`Self::report_to`], by a connection of its own.
    pub fn report(&self, cluster: &mut Cluster) -> Result<(), Error> {
        self.report_to(cluster, &mut self.connect()?)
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

/// The site that a command reaches besides its own.
#[derive(Clone, Copy)]
pub(crate) enum OtherSite {
    Source,
    /// That of a restore.
    Destination,
}

impl OtherSite {
    /// Says that an error is that site's, and replaces the advice that is about this host's node and key.
    pub fn explain(self, error: Error) -> Error {
        let (site, key_hint) = match self {
            Self::Source => (
                "the source",
                "a job needs a key of its source with the role backup: --from-key-file gives it one, to a job that exists by `drystone backup set JOB --from-key-file FILE`",
            ),
            Self::Destination => (
                "the destination",
                "--to-key-file names the file with an administrator's key of that cluster",
            ),
        };

        let kind = error.kind();
        let (message, hint) = match (&error, admin_cluster::access::denial_of(&error)) {
            (_, Some(Denial::OpenCluster)) => {
                (Denial::OpenCluster.to_string(), Some("leave the key file out".to_owned()))
            }
            (_, Some(denial)) => (denial.to_string(), Some(key_hint.to_owned())),
            (Error::Admin { .. }, None) if kind == Kind::Unreachable => {
                (error.to_string(), Some(self.unreachable_hint().to_owned()))
            }
            (Error::InUse { .. }, None) => {
                (error.to_string(), error.hint().map(|hint| format!("at {site}: {hint}")))
            }
            _ => return error,
        };
        Error::OtherSite { kind, message: format!("at {site}: {message}"), hint }
    }

    fn unreachable_hint(self) -> &'static str {
        match self {
            Self::Source => {
                "do the source's nodes run, and does a firewall let their ports through? If that site is lost, see `drystone backup promote --help`"
            }
            Self::Destination => {
                "do its nodes run, is this their control address, and does a firewall let their ports through?"
            }
        }
    }
}

/// The ID of a source. A key must have the role `backup`: a lesser one would hide images, and a greater one would let the site
/// that keeps the backups destroy the originals, too.
pub(crate) fn identify(source: &mut Cluster) -> Result<ClusterId, Error> {
    let id = source.id().map_err(|error| OtherSite::Source.explain(error))?;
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
