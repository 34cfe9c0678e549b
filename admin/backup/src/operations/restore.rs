//! Sending points back to their source, or to a cluster that takes its place.

use super::{contact_of, key_of, matching, require_no_failures, time_of, warning_notes};
use crate::accounts::{self, Activations};
use crate::points::{Choice, Chosen, describe_returning_keys};
use crate::promotion::adopt_s3_endpoint;
use crate::scans::Scanner;
use crate::site::{Entry, Site};
use crate::source::OtherSite;
use admin::audit::Since;
use admin::cluster::{Cluster, Contact};
use admin::context::{Context, ProgressEvent};
use admin::data::stream::local::LocalReceiver;
use admin::data::stream::remote::Route;
use admin::data::stream::replicate::{SendJob, SendReport, replicate, source_identity};
use admin::data::stream::{parents, settings};
use admin::data::transfer::TransferOptions;
use admin::operations::fields::SecretText;
use admin::operations::{ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done, require};
use admin::plan::Plan;
use admin::present_access::{self, PlannedAccess};
use admin::{Error, Failure as _, Kind, users};
use clap::Args;
use collections::{SortedMap, SortedSet};
use meta::backup::{Excerpt, GROUP_LABEL, replica_key};
use meta::txn::backup::accounts::{self as rules, AccountState, Activation, DormantAccount};
use meta::txn::backup::{Batch, jobs, pull, roles};
use meta::txn::backups::identity;
use meta::txn::edit::Edit;
use meta::txn::{counted, some_of};
use placement::files::{self, is_volume};
use placement::key;
use placement::layers::Snapshot;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::path::PathBuf;
use wire::ImageId;

/// Sends the points of a job's standbys to another cluster. The standbys stay as they are.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreImages {
    /// The job's name.
    pub job: String,
    /// The images, or patterns as in a key [default: all].
    #[arg(value_name = "IMAGE")]
    #[serde(default)]
    pub images: Vec<String>,
    /// The control addresses of the nodes of the cluster that gets them.
    #[arg(long, value_name = "HOST:PORT[,…]")]
    pub to: String,
    /// The file with an administrator's key of that cluster. It is not kept.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub to_key_file: Option<PathBuf>,
    /// An administrator's key of that cluster. It is not kept.
    #[arg(skip)]
    pub to_key: Option<SecretText>,
    /// Send the last point up to this date, or this long ago, like 2d [default: the last].
    #[arg(long, value_name = "TIME", value_parser = super::parse_time)]
    #[serde(default, deserialize_with = "super::deserialize_time")]
    #[schemars(with = "Option<String>")]
    pub at: Option<Since>,
    /// Give the one image this name there.
    #[arg(long = "as", value_name = "NAME")]
    #[serde(rename = "as")]
    pub name: Option<String>,
    /// The pool of the new images [default: that with the name of the standby's, or the only one].
    #[arg(short, long)]
    pub pool: Option<String>,
    /// Overwrite the images that exist there, after keeping their contents in a snapshot. Otherwise they are left out.
    #[arg(long)]
    #[serde(default)]
    pub overwrite: bool,
}

/// What a restore does with one image.
struct Step {
    image: ImageId,
    point: Snapshot,
    /// Its name at the destination.
    name: String,
    occupant: Occupant,
    access: PlannedAccess,
}

/// What the destination has under an image's name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occupant {
    /// Nothing, or only what an attempt that was cut off has brought on its way to the point.
    None,
    /// The very point, from an earlier attempt. Nobody has written it since.
    Point,
    /// Anything else, which only `--overwrite` replaces.
    Other,
}

pub struct PlannedRestore {
    site: Site,
    destination: Contact,
    steps: Vec<Step>,
    /// The accounts that the destination gets.
    accounts: SortedMap<String, AccountState>,
    /// The destination takes the place of the job's source.
    is_successor: bool,
}

/// Judges the image at the destination that has the name which `chosen` is to get.
fn occupant_of(
    cluster: &mut Cluster,
    destination: &mut Cluster,
    there: &Entry,
    chosen: &Chosen<'_>,
) -> Result<Occupant, Error> {
    let cluster_id = cluster.id()?;
    let sender = source_identity(cluster_id, &chosen.entry.image, &chosen.entry.options);
    if there.image.importing {
        let is_own =
            there.options.receiving.as_ref().is_some_and(|claim| claim.sender.as_ref() == Some(&sender));
        return Ok(if is_own { Occupant::None } else { Occupant::Other });
    }

    let Some(copy) = there.options.copy_of.as_ref().filter(|copy| copy.source == sender) else {
        return Ok(Occupant::Other);
    };
    let Some(last) = destination.snapshot_at(there.id(), copy.layer)?.filter(|last| !last.hidden) else {
        return Ok(Occupant::Other);
    };

    // The snapshots that clones were made from go first. Another point is the result of another restore.
    let originals = cluster.snapshots(chosen.entry.id())?;
    let occupant =
        match originals.iter().rfind(|original| last.origin == Some(identity(cluster_id, original))) {
            Some(original) if original.lineage.layer == chosen.point.lineage.layer => Occupant::Point,
            Some(original) if !original.is_point() => Occupant::None,
            _ => return Ok(Occupant::Other),
        };

    let mut scanner = Scanner::new(&|| false);
    let is_unwritten = scanner.is_equal(destination, &there.image, None, &last);
    scanner.close(destination);
    Ok(if is_unwritten? { occupant } else { Occupant::Other })
}

/// Whether the image at the destination is the standby's original, or a copy of either. No stream overwrites any other, whose exports
/// and keys are not meant for the standby's data.
fn is_related(
    cluster: &mut Cluster,
    destination: &mut Cluster,
    there: &Entry,
    standby: &Entry,
) -> Result<bool, Error> {
    let cluster_id = cluster.id()?;
    let sender = source_identity(cluster_id, &standby.image, &standby.options);
    if there.image.importing || there.options.copy_of.as_ref().is_some_and(|copy| copy.source == sender) {
        return Ok(true);
    }

    let destination_id = destination.id()?;
    let original = source_identity(destination_id, &there.image, &there.options);
    let theirs = destination.snapshots(there.id())?;
    let theirs = SortedSet::from_iter(theirs.iter().map(|snapshot| identity(destination_id, snapshot)));

    let mut own = cluster.snapshots(standby.id())?;
    own.extend(parents::ancestors(cluster, standby.id())?.into_iter().map(|ancestor| ancestor.snapshot));
    Ok(own.iter().any(|snapshot| {
        snapshot.sent_from.as_ref() == Some(&original) || theirs.contains(&identity(cluster_id, snapshot))
    }))
}

/// The access that a point gets at the destination, if it is a store's.
fn access_of(destination: &mut Cluster, entry: &Entry, point: &Snapshot) -> Result<PlannedAccess, Error> {
    if let Some(origin) = &point.origin
        && files::Kind::of(entry.name()) == Some(files::Kind::Store)
        && let Some(original) = admin::data::stream::find_original(destination, origin)?
        && present_access::is_readable(destination, &original)?
    {
        return Ok(PlannedAccess::Present);
    }
    Ok(PlannedAccess::Former)
}

/// Gives the destination these accounts. One whose name another key has there stays as it is.
fn activate(
    destination: &mut Cluster,
    accounts: &SortedMap<String, AccountState>,
) -> Result<Activations, Error> {
    let names = Vec::from_iter(accounts.keys().cloned());
    Activations::commit(destination, &names, &rules::reads_own(), |keys, name| {
        match accounts.get(name).and_then(|state| DormantAccount::unfollowed(keys, name, state)) {
            Some(account) => rules::apply(keys, name, &account),
            None => Ok((Activation::Unneeded, Batch::default().finish())),
        }
    })
}

impl RestoreImages {
    /// A volume's prefix says what it is, so its new name needs the same one.
    fn check_name(&self, entry: &Entry) -> Result<(), Error> {
        let Some(name) = self.name.as_deref().filter(|name| !name.contains('/')) else { return Ok(()) };
        let Some(kind) = files::Kind::of(entry.name()) else { return Ok(()) };

        let why = format!("that is a disk's name: give --as {}{name}", kind.prefix());
        Err(Error::refused(format!("restore {} as {name}", entry.name()), why))
    }

    /// Returns the steps, parents first, and the names that are taken at the destination.
    fn steps(
        &self,
        cluster: &mut Cluster,
        destination: &mut Cluster,
        choice: &Choice<'_>,
    ) -> Result<(Vec<Step>, Vec<String>), Error> {
        let remote = Site::read(destination)?;
        remote.require_confirmed()?;
        let by_name = SortedMap::from_iter(remote.live().map(|entry| (entry.name(), entry)));

        let mut steps = Vec::new();
        let mut taken = Vec::new();
        let mut unrelated = Vec::new();
        for chosen in choice.all() {
            let Chosen { entry, point } = chosen;
            let name = self.name.as_deref().unwrap_or(entry.name()).to_owned();
            let there = by_name.get(name.as_str());
            let occupant = match there {
                Some(there) => occupant_of(cluster, destination, there, chosen)?,
                None => Occupant::None,
            };
            if occupant == Occupant::Other {
                taken.push(name.clone());
            }
            if let Some(there) = there.filter(|_| occupant == Occupant::Other && self.overwrite)
                && !is_related(cluster, destination, there, entry)?
            {
                unrelated.push(there.trash_command());
            }
            if occupant != Occupant::Other || self.overwrite {
                let access = access_of(destination, entry, point)?;
                steps.push(Step { image: entry.id(), point: point.clone(), name, occupant, access });
            }
        }

        if !unrelated.is_empty() {
            let why = format!(
                "rename those at the destination, or free their names there, and repeat this command: {}",
                Excerpt::of(&unrelated).joined(", ")
            );
            return Err(Error::refused("overwrite images that only have the names of the originals", why));
        }

        steps.sort_by_key(|step| step.image);
        Ok((steps, taken))
    }

    /// The dormant accounts that go with these images.
    fn accounts(
        &self,
        cluster: &mut Cluster,
        site: &Site,
        choice: &Choice<'_>,
    ) -> Result<SortedMap<String, AccountState>, Error> {
        let pool_of = |entry: &Entry| site.pools.get(&entry.image.pool).map_or("", String::as_str);
        let images = Vec::from_iter(choice.all().map(|chosen| (pool_of(chosen.entry), chosen.entry)));

        let all = accounts::dormant(&cluster.keys(&rules::reads(&self.job))?, &self.job).into_iter();
        let states = all.map(|(name, account)| (name, account.state));
        Ok(states
            .filter(|(name, state)| {
                self.images.is_empty() || accounts::concerns(name, [state, state], &images)
            })
            .collect())
    }
}

impl Operation for RestoreImages {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedRestore;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let job = jobs::find(&cluster.keys(&jobs::reads(&self.job))?, &self.job)?;
        let at_ms = time_of(cluster, self.at)?;
        let site = Site::read(cluster)?;

        let of_job = || site.images.values().filter(|entry| entry.belongs_to(&self.job));
        let all = Vec::from_iter(of_job().filter(|entry| entry.is_live() && entry.image.standby));
        let retired = Vec::from_iter(
            of_job().filter(|entry| entry.is_retired() && entry.matches(&self.images)).map(Entry::name),
        );
        let in_trash = format!(
            "these are in the trash here, as the source has removed them: {}. `drystone trash restore` and `drystone image send --restore` bring one back",
            some_of(&retired)
        );
        let chosen = match matching(&all, &self.images, "restore") {
            Err(_) if !retired.is_empty() => return Err(Error::refused("restore all of them", in_trash)),
            chosen => chosen?,
        };

        let choice = Choice::read(cluster, &chosen, at_ms)?;
        let count = choice.all().count();
        require(
            count > 0,
            "restore anything",
            "there is no standby with such a point: see `drystone backup ls`",
        )?;
        require(self.name.is_none() || count == 1, "give several images one name", "name one image")?;
        choice.all().try_for_each(|chosen| self.check_name(chosen.entry))?;

        let contact = contact_of(&self.to, key_of(self.to_key_file.as_deref(), self.to_key.as_ref())?)?;
        let mut destination = contact.connect()?;
        let destination_id = destination.id().map_err(|error| OtherSite::Destination.explain(error))?;
        RequiredRole::Administrator.check(&mut destination)?;
        require(
            destination_id != site.cluster,
            "restore into this very cluster",
            "clone a point, or see `drystone backup drill --help`",
        )?;

        let (steps, taken) = self.steps(cluster, &mut destination, &choice)?;
        if steps.is_empty() {
            let why = match self.name {
                Some(_) => "that exists there: choose another name, or give --overwrite",
                None => "that exists there: give --as or --overwrite",
            };
            return Err(Error::refused(format!("restore {}", some_of(&taken)), why));
        }

        // A source that lives knows its own keys best.
        let is_successor = destination_id != job.source && self.name.is_none();
        let accounts = if is_successor { self.accounts(cluster, &site, &choice)? } else { SortedMap::new() };

        let what = format!("restore {}", choice.describe(cluster.clock()?.date_ms));
        let mut plan =
            Plan::new(what, format!("{} gets {}", self.to, counted(steps.len(), "image", "images")));
        if !accounts.is_empty() {
            plan.extend([format!(
                "it gets these keys with their quotas: {}",
                some_of(&Vec::from_iter(accounts.keys()))
            )]);
        }
        if !taken.is_empty() && self.overwrite {
            plan.warn(format_args!(
                "these are overwritten, after their contents are kept in a snapshot: {}",
                some_of(&taken)
            ));
        } else if !taken.is_empty() {
            plan.warn(format_args!("these exist there, and are left out: {}", some_of(&taken)));
        }
        for step in steps.iter().filter(|step| step.occupant != Occupant::Other) {
            if let Some(entry) = site.images.get(&step.image)
                && step.access == PlannedAccess::Former
            {
                plan.extend(describe_returning_keys(cluster, entry, &step.point).map(admin::plan::warning));
            }
        }
        for warning in choice.warnings().into_iter().chain((!retired.is_empty()).then_some(in_trash)) {
            plan.warn(warning);
        }

        Ok(Planned::Confirm(
            PlannedRestore { site, destination: contact, steps, accounts, is_successor },
            plan,
        ))
    }

    fn check(&self, _: &mut Cluster, planned: &PlannedRestore) -> Result<(), Error> {
        let mut destination = planned.destination.connect()?;
        for step in planned.steps.iter().filter(|step| step.occupant == Occupant::Other) {
            let image = destination.image(&step.name)?;
            users::check_importable(&mut destination, &image)
                .map_err(|error| OtherSite::Destination.explain(error))?;
        }
        Ok(())
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        planned: PlannedRestore,
    ) -> ApplyResult<Self> {
        let mut destination = planned.destination.connect()?;

        // A suspension has to be in force before its tenant's images arrive. But a quota would refuse what its tenant has beyond it, so it
        // comes after them, and so does its key.
        let mut early = planned.accounts.clone();
        for state in early.values_mut().filter(|state| state.quota.is_some()) {
            state.key = None;
            state.quota = None;
        }
        activate(&mut destination, &early)?;

        let mut warnings = Vec::new();
        if planned.is_successor
            && planned.steps.iter().any(|step| files::Kind::of(&step.name) == Some(files::Kind::Store))
        {
            let wanted = jobs::status_of(&cluster.keys(&jobs::reads(&self.job))?, &self.job).s3_endpoint;
            warnings.extend(adopt_s3_endpoint(&mut destination, &wanted)?);
        }

        let mut restorer = Restorer::new(self, &planned, cluster, context, destination)?;
        let mut failures = Vec::new();
        for step in &planned.steps {
            match restorer.restore(step) {
                Ok(said) => warnings.extend(said.iter().map(|warning| format!("{}: {warning}", step.name))),
                Err(error) if matches!(error, Error::Interrupted) || error.kind() == Kind::Unreachable => {
                    return Err(error);
                }
                Err(error) => failures.push(format!("{}: {error}", step.name)),
            }
        }
        warnings.extend(activate(&mut restorer.destination, &planned.accounts)?.warnings());
        require_no_failures("restore", &failures)?;

        let mut outcome =
            done(format!("restored {} to {}", counted(planned.steps.len(), "image", "images"), self.to))?;
        outcome.notes = warning_notes(&warnings);
        Ok(outcome)
    }
}

struct Restorer<'a> {
    request: &'a RestoreImages,
    site: &'a Site,
    cluster: &'a mut Cluster,
    context: &'a dyn Context,
    destination: Cluster,
    receiver: LocalReceiver,
    /// The snapshots from which the restored clones inherit.
    shared: SortedMap<(ImageId, wire::Layer), Snapshot>,
    /// The identities of the destination's images.
    present: SortedSet<String>,
}

impl<'a> Restorer<'a> {
    fn new(
        request: &'a RestoreImages,
        planned: &'a PlannedRestore,
        cluster: &'a mut Cluster,
        context: &'a dyn Context,
        mut destination: Cluster,
    ) -> Result<Self, Error> {
        let mut shared = SortedMap::new();
        for entry in planned.steps.iter().filter_map(|step| planned.site.images.get(&step.image)) {
            let ancestors = parents::ancestors_to_send(cluster, &entry.image)?.into_iter();
            shared.extend(ancestors.map(|(image, snapshot)| ((image.id, snapshot.lineage.layer), snapshot)));
        }

        let present = Site::read(&mut destination)?.live().map(|entry| entry.identity().to_owned()).collect();
        let receiver = LocalReceiver::start(&planned.destination, admin_volumes::check::recheck)?;
        Ok(Self { request, site: &planned.site, cluster, context, destination, receiver, shared, present })
    }

    /// Returns the warnings.
    fn restore(&mut self, step: &Step) -> Result<Vec<String>, Error> {
        let Some(entry) = self.site.images.get(&step.image) else { return Ok(Vec::new()) };
        let earlier =
            self.shared.range((step.image, wire::Layer::BASE)..(step.image, step.point.lineage.layer));
        let snapshots = match step.occupant {
            Occupant::None => {
                Vec::from_iter(earlier.map(|(_, snapshot)| snapshot).chain([&step.point]).cloned())
            }
            Occupant::Point => Vec::new(),
            Occupant::Other => vec![step.point.clone()],
        };

        let mut warnings = Vec::new();
        for snapshot in &snapshots {
            let report = self.send(entry, snapshot, &step.name)?;
            warnings.extend(report.warnings);
            warnings
                .extend(report.kept_as.map(|name| format!("what it held before is in its snapshot {name}")));
        }
        if step.occupant == Occupant::Other {
            return Ok(warnings);
        }

        // An attempt that was cut off has made the image, and has not applied its settings.
        let image = self.destination.image(&step.name)?;
        warnings.extend(settings::apply(&mut self.destination, &image)?);

        // An image beside its original is for inspection. It neither joins the original's group, nor meets its clients.
        if step.name != entry.name() {
            let remove = vec![GROUP_LABEL.to_owned()];
            self.destination.edit::<IgnoredAny>(Edit::Label { image: image.id, set: Vec::new(), remove })?;
            if is_volume(&step.name) {
                warnings.push("it is stopped, because it has the exports and access keys of its original: check them, and start it".to_owned());
            }
            return Ok(warnings);
        }

        if self.request.name.is_none() && !self.present.contains(entry.identity()) {
            let reads = [key::image(image.id), replica_key(image.id)];
            let inherit =
                |keys: &_| roles::inherit_identity(keys, image.id, entry.identity(), entry.replica.term);
            self.destination.apply("the image", &reads, inherit)?;
        }
        if is_volume(&step.name) && !entry.replica.stopped {
            present_access::start(&mut self.destination, &image, step.access)?;
        }
        Ok(warnings)
    }

    fn send(&mut self, entry: &Entry, snapshot: &Snapshot, name: &str) -> Result<SendReport, Error> {
        let job = SendJob {
            name: Some(name.to_owned()),
            pool: self.request.pool.clone(),
            restore: true,
            // It then writes nothing here, and a standby allows no more.
            backup_job: Some(pull::snapshot_owner(&self.request.job)),
            ..SendJob::new(format!("{}@{}", entry.name(), snapshot.name), Route::Local(self.receiver.clone()))
        };

        let bar = self.context.bar("restoring", Some(0));
        let result = replicate(self.cluster, &job, TransferOptions::new(&bar, &self.context.stop()?));
        bar.report(ProgressEvent::End);
        result
    }
}
