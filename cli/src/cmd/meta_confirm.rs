//! `drystone meta confirm`: ends the caution after a restore.

use super::Global;
use crate::backup::awaited;
use crate::cluster::Cluster;
use crate::consent::{Consent, Plan};
use crate::error::CliError;
use crate::output;
use control::restored::LEFT_OUT;
use placement::restored::{HELD, RESTORED, Restored};
use wire::control::{Compare, MetaReply, Write};

/// What to confirm.
#[derive(clap::Args, Debug)]
pub struct ConfirmArgs {
    /// Go on without the disks that have not said what they hold: what only they have is lost
    #[arg(long)]
    pub without_missing: bool,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

/// Runs the command.
pub fn run(global: &Global, args: &ConfirmArgs) -> Result<(), CliError> {
    let mut cluster = Cluster::connect(global)?;
    let Some(now) = awaited(&mut cluster)? else {
        return output::done(
            global,
            "nothing to confirm: the metadata was not restored, or that was confirmed already",
        );
    };
    let Some((_, revision)) = cluster.get::<Restored>(RESTORED)? else { return Ok(()) };
    let unchanged = vec![Compare::ModRevision { key: RESTORED.into(), revision }];
    let refused = |why: String| CliError::Refused { what: "confirm the restored metadata".into(), why };
    let (writes, done) = if !now.slices.is_empty() {
        if !args.without_missing {
            return Err(refused(format!(
                "nodes {} have not said yet what their disks hold. Start them; if they are lost, --without-missing goes on \
                 without them, and what only they have is lost",
                now.nodes.join(", ")
            )));
        }
        let without = now.restored.without.union(&now.slices).copied().collect();
        let value = serde_json::to_string(&Restored { without, ..now.restored })
            .map_err(|error| CliError::Json(error.to_string()))?;
        let writes = vec![Write::Put { key: RESTORED.into(), value, lease: None }];
        (
            writes,
            "the placement groups begin without what is missing; when all images are right, confirm once more",
        )
    } else if now.restored.begin_above.is_none() || now.pgs > 0 {
        return Err(refused(
            "its placement groups are still being put together: repeat it in a moment".into(),
        ));
    } else {
        let [held, left_out] = [HELD, LEFT_OUT].map(|prefix| Write::DeletePrefix { prefix: prefix.into() });
        let writes = vec![Write::Delete { key: RESTORED.into() }, held, left_out];
        (writes, "confirmed: what no record claims may be erased from now on")
    };
    let effect = done.trim_start_matches("confirmed: ").to_owned();
    let mut plan = Plan::new("confirm the restored metadata".into(), effect);
    plan.effects.extend(now.left_out);
    if !args.consent.given(global, &plan)? {
        return Ok(());
    }
    match cluster.txn(unchanged, writes)? {
        MetaReply::Applied { .. } => output::done(global, done),
        _ => Err(CliError::Changed { what: "the restored metadata".into() }),
    }
}
