//! File systems and stores that their clients cannot use, or soon cannot write.
//!
//! A volume without a leader is not a problem while some service may be about to take it: that is every takeover.

use super::{Problem, ProblemKind, Subject};
use crate::txn::files::{BACKUP_ADVICE, is_backup, split_volume_name};
use crate::txn::losses::{LACKS_NAMES, has_only_own_losses};
use crate::txn::{counted, first_of, last_word};
use crate::usage::critical_percent;
use crate::view::View;
use placement::ImageState;
use placement::files::{self as records, FsOptions, Service};
use placement::layers::Snapshot;
use placement::losses::VolumeVerdict;
use placement::tenants::tenant_in;
use wire::ImageId;

/// How many failed services or waiting mounts are named.
const NAMED_MAX: usize = 3;

/// The error of each of these services; `None` unless all of them have failed.
fn failures<'a>(
    services: impl IntoIterator<Item = &'a Service>,
    failure_of: impl Fn(&'a Service) -> Option<&'a String>,
) -> Option<String> {
    let mut failures = Vec::new();
    for service in services {
        failures.push(format!("{}: {}", service.host, failure_of(service)?));
    }
    Some(first_of(&failures, NAMED_MAX))
}

/// Why a volume that is not stopped has no leader and gets none, and what to do about it.
pub fn why_leaderless(view: &View, image: ImageId) -> Option<(String, &'static str)> {
    if view.files.leaders.contains_key(&image) {
        return None;
    }
    if view.files.services.is_empty() {
        let advice = "start `drystone serve` on one host or more: `systemctl enable --now drystone-serve`";
        return Some(("no service runs".to_owned(), advice));
    }

    let candidates = Vec::from_iter(view.files.services.values().filter(|service| service.may_lead));
    if candidates.is_empty() {
        let advice = "run `drystone serve` on a node's host, where it has the cluster's secret";
        return Some(("no service may lead".to_owned(), advice));
    }

    let why = failures(candidates, |service| service.failures.get(&image))?;
    Some((format!("every service has failed ({why})"), "the services keep trying, and their logs say more"))
}

/// Why some or all services do not answer at a store's port, and what to do about it. `word` is its name in a command.
pub fn why_unanswered(view: &View, image: ImageId, word: &str) -> Option<(String, String)> {
    if view.files.gateways().next().is_none() {
        let advice = "run `drystone serve` without `--s3 none`; if its S3 cannot start, its log says why";
        return Some(("no service answers S3".to_owned(), advice.to_owned()));
    }

    let mut failures = Vec::new();
    for (service, s3) in view.files.gateways() {
        if let Some(failure) = s3.failures.get(&image) {
            failures.push(format!("{}: {failure}", service.host));
        }
    }
    if failures.is_empty() {
        return None;
    }

    let why = first_of(&failures, NAMED_MAX);
    let advice = format!(
        "free the port on that host and restart its service, or choose another one: `drystone s3 set --port PORT {word}`"
    );
    Some((format!("a service cannot listen there ({why})"), advice))
}

/// A file system or a store that is being checked.
struct VolumeCheck<'a> {
    view: &'a View,
    image: ImageId,
    kind: records::Kind,
    /// The name without its kind's prefix.
    name: &'a str,
    options: FsOptions,
}

impl VolumeCheck<'_> {
    /// `kind` is that of a file system: stores have the same problems under names of their own. `what` follows the volume's name.
    fn problem(&self, kind: ProblemKind, what: &str, advice: String) -> Problem {
        let kind = match (self.kind, kind) {
            (records::Kind::Store, ProblemKind::FsStopped) => ProblemKind::S3Stopped,
            (records::Kind::Store, ProblemKind::FsAddressUnheld) => ProblemKind::S3Unanswered,
            (records::Kind::Store, ProblemKind::FsNearQuota) => ProblemKind::S3NearQuota,
            (records::Kind::Store, ProblemKind::FsUnserved) => ProblemKind::S3Unserved,
            _ => kind,
        };
        let sentence = format!("{} {} {what}", self.kind.noun(), self.name);
        Problem::new(kind, Subject::image(self.view, self.image), sentence, advice)
    }

    /// A tenant's own affairs do not affect the cluster's health. `what` says that the volume is stopped.
    fn stopped(&self, what: &str) -> Problem {
        let start =
            format!("`drystone {} start {}` serves it again", self.kind.command(), last_word(self.name));
        let (kind, reason) = if self.options.stopped_by_user {
            (ProblemKind::TenantVolumeStopped, " by a user")
        } else {
            (ProblemKind::FsStopped, "")
        };
        self.problem(kind, &format!("{what}{reason}: its clients wait"), start)
    }

    fn suspended(&self) -> Option<Problem> {
        if self.options.port.is_none() && !self.options.is_exported() {
            self.describe_mounts()?;
        }

        let advice =
            format!("`drystone key edit {} --resume` opens it again", last_word(tenant_in(self.name)?));
        let what = "is closed, as its tenant is suspended or removed: its clients are refused";
        Some(self.problem(ProblemKind::TenantVolumeStopped, what, advice))
    }

    /// The first reason for which clients cannot reach a volume that is offered to them.
    fn unreachable(&self) -> Option<Problem> {
        if self.view.image_records().get(&self.image).is_some_and(|image| image.standby) {
            return None;
        }
        if self.view.is_suspended(self.image) {
            return self.suspended();
        }

        let offer = match self.options.port {
            Some(port) => format!("has port {port}"),
            None if !self.options.is_exported() => return self.waiting_mounts(),
            None => "is exported".to_owned(),
        };
        let has_port = self.options.port.is_some();
        let word = last_word(self.name);

        if self.options.stopped {
            return Some(self.stopped(if has_port { "is stopped" } else { "is exported and stopped" }));
        }
        if let Some((why, advice)) = why_leaderless(self.view, self.image) {
            let start = if has_port { "" } else { "is exported and " };
            let what = format!("{start}has no leader: {why}");
            return Some(self.problem(ProblemKind::FsUnserved, &what, advice.to_owned()));
        }
        if has_port && let Some((why, advice)) = why_unanswered(self.view, self.image, &word) {
            return Some(self.problem(ProblemKind::FsAddressUnheld, &format!("{offer}, but {why}"), advice));
        }
        self.unheld_address(&offer)
    }

    /// A file system without exports needs a leader only while it is mounted.
    fn waiting_mounts(&self) -> Option<Problem> {
        self.view.image_records().get(&self.image).filter(|image| image.state() == ImageState::Ready)?;

        if self.options.stopped {
            return Some(self.stopped(&format!("is mounted by {} and is stopped", self.describe_mounts()?)));
        }

        let (why, advice) = why_leaderless(self.view, self.image)?;
        let what = format!("is mounted by {} and has no leader: {why}", self.describe_mounts()?);
        Some(self.problem(ProblemKind::FsUnserved, &what, advice.to_owned()))
    }

    fn describe_mounts(&self) -> Option<String> {
        let by_node = self.view.files.mounts.values().filter_map(|node| node.file_systems.get(&self.image));
        let count: usize = by_node.clone().map(|mounts| mounts.count).sum();
        let names: Vec<&str> = by_node.filter_map(|mounts| mounts.first.as_deref()).take(NAMED_MAX).collect();

        if names.is_empty() {
            return (count > 0).then(|| counted(count, "client", "clients"));
        }
        match count.saturating_sub(names.len()) {
            0 => Some(names.join(", ")),
            more => Some(format!("{} and {more} more", names.join(", "))),
        }
    }

    fn unfinished_repair(&self) -> Option<Problem> {
        if !self.options.stopped || !self.view.layers.snapshots_of(self.image).any(is_repair_snapshot) {
            return None;
        }

        let command = self.kind.command();
        let word = last_word(self.name);
        let advice = format!(
            "if that was cut off, run `drystone {command} repair {word}` again; once it has ended, \
             `drystone {command} start {word}` serves it"
        );
        Some(self.problem(ProblemKind::RepairUnfinished, "is stopped, and has an unfinished repair", advice))
    }

    fn unheld_address(&self, offer: &str) -> Option<Problem> {
        let files = &self.view.files;
        let address = files.address?;
        if files.address_holder.is_some() {
            return None;
        }

        let gateways: Vec<&Service> = match self.options.port {
            Some(_) => files.gateways().map(|(service, _)| service).collect(),
            None => files.services.values().filter(|service| service.nfs.is_some()).collect(),
        };
        let why = if gateways.is_empty() {
            "no service speaks NFS".to_owned()
        } else {
            failures(gateways, |service| service.address_failure.as_ref())?
        };

        let what = format!("{offer} at {address}, which no service holds ({why})");
        let advice = "the address has to be free, and a service has to run as root in its network; `drystone cluster service-address` changes it";
        Some(self.problem(ProblemKind::FsAddressUnheld, &what, advice.to_owned()))
    }

    fn damaged_names(&self) -> Option<Problem> {
        self.view.files.leaders.get(&self.image).filter(|leader| leader.has_damaged_names)?;

        let what = "has a damaged database: the requests that need the lost part fail";
        Some(self.problem(ProblemKind::DamagedNames, what, repair_advice(self.kind, self.name)))
    }

    fn lost_data(&self) -> Option<Problem> {
        let losses = &self.view.files.losses;
        let verdict = losses.verdict(self.image)?;
        let what = match verdict {
            VolumeVerdict::Retained { .. } => return None,
            VolumeVerdict::Unchecked if has_only_own_losses(&losses.index(), self.image) => {
                "is a copy of one that may have lost data".to_owned()
            }
            VolumeVerdict::Unchecked => {
                "may have lost data in placement groups that were given up".to_owned()
            }
            LACKS_NAMES => "lacked a part of its names at its last check".to_owned(),
            VolumeVerdict::Damaged(count) => {
                let (one, many) = nouns(self.kind);
                format!("had {} with lost data at its last check", counted(count, one, many))
            }
        };

        let (kind, mut advice) = if verdict == LACKS_NAMES {
            (ProblemKind::DamagedNames, repair_advice(self.kind, self.name))
        } else {
            (ProblemKind::LostData, format!("{} to end this warning", check_advice(self.kind, self.name)))
        };
        if verdict != VolumeVerdict::Unchecked
            && self.view.layers().options.get(&self.image).is_some_and(is_backup)
        {
            BACKUP_ADVICE.clone_into(&mut advice);
        }
        Some(self.problem(kind, &what, advice))
    }

    fn near_quota(&self) -> Option<Problem> {
        let leader = self.view.files.leaders.get(&self.image)?;
        let (_, things) = nouns(self.kind);

        let what = if let Some(percent) = critical_percent(leader.used_bytes, self.options.quota_bytes) {
            format!("has reached {percent} % of its quota")
        } else {
            let percent = critical_percent(leader.files, self.options.quota_files)?;
            format!("has reached {percent} % of the {things} that it may have")
        };

        let word = last_word(self.name);
        let advice = format!(
            "remove {things}, or raise the limit that `drystone {} info {word}` shows",
            self.kind.command()
        );

        let kind = if self.view.is_tenants(self.image) || self.options.quota_by_user {
            ProblemKind::TenantVolumeNearQuota
        } else {
            ProblemKind::FsNearQuota
        };
        Some(self.problem(kind, &what, advice))
    }
}

/// Whether a snapshot marks a repair that nobody has accepted yet.
pub fn is_repair_snapshot(snapshot: &Snapshot) -> bool {
    snapshot.repair && !snapshot.hidden
}

/// What a volume holds, in the singular and the plural.
fn nouns(kind: records::Kind) -> (&'static str, &'static str) {
    if kind == records::Kind::Store { ("object", "objects") } else { ("file", "files") }
}

pub(super) fn check_advice(kind: records::Kind, name: &str) -> String {
    let (_, things) = nouns(kind);
    format!(
        "`drystone {} check {}` lists the damaged {things}: replace or delete them",
        kind.command(),
        last_word(name)
    )
}

pub(super) fn repair_advice(kind: records::Kind, name: &str) -> String {
    format!(
        "`drystone {} repair --dry-run {}` shows how its names can be rebuilt",
        kind.command(),
        last_word(name)
    )
}

pub(super) fn all(view: &View) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (image, options) in records::Kind::ALL.iter().flat_map(|kind| view.offered_volumes(*kind)) {
        let Some((kind, name)) = split_volume_name(&image.name) else { continue };
        let check = VolumeCheck { view, image: image.id, kind, name, options };
        problems.extend(check.damaged_names());
        problems.extend(check.lost_data());
        problems.extend(check.unreachable());
        problems.extend(check.near_quota());
        problems.extend(check.unfinished_repair());
    }
    problems.extend(super::s3_endpoint::all(view));
    problems
}
