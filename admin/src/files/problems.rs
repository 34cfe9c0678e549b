//! What `status` says of services and mounts, beyond `meta::problems`.

use super::services::{Records, records};
use super::{called, start_command};
use crate::Error;
use crate::cluster::Cluster;
use crate::users::{self, Asked};
use meta::problems::{ImageProblem, Kind as ProblemKind, name_of, why_unled};
use meta::services::Record;
use meta::txn::{Keys, some_of};
use meta::view::View;
use placement::files::Kind;
use placement::{Access, ImageState, ImageUser};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// File systems that are not exported, have no leader, and are mounted all the same. Only the nodes know of mounts, so they are
/// asked, but only if there is such a file system.
pub(crate) fn waiting_mounts(cluster: &mut Cluster, view: &View) -> Result<Vec<ImageProblem>, Error> {
    let mut unled = Vec::new();
    for (image, options) in view.file_systems() {
        if !options.exports.is_empty() || image.state() != ImageState::Ready {
            continue;
        }
        if options.stopped {
            let advice = format!("{} serves it again", start_command(&image.name));
            unled.push((image, ProblemKind::FsStopped, "is stopped: its clients wait".to_owned(), advice));
        } else if let Some((why, advice)) = why_unled(view, image.id) {
            unled.push((image, ProblemKind::FsUnserved, format!("has no leader: {why}"), advice.to_owned()));
        }
    }
    let users = match &unled[..] {
        [] => return Ok(Vec::new()),
        [(only, ..)] => users::ask(cluster, Some(only.id), Asked::Live)?,
        _ => users::ask(cluster, None, Asked::Live)?,
    };

    let mut problems = Vec::new();
    for (image, kind, what, advice) in unled {
        let mounts =
            Vec::from_iter(users.of(image.id).filter(|user| needs_leader(user)).map(users::in_short));
        if !mounts.is_empty() {
            let sentence = format!("{} is mounted by {} and {what}", called(&image.name), some_of(&mounts));
            problems.push(ImageProblem { sentence, ..ImageProblem::new(view, kind, image.id, "", advice) });
        }
    }
    Ok(problems)
}

/// The mount of a snapshot reads that by itself.
fn needs_leader(user: &ImageUser) -> bool {
    let is_mount = user.program.as_ref().is_some_and(|said| said.program == super::MOUNT_PROGRAM);
    is_mount && user.access != Some(Access::Snapshots)
}

/// What follows from the services' records.
#[derive(Default)]
pub(crate) struct ServiceFindings {
    pub warnings: Vec<String>,
    pub notes: Vec<String>,
}

impl ServiceFindings {
    pub(crate) fn of(keys: &Keys, view: &View) -> Self {
        let records = records(keys, &view.files);
        let mut findings = Self::default();
        for record in records.values() {
            findings.add_service(record, view);
        }

        if let Some(address) = view.files.address {
            findings.add_address(address.address, &records, view);
        }
        findings
    }

    fn add_service(&mut self, record: &Record, view: &View) {
        let Some(details) = &record.details else { return };
        let host = &record.service.host;

        for failure in &details.part_failures {
            let list = if failure.is_optional { &mut self.notes } else { &mut self.warnings };
            list.push(format!("the service on {host} {}; it keeps trying", failure.sentence));
        }
        for (store, why) in &details.clock_waits {
            self.warnings.push(format!(
                "{}: lifecycle waits for the clocks, because on {host}, which leads it, {why}; \
                 set the clock that is wrong",
                called(&name_of(view, *store))
            ));
        }
    }

    fn add_address(&mut self, address: IpAddr, records: &Records, view: &View) {
        for Record { service, .. } in records.values() {
            if let Some(why) = &service.address_failure {
                self.notes
                    .push(format!("the service on {} cannot take the service address: {why}", service.host));
            }
        }

        let volumes = Vec::from_iter(Kind::ALL.iter().flat_map(|kind| view.volumes(*kind)));
        if let Some(holder) = view.files.address_holder.as_ref().and_then(|session| records.get(session)) {
            let gaps = holder.gaps(address, volumes.iter().map(|(image, options)| (image.id, options)));
            for (protocol, is_missing) in [("NFS", gaps.nfs), ("S3", gaps.s3)] {
                if is_missing {
                    self.warnings.push(format!(
                        "the service address {address} is on {}, which does not answer {protocol} there; \
                         run services that listen on all addresses, without --nfs and --s3",
                        holder.service.host
                    ));
                }
            }
        }

        let with_nfs = records.values().filter(|it| it.has_nfs_at(address));
        let nfs_ports = BTreeSet::from_iter(with_nfs.filter_map(|it| Some(it.service.nfs?.port())));
        if nfs_ports.len() > 1 && volumes.iter().any(|(_, options)| !options.exports.is_empty()) {
            self.warnings.push(format!(
                "the services answer NFS at different ports ({}), so mounts hang when the service address moves; give all the same",
                some_of(&Vec::from_iter(nfs_ports))
            ));
        }

        let with_s3 = records.values().filter(|it| it.has_s3_at(address));
        let schemes = BTreeSet::from_iter(with_s3.filter_map(|it| Some(it.s3.as_ref()?.is_tls)));
        if schemes.len() > 1 && volumes.iter().any(|(_, options)| options.port.is_some()) {
            self.warnings.push(
                "only some services answer S3 with TLS, so clients fail when the service address moves; give all a certificate"
                    .to_owned(),
            );
        }
    }
}
