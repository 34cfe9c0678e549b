//! The problems of services and mounts that `meta::problems` cannot derive from the map.

use super::services::{ServiceRecords, service_records};
use super::{MOUNT_PROGRAM, display_name, start_command};
use crate::Error;
use crate::cluster::Cluster;
use crate::users::{self, QueryScope};
use meta::problems::{ImageProblem, ImageProblemKind as ProblemKind, name_of, why_leaderless};
use meta::services::Record;
use meta::txn::{Keys, some_of};
use meta::view::View;
use placement::files::{FsOptions, Kind};
use placement::{Access, Image, ImageState, ImageUser};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// A file system that has no leader and no exports. That is a problem only if it is mounted by FUSE.
struct LeaderlessFs<'a> {
    image: &'a Image,
    kind: ProblemKind,
    /// The end of a sentence about the file system.
    condition: String,
    advice: String,
}

fn leaderless_file_systems(view: &View) -> Vec<LeaderlessFs<'_>> {
    let mut leaderless = Vec::new();
    for (image, options) in view.file_systems() {
        if options.is_exported() || image.state() != ImageState::Ready {
            continue;
        }

        if options.stopped {
            leaderless.push(LeaderlessFs {
                image,
                kind: ProblemKind::FsStopped,
                condition: "is stopped: its clients wait".to_owned(),
                advice: format!("{} serves it again", start_command(&image.name)),
            });
        } else if let Some((reason, advice)) = why_leaderless(view, image.id) {
            leaderless.push(LeaderlessFs {
                image,
                kind: ProblemKind::FsUnserved,
                condition: format!("has no leader: {reason}"),
                advice: advice.to_owned(),
            });
        }
    }
    leaderless
}

/// Finds the FUSE mounts that wait for a leader. Only the nodes know of mounts, and they are asked only if a file system is
/// without a leader.
pub(crate) fn waiting_mounts(cluster: &mut Cluster, view: &View) -> Result<Vec<ImageProblem>, Error> {
    let leaderless = leaderless_file_systems(view);
    let users = match &leaderless[..] {
        [] => return Ok(Vec::new()),
        [only] => users::query(cluster, Some(only.image.id), QueryScope::LiveNodes)?,
        _ => users::query(cluster, None, QueryScope::LiveNodes)?,
    };

    let mut problems = Vec::new();
    for LeaderlessFs { image, kind, condition, advice } in leaderless {
        let mounts: Vec<String> =
            users.of(image.id).filter(|user| needs_leader(user)).map(users::short_name).collect();
        if !mounts.is_empty() {
            let sentence =
                format!("{} is mounted by {} and {condition}", display_name(&image.name), some_of(&mounts));
            problems.push(ImageProblem { sentence, ..ImageProblem::new(view, kind, image.id, "", advice) });
        }
    }
    Ok(problems)
}

/// Every mount needs a leader except that of a snapshot, which it reads by itself.
fn needs_leader(user: &ImageUser) -> bool {
    let is_mount = user.program.as_ref().is_some_and(|client| client.program == MOUNT_PROGRAM);
    is_mount && user.access != Some(Access::Snapshots)
}

/// The warnings and notes that follow from the services' records.
#[derive(Default)]
pub(crate) struct ServiceFindings {
    pub warnings: Vec<String>,
    pub notes: Vec<String>,
}

impl ServiceFindings {
    pub(crate) fn collect(keys: &Keys, view: &View) -> Self {
        let records = service_records(keys, &view.files);

        let mut findings = Self::default();
        for record in records.values() {
            findings.check_service(record, view);
        }
        if let Some(service_address) = view.files.address {
            findings.check_service_address(service_address.address, &records, view);
        }
        findings
    }

    fn check_service(&mut self, record: &Record, view: &View) {
        let Some(details) = &record.details else { return };
        let host = &record.service.host;

        for failure in &details.part_failures {
            let list = if failure.is_optional { &mut self.notes } else { &mut self.warnings };
            list.push(format!("the service on {host} {}; it keeps trying", failure.sentence));
        }
        for (store, reason) in &details.clock_waits {
            self.warnings.push(format!(
                "{}: lifecycle waits for the clocks, because on {host}, which leads it, {reason}; \
                 set the clock that is wrong",
                display_name(&name_of(view, *store))
            ));
        }
    }

    /// Checks that clients are served at the service address, now and after a failover.
    fn check_service_address(&mut self, address: IpAddr, records: &ServiceRecords, view: &View) {
        for Record { service, .. } in records.values() {
            if let Some(reason) = &service.address_failure {
                self.notes.push(format!(
                    "the service on {} cannot take the service address: {reason}",
                    service.host
                ));
            }
        }

        let volumes: Vec<(&Image, FsOptions)> =
            Kind::ALL.iter().flat_map(|kind| view.volumes(*kind)).collect();
        if let Some(holder) = view.files.address_holder.as_ref().and_then(|session| records.get(session)) {
            let gaps = holder.gaps(address, volumes.iter().map(|(image, options)| (image.id, options)));
            if gaps.nfs {
                self.warn_of_missing_protocol(address, holder, "NFS");
            }
            if gaps.s3 {
                self.warn_of_missing_protocol(address, holder, "S3");
            }
        }

        if volumes.iter().any(|(_, options)| options.is_exported()) {
            self.check_nfs_ports_agree(address, records);
        }
        if volumes.iter().any(|(_, options)| options.port.is_some()) {
            self.check_tls_agrees(address, records);
        }
    }

    fn warn_of_missing_protocol(&mut self, address: IpAddr, holder: &Record, protocol: &str) {
        self.warnings.push(format!(
            "the service address {address} is on {}, which does not answer {protocol} there; \
             run services that listen on all addresses, without --nfs and --s3",
            holder.service.host
        ));
    }

    fn check_nfs_ports_agree(&mut self, address: IpAddr, records: &ServiceRecords) {
        let servers = records.values().filter(|record| record.has_nfs_at(address));
        let ports: BTreeSet<u16> =
            servers.filter_map(|record| record.service.nfs).map(|nfs| nfs.port()).collect();

        if ports.len() > 1 {
            self.warnings.push(format!(
                "the services answer NFS at different ports ({}), so mounts hang when the service address \
                 moves; give all the same",
                some_of(&Vec::from_iter(ports))
            ));
        }
    }

    fn check_tls_agrees(&mut self, address: IpAddr, records: &ServiceRecords) {
        let servers = records.values().filter(|record| record.has_s3_at(address));
        let tls_settings: BTreeSet<bool> =
            servers.filter_map(|record| record.s3.as_ref()).map(|s3| s3.is_tls).collect();

        if tls_settings.len() > 1 {
            let warning = "only some services answer S3 with TLS, so clients fail when the service address \
                           moves; give all a certificate";
            self.warnings.push(warning.to_owned());
        }
    }
}
