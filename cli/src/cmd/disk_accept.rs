//! `drystone disk accept`: a person gives up what neither an older copy of a disk nor any other copy has.

use super::Global;
use super::disk_retire::find;
use crate::consent::Consent;
use admin::plan::Plan;
use admin::survey::Survey;
use admin::{Error, salvage};
use clap::Args;
use control::admin::disks::{accept_disk, slices_of};
use control::admin::{reads_map, some_of};
use wire::NodeId;

/// Which disk.
#[derive(Args, Debug)]
pub struct AcceptArgs {
    /// The disk: its identity, or its path on its node, as `disk ls` shows them
    pub disk: String,
    /// The disk's node, when a path alone says too little
    #[arg(long, value_name = "ID")]
    pub node: Option<NodeId>,
    /// Whether to ask
    #[command(flatten)]
    pub consent: Consent,
}

/// Runs the command.
pub fn run(global: &Global, args: &AcceptArgs) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let survey = Survey::read(&mut cluster)?;
    let found = find(&survey, &args.disk, args.node)?;
    let (disk, what) = (found.disk.uuid, format!("accept {}", found.name()));
    if found.good {
        return Err(Error::refused(what, "it serves: nothing has to be accepted"));
    }
    let (alone, _) = accept_disk(&survey.keys, disk)?;
    let mut effects = vec![match alone.is_empty() {
        true => {
            "every PG has a complete copy on another disk, and this one is recovered from those".to_owned()
        }
        false => format!(
            "no other disk has a complete copy of PG(s) {}. Images with parts there: {}. LOST: writes that only this disk \
             had, and that the older copy lacks. If the disk as it was still exists, start the node with that instead",
            some_of(&alone),
            some_of(&survey.keys.images_in(&survey.view, &alone)?)
        ),
    }];
    effects.extend(salvage::plan(&survey, &alone, &slices_of(&survey.view, disk).collect()));
    if !args.consent.given(global, &Plan { what, effects, forecast: None })? {
        return Ok(());
    }
    cluster.change("the disk", &reads_map(), |keys| accept_disk(keys, disk))?;
    let done = format!(
        "{} is accepted. Restart node {}: then it is merged with the other copies",
        found.name(),
        found.node
    );
    global.done(&done)
}
