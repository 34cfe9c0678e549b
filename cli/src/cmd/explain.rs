//! `drystone explain`: the state of the cluster in plain words, and what to do.

use super::Global;
use admin_cluster::Error;
use admin_reports::explain;
use clap::Subcommand;

/// What to explain.
#[derive(Subcommand, Debug)]
pub enum Subject {
    /// Why placement groups are not clean; or where one of them has its copies
    #[command(after_help = "Examples:
  drystone explain pg
  drystone explain pg 1.7")]
    Pg {
        /// As POOL.INDEX, like 1.7
        #[arg(value_parser = admin_cluster::operation::fields::parse_pg)]
        pg: Option<wire::PgId>,
    },
    /// Where an image lives, whether all of it serves, and what is wrong with it
    #[command(after_help = "Examples:
  drystone explain image vm1
  drystone explain image fs/home")]
    Image {
        /// Its name, or fs/NAME for a file system
        name: String,
    },
    /// What a node holds, whether it can be stopped, or what happens while it is down
    #[command(after_help = "Example:
  drystone explain node 3")]
    Node {
        /// Its number, or its host's name
        node: String,
    },
    /// How many disks, hosts and racks each pool survives
    #[command(after_help = "Example:
  drystone explain pool ssd")]
    Pool {
        /// Only this one
        name: Option<String>,
    },
    /// What may keep clients waiting: disks, connections, recovery, limits
    #[command(after_help = "Example:
  drystone explain slow")]
    Slow,
    /// Which slices are fullest, and what takes the space
    #[command(after_help = "Example:
  drystone explain full")]
    Full,
}

/// Runs the command.
pub fn run(global: &Global, subject: Subject) -> Result<(), Error> {
    let subject = match subject {
        Subject::Pg { pg } => explain::Subject::Pg(pg),
        Subject::Image { name } => explain::Subject::Image(name),
        Subject::Node { node } => explain::Subject::Node(node),
        Subject::Pool { name } => explain::Subject::Pool(name),
        Subject::Slow => explain::Subject::Slow,
        Subject::Full => explain::Subject::Full,
    };

    let said = explain::explain(&mut global.connect()?, &subject)?;
    let advice: String = said.advice.iter().map(|step| format!("\n  - {step}")).collect();
    let advice =
        if advice.is_empty() { "Nothing has to be done.".to_owned() } else { format!("What to do:{advice}") };
    global.either(&said, &format!("{}\n\n{advice}", said.findings.join("\n")))
}
