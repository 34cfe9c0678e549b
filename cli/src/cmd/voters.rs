//! `drystone meta voters`: the nodes that keep the metadata, and changing which they are.

use super::{Global, Table, yes_no};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_operations::voters::{Add, Cancel, Remove, Replace, list};
use clap::Subcommand;

/// What to do with the voters.
#[derive(Subcommand, Debug)]
pub enum VotersCommand {
    /// List the voters: who leads, where they are, and how far they are behind the leader
    #[command(after_help = "Example:
  drystone meta voters ls")]
    Ls,
    /// Have another node vote in place of a voter, dead or alive
    #[command(after_help = "Example:
  drystone meta voters replace 3 4     node 3 is lost for good; node 4 votes from now on

The new node is filled first and votes when it has caught up. Until then nothing changes, and `cancel`
calls it off. Clients notice nothing. A removed voter that comes back is an ordinary node.")]
    Replace(WithConsent<Replace>),
    /// Have more nodes vote: two at a time, so that 1 voter becomes 3, or 3 become 5
    #[command(after_help = "Example:
  drystone meta voters add 2 3         a cluster that began with one voter")]
    Add(WithConsent<Add>),
    /// Have fewer nodes vote: two at a time, so that 5 voters become 3, or 3 become 1
    #[command(after_help = "Example:
  drystone meta voters rm 4 5")]
    Rm(WithConsent<Remove>),
    /// Give up a change whose new voters do not vote yet
    #[command(after_help = "Example:
  drystone meta voters cancel")]
    Cancel(WithConsent<Cancel>),
}

/// Runs the command.
pub fn run(global: &Global, command: VotersCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        VotersCommand::Ls => ls(global, cluster),
        VotersCommand::Replace(change) => global.change(cluster, change),
        VotersCommand::Add(change) => global.change(cluster, change),
        VotersCommand::Rm(change) => global.change(cluster, change),
        VotersCommand::Cancel(change) => global.change(cluster, change),
    }
}

fn ls(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let shown = admin_reports::listings::voters(cluster)?;
    let table = Table::of(&shown.members)
        .with("NODE", |line| line.node)
        .with("ROLE", |line| line.role)
        .with("ADDRESS", |line| line.address.as_deref().unwrap_or("?"))
        .with("BEHIND", |line| line.behind)
        .with("HEARD", |line| yes_no(line.heard));
    let change = shown.changing_to.as_ref();

    let note = change.map(|target| format!("\na change is in progress: nodes {} are to vote", list(target)));
    global.either(&shown, &(table.text() + &note.unwrap_or_default()))
}
