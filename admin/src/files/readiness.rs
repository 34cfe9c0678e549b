//! Waits for a file system, as a mount has to when its host starts together with the cluster.

use super::{FsDetails, VolumeState};
use crate::cluster::Contact;
use crate::error::Kind;
use crate::{Error, Failure};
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
