//! `drystone disk accept`: a person gives up what an older copy of a disk lacks.

use super::Global;
use super::disk_retire::{find, update};
use crate::cluster::Cluster;
use crate::consent::{Consent, Plan};
use crate::error::CliError;
use crate::output;
use crate::survey::Survey;
use clap::Args;
use control::claims;
use placement::{DiskRecord, key};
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
pub fn run(global: &Global, args: &AcceptArgs) -> Result<(), CliError> {
    let mut cluster = Cluster::connect(global)?;
    let found = find(&Survey::read(&mut cluster)?, &args.disk, args.node)?;
    if found.good {
        let why = "it serves: nothing has to be accepted".into();
        return Err(CliError::Refused { what: format!("accept {}", found.name()), why });
    }
    let effect =
        "if it is an older copy of itself, writes that it lacks and no other disk has are lost".into();
    if !args.consent.given(global, &Plan::new(format!("accept {}", found.name()), effect))? {
        return Ok(());
    }
    let disk = found.disk.uuid;
    update(&mut cluster, &key::disk(disk), |known: Option<DiskRecord>| {
        claims::put(disk, &DiskRecord { may_be_old: true, ..known? })
    })?;
    let done = format!(
        "{} may serve as it is. Restart node {}: then it does, and what it lacks is lost",
        found.name(),
        found.node
    );
    output::done(global, &done)
}
