//! Sending points back to their source, or to a cluster that takes its place.
//!
//! `steps` decides what becomes of each image at the destination, and `restorer` carries that out.

mod restorer;
mod steps;

use super::{Recovered, RecoveredImage, contact_of, key_of, require_no_failures, time_of};
use crate::backup::accounts::{self, Activations};
use crate::backup::points::Choice;
use crate::backup::promotion::adopt_s3_endpoint;
use crate::backup::request::CopyRequest;
use crate::backup::site::{Entry, Site};
use crate::backup::source::OtherSite;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Context;
use admin_cluster::operation::fields::SecretText;
use admin_cluster::operation::{ApplyResult, Operation, PlanResult, Planned, RequiredRole, require};
use admin_cluster::plan::Plan;
use admin_cluster::{Error, Failure as _, Kind, users};
use admin_reports::audit::Since;
use clap::Args;
use meta::backup::txn::accounts::{self as rules, AccountState, Activation, DormantAccount};
use meta::backup::txn::{Batch, jobs};
use meta::txn::{counted, some_of};
use placement::files;
use restorer::Restorer;
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use steps::{Occupant, Planner, Step};

/// Sends the points of a job's images to another cluster, also those of removed images. The backups stay as they are.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreImages {
    /// The job's name.
    pub job: String,
    /// The images, or patterns as in a key [default: all that existed at that time].
    #[arg(value_name = "IMAGE")]
    #[serde(default)]
    pub images: Vec<String>,
    /// Restore the images whose label backup.group has this value, such as a machine's disks; once for each.
    #[arg(long = "group", value_name = "NAME")]
    #[serde(default)]
    pub groups: Vec<String>,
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
    /// The pool of the new images [default: the one that each has come from, or else the only one].
    #[arg(short, long)]
    pub pool: Option<String>,
    /// Overwrite the images that exist there, after keeping their contents in a snapshot. Otherwise they are left out.
    #[arg(long)]
    #[serde(default)]
    pub overwrite: bool,
}

pub struct PlannedRestore {
    site: Site,
    destination: Contact,
    steps: Vec<Step>,
    /// The accounts that the destination gets.
    accounts: BTreeMap<String, AccountState>,
    /// The job pulls from the destination.
    is_source: bool,
    /// The plan's warnings.
    warnings: Vec<String>,
}

/// Gives the destination these accounts. One whose name another key has there stays as it is.
fn activate(
    destination: &mut Cluster,
    accounts: &BTreeMap<String, AccountState>,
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

    /// Whether the destination takes the place of the job's source. A source that lives knows its own keys and endpoint best.
    fn is_for_successor(&self, is_source: bool) -> bool {
        !is_source && self.name.is_none()
    }

    /// Those of the dormant accounts that go with these images.
    fn accounts_for(
        &self,
        dormant: &BTreeMap<String, DormantAccount>,
        site: &Site,
        choice: &Choice<'_>,
    ) -> BTreeMap<String, AccountState> {
        let is_for_all = self.images.is_empty() && self.groups.is_empty();
        let entries = choice.all().map(|chosen| chosen.entry);
        let images = Vec::from_iter(entries.map(|entry| (site.source_pool_of(entry), entry)));

        let states = dormant.iter().map(|(name, account)| (name.clone(), account.state.clone()));
        states.filter(|(name, state)| is_for_all || accounts::concerns(name, [state; 2], &images)).collect()
    }
}

impl Operation for RestoreImages {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedRestore;
    type Reply = Recovered;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let job = jobs::find(&cluster.keys(&jobs::reads(&self.job))?, &self.job)?;
        let at_ms = time_of(cluster, self.at)?;
        let site = Site::read(cluster)?;

        let contact = contact_of(&self.to, key_of(self.to_key_file.as_deref(), self.to_key.as_ref())?)?;
        let mut destination = contact.connect()?;
        let destination_id = destination.id().map_err(|error| OtherSite::Destination.explain(error))?;
        RequiredRole::Administrator.check(&mut destination)?;
        require(
            destination_id != site.cluster,
            "restore into this very cluster",
            "clone a point, or see `drystone backup drill --help`",
        )?;
        let remote = Site::read(&mut destination)?;
        remote.require_confirmed()?;

        let request = CopyRequest {
            job: &self.job,
            images: &self.images,
            groups: &self.groups,
            at_ms,
            destination: Some(&remote),
            verb: "restore",
        };
        let found = request.find(cluster, &site)?;
        let count = found.choice.all().count();
        require(self.name.is_none() || count == 1, "give several images one name", "name one image")?;
        found.choice.all().try_for_each(|chosen| self.check_name(chosen.entry))?;

        let dormant = accounts::dormant(&cluster.keys(&rules::reads(&self.job))?, &self.job);
        let planner = Planner::new(self, cluster, &site, &mut destination, &remote);
        let (steps, mut warnings) = planner.plan(&found, &dormant)?;
        warnings.extend(found.warnings.iter().cloned());

        let is_source = destination_id == job.source;
        let mut accounts = BTreeMap::new();
        if self.is_for_successor(is_source) {
            accounts = self.accounts_for(&dormant, &site, &found.choice);
        }

        let what = format!("restore {}", found.choice.describe(cluster.clock()?.date_ms));
        let arrivals = Vec::from_iter(steps.iter().map(Step::describe));
        let mut plan = Plan::new(what, format!("{} gets {}", self.to, some_of(&arrivals)));
        if !accounts.is_empty() {
            let names = some_of(&Vec::from_iter(accounts.keys()));
            plan.extend([format!("it gets these keys with their quotas: {names}")]);
        }
        for warning in &warnings {
            plan.warn(warning);
        }

        // A name may pass to another copy, and a run may add a point, while the person reads the plan.
        for step in &steps {
            plan.stake((step.image, step.point.lineage.layer, &step.name));
        }
        let planned = PlannedRestore { site, destination: contact, steps, accounts, is_source, warnings };
        Ok(Planned::Confirm(planned, plan))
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
        let has_store =
            planned.steps.iter().any(|step| files::Kind::of(&step.name) == Some(files::Kind::Store));
        if has_store && self.is_for_successor(planned.is_source) {
            let wanted = jobs::status_of(&cluster.keys(&jobs::reads(&self.job))?, &self.job).s3_endpoint;
            warnings.extend(adopt_s3_endpoint(&mut destination, &wanted)?);
        }

        let mut restorer = Restorer::new(&self.job, &planned, cluster, context, &mut destination)?;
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
        warnings.extend(activate(&mut destination, &planned.accounts)?.warnings());
        require_no_failures("restore", &failures)?;

        let describe = |step: &Step| RecoveredImage {
            snapshots: step.user_snapshots().map(|(_, record)| record.name.clone()).collect(),
            ..RecoveredImage::new(&step.name, &step.pool, &step.point)
        };
        let done = format!("restored {} to {}", counted(planned.steps.len(), "image", "images"), self.to);
        let mut outcome = Recovered::outcome(done, planned.steps.iter().map(describe).collect(), warnings);

        // A person has read these in the plan, but a program gets no plan.
        outcome.reply.warnings.extend(planned.warnings);
        Ok(outcome)
    }
}
