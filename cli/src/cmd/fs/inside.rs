//! `drystone fs quota`, `locks` and `check`.

use super::{OrNone, limit};
use crate::cmd::{Consent, Global, Table, or_dash};
use admin::Error;
use admin::cluster::Cluster;
use admin::units::ByteSize;
use admin_volumes::locks;
use admin_volumes::quota::{self, Whose};
use clap::{ArgGroup, Args, Subcommand};
use std::path::PathBuf;

/// What to do with quotas.
#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Limit a user, a group, or what lies below a directory
    Set(SetArgs),
    /// List what users, groups and trees have, and may have
    #[command(visible_alias = "list")]
    Ls {
        /// The file system
        name: String,
    },
}

/// A change of one quota.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("whose").required(true), group = ArgGroup::new("limit").required(true).multiple(true))]
#[command(after_help = "Examples:
  drystone fs quota set home --user anna --bytes 50G
  drystone fs quota set home --tree /projects/a --bytes 1T --files 1000000

A limit that is not named stays as it is. Names of users and groups are looked up on this host.")]
pub struct SetArgs {
    /// The file system
    name: String,
    /// A user's name or number
    #[arg(long, group = "whose")]
    user: Option<String>,
    /// A group's name or number
    #[arg(long, group = "whose")]
    group: Option<String>,
    /// A directory, from the root of the file system
    #[arg(long, value_name = "PATH", group = "whose")]
    tree: Option<PathBuf>,
    /// The most that its files may take
    #[arg(long, value_name = "SIZE|none", group = "limit")]
    bytes: Option<OrNone<ByteSize>>,
    /// The most files and directories
    #[arg(long, value_name = "N|none", group = "limit")]
    files: Option<OrNone<u64>>,
}

pub(super) fn quota(global: &Global, cluster: &mut Cluster, command: QuotaCommand) -> Result<(), Error> {
    match command {
        QuotaCommand::Set(SetArgs { name, user, group, tree, bytes, files }) => {
            let whose = user.map(Whose::User).or(group.map(Whose::Group));
            let whose = whose.unwrap_or(Whose::Tree(tree.unwrap_or_default()));
            let (bytes, files) = (limit(bytes, |size| size.0)?, limit(files, |most| most)?);
            global.perform(cluster, quota::Set { name, whose, bytes, files })
        }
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

/// Which locks.
#[derive(Args, Debug)]
#[command(after_help = "The locks of a client that has died end by themselves after 90 s.")]
pub struct LocksArgs {
    /// The file system
    name: String,
    /// End all locks of this client now, as the list names it
    #[arg(long = "break", value_name = "CLIENT")]
    client: Option<String>,
    #[command(flatten)]
    consent: Consent,
}

pub(super) fn locks(global: &Global, cluster: &mut Cluster, args: &LocksArgs) -> Result<(), Error> {
    if let Some(client) = &args.client {
        let broken = locks::expel(cluster, &args.name, client, &global.asking(args.consent))?;
        return broken
            .map_or(Ok(()), |count| global.done(&format!("{count} lock(s) of client {client} broken")));
    }
    let all = locks::list(cluster, &args.name)?;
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

/// What to check.
#[derive(Args, Debug)]
#[command(
    after_help = "It reads a snapshot, so the file system may be in use. The exit code is 1 if something is wrong."
)]
pub struct CheckArgs {
    /// The file system, or one of its snapshots
    #[arg(value_name = "NAME[@SNAPSHOT]")]
    pub(super) name: String,
    /// Also free the space that no file has, as crashes can leave it
    #[arg(long)]
    pub(super) free: bool,
    #[command(flatten)]
    pub(super) consent: Consent,
}
