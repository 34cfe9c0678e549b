//! `drystone meta`: the metadata store, shown to a person.

pub(super) mod stopped;

use super::voters::{self, VotersCommand};
use super::{Global, output};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::access::redact_secrets;
use admin_cluster::cluster::Cluster;
use admin_operations::raw::{Delete, Put};
use admin_operations::repair::ConfirmRestore;
use clap::Subcommand;
use meta::date::date;
use node::metadata_backup::write_private;
use serde::Serialize;
use serde_json::Value;
use std::io::Write;
use std::path::{Path, PathBuf};
use stopped::{Here, RebuildArgs, RestoreArgs};
use wire::Revision;
use wire::control::{Change, KeyValue};

/// What to do with the metadata.
#[derive(Subcommand, Debug)]
pub enum MetaCommand {
    /// Print the keys that begin with a prefix, and their values
    #[command(after_help = "Examples:
  drystone meta get /              everything
  drystone meta get /pools/        all pools
  drystone meta get /cluster --exact --json")]
    Get {
        /// Where the keys begin
        prefix: String,
        /// Only the key of exactly this name
        #[arg(long)]
        exact: bool,
        /// Print keys only
        #[arg(long)]
        keys: bool,
    },
    /// Set a key to a JSON value
    ///
    /// The keys below /cluster, /pools, /images, /nodes and /pg belong to Drystone: a wrong value there
    /// can make data unreachable.
    #[command(after_help = "Examples:
  drystone meta put /notes/rack2 '\"power work on Friday\"'
  drystone meta put /notes/rack2 '{\"until\": 9}' --if-revision 42")]
    Put(WithConsent<Put>),
    /// Remove a key, or all keys with a prefix
    #[command(after_help = "Examples:
  drystone meta del /notes/rack2
  drystone meta del /notes/ --prefix")]
    Del(WithConsent<Delete>),
    /// Print current values and then every change, until interrupted
    #[command(after_help = "Examples:
  drystone meta watch /pg/
  drystone --json meta watch / | jq .")]
    Watch {
        /// Where the keys begin
        prefix: String,
        /// Stop after this many events (the current values are the first)
        #[arg(long, value_name = "N")]
        events: Option<u64>,
    },
    /// Found a cluster although some of its voters are missing; the node must be stopped
    ///
    /// Voters found a cluster by themselves when all of them are up for the first time. This command is for
    /// when one of them will not come.
    #[command(after_help = "Examples:
  drystone meta found --config /etc/drystone/node.toml          says what it would do
  drystone meta found --config /etc/drystone/node.toml --yes")]
    Found(Box<Here>),
    /// Write the metadata to a file, as a backup
    ///
    /// Nodes also keep copies by themselves: one a day in `backups` in their data_dir, and the newest on every disk.
    #[command(after_help = "Examples:
  drystone meta backup /srv/backup/drystone.json
  drystone meta backup - | gzip > drystone.json.gz")]
    Backup(BackupArgs),
    /// All voters have lost the metadata: start over from a backup. To be run on one host, its node stopped
    ///
    /// What the disks know of images, pools and sizes since then is added. docs/operate/restore-metadata.md has the whole way.
    #[command(after_help = "Examples:
  drystone meta restore drystone.json --config /etc/drystone/node.toml          says what it would do
  drystone meta restore drystone.json --config /etc/drystone/node.toml --yes")]
    Restore(Box<RestoreArgs>),
    /// All voters have lost the metadata: start over from what the disks say. To be run on one host, its node stopped
    ///
    /// docs/operate/restore-metadata.md has the whole way.
    #[command(after_help = "Examples:
  drystone meta rebuild --config /etc/drystone/node.toml          says what it would do
  drystone meta rebuild --config /etc/drystone/node.toml --yes")]
    Rebuild(Box<RebuildArgs>),
    /// Have a stopped node forget its metadata, so that it joins a group that was restored on another host
    #[command(after_help = "Example:
  drystone meta set-aside --config /etc/drystone/node.toml --yes")]
    SetAside(Box<Here>),
    /// After a restore or forgotten changes: all images are right, so what nobody claims may be erased again
    #[command(after_help = "Examples:
  drystone meta confirm
  drystone meta confirm --without-missing          a host is lost, too: continue with what the others have")]
    Confirm(WithConsent<ConfirmRestore>),
    /// List the nodes that keep the metadata, replace one that is lost, add and remove some
    #[command(subcommand)]
    Voters(VotersCommand),
}

#[derive(Serialize)]
struct Item<'a> {
    key: &'a str,
    value: Value,
    revision: Revision,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<u64>,
}

impl<'a> Item<'a> {
    fn of(item: &'a KeyValue) -> Self {
        Self { key: &item.key, value: value_of(&item.value), revision: item.mod_revision, lease: item.lease }
    }
}

/// JSON where it is JSON, else the text itself: this tool must also show what should not be there.
fn value_of(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_string()))
}

/// Runs the command.
pub fn run(global: &Global, command: MetaCommand) -> Result<(), node::Error> {
    let connect = || global.connect();
    match command {
        MetaCommand::Found(args) => stopped::found(global, &args)?,
        MetaCommand::Backup(args) => backup(global, &args)?,
        MetaCommand::Restore(args) => stopped::restore(global, Some(&args.file), &args.on)?,
        MetaCommand::Rebuild(on) => stopped::restore(global, None, &on)?,
        MetaCommand::SetAside(on) => stopped::set_aside(global, &on)?,
        MetaCommand::Confirm(change) => global.change(&mut connect()?, change)?,
        MetaCommand::Voters(command) => voters::run(global, command)?,
        MetaCommand::Get { prefix, exact, keys } => get(global, &mut connect()?, &prefix, exact, keys)?,
        MetaCommand::Put(change) => global.change(&mut connect()?, change)?,
        MetaCommand::Del(change) => global.change(&mut connect()?, change)?,
        MetaCommand::Watch { prefix, events } => watch(global, &mut connect()?, &prefix, events)?,
    }
    Ok(())
}

fn get(global: &Global, cluster: &mut Cluster, prefix: &str, exact: bool, keys: bool) -> Result<(), Error> {
    let mut items = Vec::from_iter(cluster.range(prefix)?.into_iter().map(redact_secrets));
    items.retain(|item| !exact || item.key == prefix);
    if exact && items.is_empty() {
        return Err(Error::not_found("key", prefix));
    }
    if global.json {
        return output::json(&items.iter().map(Item::of).collect::<Vec<_>>());
    }

    for item in &items {
        output::line(&if keys { item.key.clone() } else { format!("{} {}", item.key, item.value) })?;
    }
    Ok(())
}

fn watch(global: &Global, cluster: &mut Cluster, prefix: &str, events: Option<u64>) -> Result<(), Error> {
    let mut left = events.unwrap_or(u64::MAX);
    cluster.watch(prefix, |revision, changes| {
        let shown = changes.iter().cloned().map(|change| match change {
            Change::Put(item) => Change::Put(redact_secrets(item)),
            deletion => deletion,
        });

        print_event(global, revision, &Vec::from_iter(shown))?;
        left = left.saturating_sub(1);
        Ok(left > 0)
    })
}

/// One event: one line of JSON, or one line per changed key.
fn print_event(global: &Global, revision: Revision, changes: &[Change]) -> Result<(), Error> {
    if global.json {
        let changes: Vec<Value> = changes
            .iter()
            .map(|change| match change {
                Change::Put(item) => serde_json::json!({ "put": Item::of(item) }),
                Change::Delete { key } => serde_json::json!({ "delete": { "key": key } }),
            })
            .collect();
        return output::json_line(&serde_json::json!({ "revision": revision, "changes": changes }));
    }

    for change in changes {
        output::line(&match change {
            Change::Put(item) => format!("{revision} put {} {}", item.key, item.value),
            Change::Delete { key } => format!("{revision} del {key}"),
        })?;
    }
    Ok(())
}

/// Where a backup of the metadata goes.
#[derive(clap::Args, Debug)]
pub struct BackupArgs {
    /// The file, readable by its owner alone; `-` is standard output
    pub file: PathBuf,
}

fn backup(global: &Global, args: &BackupArgs) -> Result<(), node::Error> {
    let backup = node::metadata_backup::take(&mut global.connect()?, global)?;
    let text = backup.encode();
    if args.file == Path::new("-") {
        let mut out = std::io::stdout().lock();
        return out
            .write_all(text.as_bytes())
            .and_then(|()| out.flush())
            .map_err(|source| node::Error::io("print to standard output", source));
    }

    write_private(&args.file, &text)?;
    let keys = backup.keys.len();
    let revision = backup.revision;
    let made = date(backup.at_ms);
    Ok(global.done(&format!("{}: {keys} keys, revision {revision}, {made}", args.file.display()))?)
}
