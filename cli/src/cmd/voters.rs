//! `drystone meta voters`: the nodes that keep the metadata, and changing which they are.

use super::{Consent, Global, Table, yes_no};
use admin::Error;
use admin::cluster::Cluster;
use admin::operations::voters::{Cancel, Change, WAIT_SECS, list};
use clap::Subcommand;
use wire::NodeId;

/// What to do with the voters.
#[derive(Subcommand, Debug)]
pub enum VotersCommand {
    /// List the voters: who leads, where they are, and how far they are behind the leader
    Ls,
    /// Have another node vote in place of a voter, dead or alive
    #[command(after_help = "Example:
  drystone meta voters replace 3 4     node 3 is lost for good; node 4 votes from now on

The new node is filled first and votes when it has caught up. Until then nothing changes, and `cancel`
calls it off. Clients notice nothing. A removed voter that comes back is an ordinary node.")]
    Replace {
        /// The voter that is to go
        old: NodeId,
        /// The node that is to vote
        new: NodeId,
        /// How long to wait, and whether to ask
        #[command(flatten)]
        how: How,
    },
    /// Have more nodes vote: two at a time, so that 1 voter becomes 3, or 3 become 5
    #[command(after_help = "Example:
  drystone meta voters add 2 3         a cluster that began with one voter")]
    Add {
        /// The nodes
        #[arg(required = true)]
        nodes: Vec<NodeId>,
        /// How long to wait, and whether to ask
        #[command(flatten)]
        how: How,
    },
    /// Have fewer nodes vote: two at a time, so that 5 voters become 3, or 3 become 1
    Rm {
        /// The voters
        #[arg(required = true)]
        nodes: Vec<NodeId>,
        /// How long to wait, and whether to ask
        #[command(flatten)]
        how: How,
    },
    /// Give up a change whose new voters do not vote yet
    Cancel,
}

/// Flags of every change.
#[derive(clap::Args, Debug)]
pub struct How {
    /// Fail when it takes longer than this; the change itself continues
    #[arg(long, value_name = "SECONDS", default_value_t = WAIT_SECS)]
    wait: u64,
    #[command(flatten)]
    consent: Consent,
}

/// Runs the command.
pub fn run(global: &Global, command: VotersCommand) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    let (add, remove, How { wait: wait_s, consent }) = match command {
        VotersCommand::Ls => return ls(global, &mut cluster),
        VotersCommand::Cancel => return global.perform(&mut cluster, Cancel),
        VotersCommand::Replace { old, new, how } => (vec![new], vec![old], how),
        VotersCommand::Add { nodes, how } => (nodes, Vec::new(), how),
        VotersCommand::Rm { nodes, how } => (Vec::new(), nodes, how),
    };
    global.asking(consent).perform(&mut cluster, Change { add, remove, wait_s })
}

fn ls(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let shown = admin::listings::voters(cluster)?;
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
