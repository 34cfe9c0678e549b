//! `drystone meta confirm`: ends the caution after a restore.

use super::Global;
use crate::consent::Consent;
use admin::Error;
use admin::plan::Plan;
use admin::restored::awaited;
use control::admin::{disks, some_of};
use control::restored::{NotYet, confirm};
use wire::control::{MetaReply, MetaRequest};

/// What to confirm.
#[derive(clap::Args, Debug)]
pub struct ConfirmArgs {
    /// Go on without the disks that have not said what they hold, or came too late: what only they have is lost
    #[arg(long)]
    pub without_missing: bool,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

/// Runs the command.
pub fn run(global: &Global, args: &ConfirmArgs) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let Some(now) = awaited(&mut cluster)? else {
        return global
            .done("nothing to confirm: the metadata was not restored, or that was confirmed already");
    };
    let what = "confirm the restored metadata";
    let step =
        confirm(&now.view, args.without_missing).map_err(|why| Error::refused(what, why.to_string()))?;
    let Some(MetaRequest::Txn { compares, mut writes }) = step else { return Ok(()) };
    if args.without_missing {
        writes.push(disks::count_loss(&cluster.keys(&[disks::LOSSES.to_owned()])?)?);
    }
    let done = match now.obstacle {
        Some(NotYet::Unheard(_)) => {
            "the placement groups begin without what is missing; when all images are right, confirm once more"
        }
        _ => "confirmed: what no record claims may be erased from now on",
    };
    let mut plan = Plan::new(what.into(), done.trim_start_matches("confirmed: ").to_owned());
    plan.effects.push(format!("the metadata was restored from {}", now.from));
    plan.effects.extend(match &now.obstacle {
        Some(NotYet::Unheard(nodes)) => {
            Some(format!("if nodes {nodes} ran longer than all others, what was changed and written in that time is missing"))
        }
        Some(NotYet::NoPool(pools)) => Some(format!("WARNING: all images of pool(s) number {pools} are erased")),
        Some(NotYet::Late(nodes)) => Some(format!("WARNING: what only nodes {nodes} know or hold is destroyed")),
        _ => None,
    });
    plan.effects.extend(now.warnings);
    let damaged = now.view.image_records().values().filter(|image| image.damaged.is_some());
    let damaged: Vec<&str> = damaged.map(|image| image.name.as_str()).collect();
    if !damaged.is_empty() {
        plan.effects.push(format!("image(s) {} stay damaged until they are removed", some_of(&damaged)));
    }
    if !args.consent.given(global, &plan)? {
        return Ok(());
    }
    match cluster.txn(compares, writes)? {
        MetaReply::Applied { .. } => global.done(done),
        _ => Err(Error::Changed { what: "the restored metadata".into() }),
    }
}
