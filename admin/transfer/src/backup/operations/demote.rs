//! Making images standbys, so that another site can take over from them or send them back.

use super::{matching, require_no_failures, require_whole_groups};
use crate::backup::commit::{commit_each, settle_images};
use crate::backup::site::{Entry, Site, grouped};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{ApplyResult, Done, Operation, PlanResult, Planned, RequiredRole, done};
use admin_cluster::plan::Plan;
use admin_cluster::users::check_users;
use admin_cluster::words::dated_name;
use clap::Args;
use meta::backup::txn::roles::{self, Demotion};
use meta::backup::txn::{Batch, standby};
use meta::txn::{AdminError, Keys, counted, some_of};
use placement::files::is_volume;
use placement::{Access, ImageState};
use schemars::JsonSchema;
use serde::Deserialize;
use wire::ImageId;

/// Makes images standbys. Each gets a last snapshot, and takes no more writes.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Demote {
    /// Demote only the images that fit this pattern, as in a key; once for each [default: all].
    #[arg(long = "image", value_name = "PATTERN")]
    #[serde(default)]
    pub images: Vec<String>,
    /// Demote disks that clients have open, too. Their further requests fail.
    #[arg(long)]
    #[serde(default)]
    pub force: bool,
}

/// The images to demote, and their site.
pub struct PlannedDemotion {
    site: Site,
    images: Vec<ImageId>,
}

impl PlannedDemotion {
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.images.iter().filter_map(|image| self.site.images.get(image))
    }
}

impl Operation for Demote {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = PlannedDemotion;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let site = Site::read(cluster)?;
        site.require_confirmed()?;

        let all = Vec::from_iter(site.live().filter(|entry| !entry.is_drill()));
        let mut chosen = matching(&all, &self.images, "demote")?;
        let writable = Vec::from_iter(all.iter().copied().filter(|entry| !entry.image.standby));
        require_whole_groups(&writable, &self.images, "demote", |entry| site.group_of(entry))?;
        chosen.retain(|entry| !entry.image.standby);

        let names = Vec::from_iter(chosen.iter().map(|entry| entry.name()));
        let mut plan = Plan::with(
            format!("demote {}", counted(names.len(), "image", "images")),
            [
                format!("these take no more writes, and are no longer served: {}", some_of(&names)),
                "each keeps what it holds in a protected snapshot, until the other site has that".to_owned(),
            ],
        );
        let (ready, others): (Vec<&Entry>, Vec<&Entry>) =
            chosen.iter().partition(|entry| entry.image.state() == ImageState::Ready);
        if !others.is_empty() {
            let names = Vec::from_iter(others.iter().map(|entry| entry.name()));
            plan.warn(format_args!(
                "these are being imported or are damaged, and are left out: {}",
                some_of(&names)
            ));
        }

        let images = Vec::from_iter(ready.iter().map(|entry| entry.id()));
        if images.is_empty() {
            // An earlier command may have died before it has told the jobs.
            return Ok(Planned::Proceed(
                PlannedDemotion { site, images },
                Plan::with(plan.what, ["no image is writable"]),
            ));
        }
        Ok(Planned::Confirm(PlannedDemotion { site, images }, plan))
    }

    fn check(&self, cluster: &mut Cluster, planned: &PlannedDemotion) -> Result<(), Error> {
        // The user of a volume is its leader, which the demotion stops.
        for entry in planned.entries().filter(|entry| !self.force && !is_volume(entry.name())) {
            let action = format!("demote image {}", entry.name());
            check_users(cluster, &entry.image, &action, |user| user.access != Some(Access::Snapshots))?;
        }
        Ok(())
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, planned: PlannedDemotion) -> ApplyResult<Self> {
        let site = &planned.site;
        cluster.flush_or_warn(planned.entries().filter(|entry| is_volume(entry.name())).map(Entry::id))?;

        let now_ms = cluster.clock()?.date_ms;
        let groups = grouped(planned.entries(), |entry| site.group_of(entry));
        let reads = |groups: &[Vec<&Entry>]| {
            standby::reads(&Vec::from_iter(groups.iter().flatten().map(|entry| entry.id())))
        };
        let results =
            commit_each(cluster, &groups, reads, |keys, group| demote_group(keys, site, group, now_ms))?;

        settle_images(cluster, &planned.images)?;
        cluster.apply("the roles", &roles::reads(), roles::count_role_change)?;

        let mut failures = Vec::new();
        for (group, error) in
            groups.iter().zip(results).filter_map(|(group, result)| Some((group, result.err()?)))
        {
            failures.extend(group.iter().map(|entry| format!("{}: {error}", entry.name())));
        }
        require_no_failures("demote", &failures)?;
        done(format!("demoted {}", counted(planned.images.len(), "image", "images")))
    }
}

/// One transaction demotes all members, so that their last snapshots are of one instant.
fn demote_group(
    keys: &Keys,
    site: &Site,
    group: &[&Entry],
    now_ms: u64,
) -> Result<((), wire::control::MetaRequest), AdminError> {
    let mut batch = Batch::default();
    for entry in group {
        let taken = standby::snapshots_of(keys, entry.id())?;
        let snapshot = dated_name("demoted", now_ms, taken.iter().map(|snapshot| &snapshot.name));
        let group = site.group_of(entry);
        let demotion =
            Demotion { identity: entry.identity(), group: group.as_deref(), snapshot: &snapshot, now_ms };
        batch.add(roles::demote(keys, entry.id(), &demotion)?);
    }
    Ok(((), batch.finish()))
}
