//! `drystone key`: the keys of clients.

use super::{Global, Table, or_dash};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::quotas::describe_limits;
use admin_operations::key::{self, Change, Create, Edit, ListedKey, Set};
use admin_volumes::key_removal::Remove;
use admin_volumes::key_rotation::Finish;
use clap::Subcommand;
use meta::date::date;
use meta::txn::access::CLIENT_KEY;
use meta::txn::first_of;
use meta::usage::{Resource, amount};
use placement::access::Connected;

/// Clients that a line of the table names.
const CONNECTED_MAX: usize = 3;

/// What to do with keys.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Make a key and print it. It is not shown again
    #[command(after_help = "Examples:
  drystone key create host7 --pool ssd --output host7.key
  drystone key create acme --tenant --quota 500GiB --output acme.key     owns acme.*, fs/acme.* and s3/acme.*
  drystone key create backup --pool ssd --image 'vm*' --read-only
  drystone key create anna --role admin

Clients find their key in /etc/drystone/client.key, or in the file that DRYSTONE_KEY_FILE names.")]
    Create(WithConsent<Create>),
    /// List keys, with their last use and who is connected
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone key ls")]
    Ls {
        /// List only the removed tenants that still have data. The table has them anyway, but --json does not
        #[arg(long)]
        removed: bool,
    },
    /// Show a key's rights, quotas, limits and secrets' dates, and who is connected with it
    #[command(after_help = "Example:
  drystone key info acme")]
    Info {
        /// Its name
        name: String,
    },
    /// Give a key a new secret beside the old ones; with --finish, drop the old ones
    #[command(after_help = "Examples:
  drystone key rotate host7 --output /etc/drystone/client.key     running clients take it by themselves
  drystone key rotate host7 --finish
  drystone key rotate acme --finish --force --revoke-access       if the old secret was stolen")]
    Rotate {
        #[command(flatten)]
        change: WithConsent<Change>,
        /// Drop all secrets but the newest
        #[arg(long)]
        finish: bool,
        /// Also while clients use an older one: they are cut off
        #[arg(long, requires = "finish")]
        force: bool,
        /// Also remove all exports and access keys of its file systems and stores, or fail. No data is removed
        #[arg(long, requires = "finish")]
        revoke_access: bool,
        /// With --force, succeed although those exports and access keys stay valid
        #[arg(long, requires = "force", conflicts_with = "revoke_access")]
        keep_access: bool,
    },
    /// Change a key's rights, quotas or limits, or suspend it. What is not named stays as it is
    #[command(after_help = "Examples:
  drystone key edit anna --read-only
  drystone key edit anna --pool hdd --also-read ssd/debian     adds to what it has
  drystone key edit anna --iops 2000 --bandwidth 200MiB
  drystone key edit anna --suspend")]
    Edit(WithConsent<Edit>),
    /// Replace all rights of a key. Its secrets stay, a tenant's patterns, and its role unless --role is given
    #[command(after_help = "Example:
  drystone key replace-rights backup --pool ssd --pool hdd --read-only")]
    ReplaceRights(WithConsent<Set>),
    /// Remove a key. Whoever is connected with it is cut off within a second
    #[command(alias = "remove", alias = "del")]
    #[command(after_help = "Examples:
  drystone key rm host7
  drystone key rm acme --revoke-access --dry-run")]
    Rm(WithConsent<Remove>),
}

/// Runs the command.
pub fn run(global: &Global, command: KeyCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    match command {
        KeyCommand::Ls { removed } => {
            let keys = if removed { Vec::new() } else { key::list(cluster, global)? };
            let tenants = key::list_removed_tenants(cluster)?;

            // Programs take an entry of the plain list for a key that exists.
            let text = table(&Vec::from_iter(keys.iter().chain(&tenants)));
            global.either(if removed { &tenants } else { &keys }, &text)
        }
        KeyCommand::Info { name } => {
            let found = key::list(cluster, global)?.into_iter().find(|key| key.name == name);
            let key = found.ok_or_else(|| Error::not_found(CLIENT_KEY, name))?;
            global.either(&key, &info(&key))
        }
        KeyCommand::Rotate { change, finish: true, force, revoke_access, keep_access } => {
            let finish = Finish { name: change.request.name, force, revoke_access, keep_access };
            global.asking(change.consent).perform(cluster, finish)
        }
        KeyCommand::Rotate { change, .. } => global.change(cluster, change),
        KeyCommand::Create(change) => global.change(cluster, change),
        KeyCommand::Edit(change) => global.change(cluster, change),
        KeyCommand::ReplaceRights(change) => global.change(cluster, change),
        KeyCommand::Rm(change) => global.change(cluster, change),
    }
}

fn role(key: &ListedKey) -> String {
    if key.removed {
        return "removed tenant".to_owned();
    }

    let role = format!("{:?}", key.rights.role).to_lowercase();
    if key.tenant { role + " (tenant)" } else { role }
}

fn last_use(key: &ListedKey) -> String {
    or_dash(key.last_use.as_ref().map(|used| format!("{} from {}", date(used.at_ms), used.from.ip())))
}

fn clients(key: &ListedKey) -> Vec<String> {
    let in_short = |one: &Connected| {
        let who =
            one.program.as_ref().map_or(one.address.to_string(), |own| format!("{}:{}", own.host, own.pid));
        let is_newest = one.secret == key.secrets.last().map(|secret| secret.id);
        if is_newest { who } else { who + " (older secret)" }
    };
    key.connected.iter().map(in_short).collect()
}

fn info(key: &ListedKey) -> String {
    let mut lines = vec![
        format!("name       {}", key.name),
        format!("role       {}", role(key)),
        format!("rights     {}", key.rights),
    ];

    for resource in Resource::ALL {
        if let Some(limit) = resource.limit(&key.quota) {
            lines.push(format!("quota      {}: {}", resource.noun(), amount(resource, limit)));
        }
    }

    lines.push(format!("new images {}", describe_limits(&key.limits)));
    lines.extend(key.secrets.iter().map(|secret| format!("secret     made {}", date(secret.created_ms))));
    lines.push(format!("last use   {}", last_use(key)));
    lines.extend(clients(key).iter().map(|client| format!("connected  {client}")));
    lines.join("\n")
}

fn table(keys: &[&ListedKey]) -> String {
    let connected = |key: &&ListedKey| {
        let all = clients(key);
        or_dash((!all.is_empty()).then(|| first_of(&all, CONNECTED_MAX)))
    };

    Table::of(keys)
        .with("KEY", |key| &key.name)
        .with("ROLE", |key| role(key))
        .with("RIGHTS", |key| {
            if key.removed {
                "none: `drystone usage` shows the data that it has left".to_owned()
            } else if key.secrets.is_empty() {
                "none: its record cannot be read".to_owned()
            } else if key.limits.is_none() {
                key.rights.to_string()
            } else {
                format!("{}; new images get {}", key.rights, describe_limits(&key.limits))
            }
        })
        .with(">SECRETS", |key| key.secrets.len())
        .with("LAST USE", |key| last_use(key))
        .with("CONNECTED", connected)
        .text()
}
