//! An image's copy on another cluster is brought up to date.

use super::{Applied, Next, Operation, Outcome, Planned, done};
use crate::cluster::Cluster;
use crate::context::{Context, Step};
use crate::data::stream::replicate::{Report, Transfer, replicate};
use crate::data::transfer::Pace;
use crate::plan::Plan;
use crate::units::ByteSize;
use meta::txn::edit::Edit;
use meta::txn::some_of;
use schemars::JsonSchema;
use serde::Deserialize;
use wire::ImageId;

pub use crate::data::stream::replicate::Job as SendImage;

impl Operation for SendImage {
    type Subject = Self;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let mut job = self.clone();
        if let Some(name) = &self.name {
            let source = cluster.resolve(&self.spec)?.0;
            let (pool, name) = cluster.new_image_like(&source, name, self.pool.as_deref())?;
            (job.pool, job.name) = (pool.map(str::to_owned), Some(name.to_owned()));
        }
        Ok(Next::Apply(job))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, job: Self) -> Applied<Self> {
        let (stop, bar) = (context.stop()?, context.bar("sending", Some(0)));
        let report = replicate(cluster, &job, Pace { depth: job.depth.into(), ..Pace::new(&bar, &stop) });
        bar.tell(Step::End);
        let report = report?;
        report.warnings.iter().for_each(|warning| context.note(&format!("warning: {warning}")));
        let text = in_words(&report);
        Ok(Outcome::new(report, text))
    }
}

/// Forgets the failed runs of `image send`, so that `status` stops warning of a target that is no longer used.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ForgetSends {
    /// The image.
    pub image: String,
}

impl Operation for ForgetSends {
    type Subject = ImageId;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let image = cluster.image_to_change(&self.image)?;
        let what = format!("forget the failed backups of image {}", self.image);
        Ok(Next::Ask(image.id, Plan::with(what, ["no snapshot and no backup is removed"])))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, image: ImageId) -> Applied<Self> {
        cluster.edit::<()>(Edit::ForgetSends { image })?;
        done(format!("the failed backups of image {} are forgotten", self.image))
    }
}

fn in_words(report: &Report) -> String {
    let (send, at_most, remove) =
        if report.dry_run { ("would send", "at most ", "would remove") } else { ("sent", "", "removed") };
    let mut lines = Vec::new();
    for Transfer { snapshot, base, resumed_bytes, data_bytes } in &report.transfers {
        let rest = if *resumed_bytes > 0 { "the rest of " } else { "" };
        let since = base.as_ref().map_or("in full".to_owned(), |base| format!("since {base}"));
        lines.push(format!(
            "{send} {rest}{}@{snapshot} {since}: {at_most}{}",
            report.image,
            ByteSize(*data_bytes)
        ));
    }
    if lines.is_empty() {
        lines.push("the target has that snapshot already".to_owned());
    }
    for (side, names) in [("source", &report.pruned_source), ("target", &report.pruned_target)] {
        lines.extend((!names.is_empty()).then(|| format!("{remove} from the {side}: {}", some_of(names))));
    }
    lines.extend(report.dry_run.then(|| "dry run: nothing was changed".to_owned()));
    lines.join("\n")
}
