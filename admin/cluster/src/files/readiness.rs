//! Waits for a file system, as a mount has to when its host starts together with the cluster.

use super::{FsDetails, VolumeState};
use crate::cluster::{Cluster, Contact};
use crate::error::Kind;
use crate::{Error, Failure};
use placement::files::SERVICES;
use placement::{Image, PgRecord, key};
use std::time::Duration;
use support_os::deadline::Deadline;

const POLL: Duration = Duration::from_millis(250);

/// Returns when the cluster answers and `NAME[@SNAPSHOT]` lacks no leader. Other obstacles are left for the mount to report.
pub fn wait_until_served(contact: &Contact, name: &str, timeout: Duration) -> Result<(), Error> {
    let deadline = Deadline::after(timeout);
    loop {
        let obstacle = match why_unserved(contact, name) {
            Ok(Some(why)) => Error::refused(format!("mount {name}"), why),
            Err(error) if error.kind() == Kind::Unreachable => error,
            Ok(None) | Err(_) => return Ok(()),
        };

        if deadline.passed() {
            return Err(obstacle);
        }
        std::thread::park_timeout(POLL);
    }
}

/// The likeliest reason for which a volume gets no leader, and what to do about it.
pub fn advice_without_leader(cluster: &mut Cluster, volume: &Image) -> Result<String, Error> {
    for pool in cluster.pools()?.iter().filter(|pool| volume.pools().contains(pool.id)) {
        let records: Vec<PgRecord> = cluster.list(&key::pgs_of(pool.id))?;
        if records.iter().any(|record| record.primary_session.is_none()) {
            return Ok(format!("parts of its pool {} are down: `drystone explain pg` says why", pool.name));
        }
    }

    Ok(if cluster.has_keys_below(SERVICES)? {
        format!("`drystone explain image {}` says why", meta::txn::last_word(&volume.name))
    } else {
        "is `drystone serve` running on some host? `systemctl enable --now drystone-serve` starts it, and \
         `drystone status` says more"
            .to_owned()
    })
}

fn why_unserved(contact: &Contact, name: &str) -> Result<Option<String>, Error> {
    let mut cluster = contact.connect()?;
    if let Some((file_system, _snapshot)) = name.split_once('@') {
        // A snapshot needs no leader.
        return cluster.file_system(file_system).map(|_| None);
    }

    let image = cluster.file_system(name)?;
    let status = FsDetails::read(&mut cluster, image.id)?.status;
    let why = status
        .unserved_because
        .unwrap_or_else(|| "no service leads it; `drystone status` says more".to_owned());
    Ok((status.state == VolumeState::Unserved).then_some(why))
}
