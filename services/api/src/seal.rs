//! A plan and its change are two requests. A *seal* ties them together: it is a digest of what the request's names resolved to
//! when the plan was made, and of what that plan destroys or opens.

use crate::route::Completion;
use crate::service::Work;
use crate::sessions::Digest;
use crate::tasks::TaskContext;
use admin_cluster::Error;
use admin_cluster::cluster::ResolvedNames;
use admin_cluster::plan::Plan;

pub(crate) struct SealedPlan {
    pub plan: Plan,
    pub seal: String,
}

fn compute_seal(resolved: &ResolvedNames) -> String {
    Digest::of(&resolved.summary()).to_base64()
}

/// Wraps a dry run so that it also computes the seal. The result is `None` if the work makes no plan, which is a bug.
pub(crate) fn plan_and_seal(dry_run: Work<Completion>) -> Work<Option<SealedPlan>> {
    Box::new(|cluster, context| {
        let (outcome, resolved) =
            cluster.tracking_names(ResolvedNames::default(), |cluster| dry_run(cluster, context))?;
        let Completion::Planned(plan) = outcome else { return Ok(None) };

        Ok(Some(SealedPlan { plan: *plan, seal: compute_seal(&resolved) }))
    })
}

/// Wraps a change so that it is planned again first, and fails unless that gives the same seal.
pub(crate) fn verify_and_run(
    seal: String,
    dry_run: Work<Completion>,
    change: Work<Completion>,
) -> Work<Completion> {
    Box::new(move |cluster, context| {
        let dry_run_context = TaskContext::dry_run(Default::default())
            .with_master_key_file(context.master_key_file().map(Into::into));
        let (_, resolved) =
            cluster.tracking_names(ResolvedNames::default(), |cluster| dry_run(cluster, &dry_run_context))?;
        if compute_seal(&resolved) != seal {
            return Err(Error::Changed { what: "what the plan is about".into() });
        }

        // The names have to keep their meanings until the change is made.
        let (outcome, _) = cluster.tracking_names(resolved, |cluster| change(cluster, context))?;
        Ok(outcome)
    })
}
