//! `drystone fs quota` and `locks`.

use crate::cmd::{Global, Table, or_dash};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::units::ByteSize;
use admin_volumes::{locks, quota};
use clap::Subcommand;
use meta::date::date;

/// What to do with quotas.
#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Limit a user, a group, or what lies below a directory
    #[command(after_help = "Examples:
  drystone fs quota set home --user anna --quota 50G
  drystone fs quota set home --directory /projects/a --quota 1T --max-files 1000000

A limit that is not named stays as it is. Names of users and groups are looked up on this host.")]
    Set(WithConsent<quota::Set>),
    /// List what users, groups and trees have, and may have
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone fs quota ls home")]
    Ls {
        /// The file system
        name: String,
    },
}

pub(super) fn quota(global: &Global, cluster: &mut Cluster, command: QuotaCommand) -> Result<(), Error> {
    match command {
        QuotaCommand::Set(change) => global.change(cluster, change),
        QuotaCommand::Ls { name } => {
            let all = quota::list(cluster, &name)?;

            let table = Table::of(&all)
                .with("KIND", |line| line.kind)
                .with("WHOSE", |line| line.name())
                .with(">USED", |line| ByteSize(line.used_bytes))
                .with(">QUOTA", |line| or_dash(line.quota_bytes.map(ByteSize)))
                .with(">FILES", |line| line.files)
                .with(">MAX FILES", |line| or_dash(line.quota_files));
            global.either(&all, &table.text())
        }
    }
}

pub(super) fn list_locks(global: &Global, cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let all = locks::list(cluster, name)?;
    let table = Table::of(&all)
        .with("FILE", |line| {
            if line.path.is_empty() { format!("(number {})", line.inode) } else { line.path.clone() }
        })
        .with("LOCK", |line| if line.write { "write" } else { "read" })
        .with("BYTES", |line| {
            format!("{}-{}", line.first, line.last.map_or("end".into(), |last| last.to_string()))
        })
        .with("CLIENT", |line| &line.client)
        .with(">PROCESS", |line| or_dash(line.pid))
        .with("WHO", |line| &line.label);
    global.either(&all, &table.text())
}

pub(super) fn list_evictions(global: &Global, cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let all = locks::list_evictions(cluster, name)?;
    let table = Table::of(&all)
        .with("TIME", |line| date(line.at_ms))
        .with("CLIENT", |line| &line.client)
        .with("WHO", |line| &line.label)
        .with(">LOST LOCKS", |line| line.lost_locks)
        .with("CAUSE", |line| &line.message);
    global.either(&all, &table.text())
}
