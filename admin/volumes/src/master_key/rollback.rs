//! A rollback also takes a store back to the master key of its snapshot.

use super::gateways::KeyCoverage;
use super::needs::KeyReader;
use crate::leader::CALL_LIMIT;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::{ApplyResult, Operation, PlanResult, Planned, RequiredRole};
use admin_cluster::plan::Plan;
use admin_operations::snapshot;
use clap::Args;
use placement::Image;
use placement::files::Kind;
use placement::layers::Snapshot;
use schemars::JsonSchema;
use serde::Deserialize;

/// Gives an image the contents and size of one of its snapshots.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(transparent)]
#[group(skip)]
pub struct RollBack {
    #[command(flatten)]
    pub request: snapshot::RollBack,
}

impl RollBack {
    /// Names the key that the snapshot needs, and refuses if that would leave no gateway for the encrypted objects.
    fn plan_master_key(
        &self,
        cluster: &mut Cluster,
        image: &Image,
        snapshot: &Snapshot,
        plan: &mut Plan,
    ) -> Result<(), Error> {
        let reader = KeyReader::start(cluster, image, CALL_LIMIT)?;
        let needed = match reader.of_snapshot(snapshot) {
            Ok(Some(newest)) => newest.master,
            Ok(None) => return Ok(()),
            // A rollback is also how a repair is undone, and that snapshot is damaged.
            Err(error) => {
                plan.warn(format!("it is unknown which master key the snapshot needs: {error}"));
                return Ok(());
            }
        };

        // The store may be rolled back because it cannot be read.
        let present = reader.of_store(cluster).ok().and_then(|mut keys| keys.pop()).map(|key| key.master);
        let coverage = KeyCoverage::read(cluster, image.id, present, needed)?;
        let would_lose_all =
            !coverage.losing.is_empty() && coverage.having.is_empty() && coverage.unknown.is_empty();
        if would_lose_all && !self.request.force {
            let why = format!(
                "its encrypted objects need master key {needed}, which no gateway has: put that at the top of their files, or give --force"
            );
            return Err(Error::refused(plan.what.clone(), why));
        }

        plan.extend([format!("its encrypted objects then need master key {needed}")]);
        coverage.warn(plan, needed);
        Ok(())
    }
}

impl Operation for RollBack {
    const ROLE: RequiredRole = snapshot::RollBack::ROLE;
    type Subject = <snapshot::RollBack as Operation>::Subject;
    type Reply = <snapshot::RollBack as Operation>::Reply;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        let mut planned = self.request.plan(cluster, context)?;
        if let Planned::Confirm((image, snapshot, _), plan) = &mut planned
            && Kind::of(&image.name) == Some(Kind::Store)
        {
            self.plan_master_key(cluster, image, snapshot, plan)?;
        }
        Ok(planned)
    }

    fn check(&self, cluster: &mut Cluster, subject: &Self::Subject) -> Result<(), Error> {
        self.request.check(cluster, subject)
    }

    fn apply(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        subject: Self::Subject,
    ) -> ApplyResult<Self> {
        self.request.apply(cluster, context, subject)
    }
}
