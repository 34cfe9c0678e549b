//! `drystone key`: the keys of clients.

use super::{Consent, Global, Table, or_dash};
use admin::Error;
use admin::access::rights_in_words;
use admin::operations::key::{self, Change, Create, Finish, Listed, Remove, Set};
use clap::{Args, Subcommand, ValueEnum};
use meta::date::date;
use meta::txn::first_of;
use placement::access::Connected;
use std::path::PathBuf;
use wire::access::{KeyRole, Rights};

/// Clients that a line of the table names.
const CONNECTED_MAX: usize = 3;

/// What to do with keys.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Make a key and print it. It is not shown again
    #[command(after_help = "Examples:
  drystone key create host7 --pool ssd --output host7.key
  drystone key create backup --pool ssd --image 'vm*' --read-only
  drystone key create anna --role admin

Clients find their key in /etc/drystone/client.key, or in the file that DRYSTONE_KEY_FILE names.")]
    Create {
        /// Its name
        name: String,
        #[command(flatten)]
        rights: RightsArgs,
        /// Write it to this new file instead, readable by its owner alone
        #[arg(long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List keys, with their last use and who is connected
    #[command(visible_alias = "list")]
    Ls,
    /// Give a key a new secret beside the old ones; with --finish, drop the old ones
    #[command(
        visible_alias = "rotate",
        after_help = "Examples:
  drystone key change host7 --output /etc/drystone/client.key     running clients take it by themselves
  drystone key change host7 --finish"
    )]
    Change {
        /// Its name
        name: String,
        /// Write it to this file instead of printing it. The file keeps its owner and mode
        #[arg(long, value_name = "FILE", conflicts_with = "finish")]
        output: Option<PathBuf>,
        /// Drop all secrets but the newest
        #[arg(long)]
        finish: bool,
        /// Also while clients use an older one: they are cut off
        #[arg(long, requires = "finish")]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Replace all rights of a key. Its secrets stay, and its role unless --role is given
    #[command(mut_group("RightsArgs", |group| group.required(true)))]
    #[command(after_help = "Example:
  drystone key set backup --pool ssd --pool hdd --read-only")]
    Set {
        /// Its name
        name: String,
        #[command(flatten)]
        rights: RightsArgs,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove a key. Whoever is connected with it is cut off within a second
    #[command(visible_alias = "remove", alias = "del")]
    Rm {
        /// Its name
        name: String,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Role {
    /// Its images
    User,
    /// Everything
    Admin,
    /// Sees the cluster's state but no contents, and changes nothing
    Monitor,
}

/// What a key allows.
#[derive(Args, Debug)]
pub struct RightsArgs {
    /// What it is for [default: user]
    #[arg(long)]
    role: Option<Role>,
    /// A pool that its images are in; once for each [default: all]
    #[arg(short, long = "pool", value_name = "POOL")]
    pools: Vec<String>,
    /// The names of its images, with * and ?; once for each pattern [default: all]
    #[arg(long = "image", value_name = "PATTERN")]
    images: Vec<String>,
    /// It only reads them
    #[arg(long)]
    read_only: bool,
    /// Further images that it may read, such as the parents of its clones
    #[arg(long, value_name = "[POOL/]PATTERN")]
    also_read: Vec<String>,
}

impl RightsArgs {
    fn rights(self) -> Rights {
        let Self { role, pools, images, read_only, also_read } = self;
        let role = match role {
            None | Some(Role::User) => KeyRole::User,
            Some(Role::Admin) => KeyRole::Admin,
            Some(Role::Monitor) => KeyRole::Monitor,
        };
        Rights { role, pools, images, read_only, also_read }
    }
}

/// Runs the command.
pub fn run(global: &Global, command: KeyCommand) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    let file = |output: Option<PathBuf>| output.filter(|path| path.as_os_str() != "-");
    match command {
        KeyCommand::Create { name, rights, output } => {
            global.perform(cluster, Create { name, rights: rights.rights(), output: file(output) })
        }
        KeyCommand::Ls => {
            let keys = key::list(cluster, global)?;
            global.either(&keys, &table(&keys))
        }
        KeyCommand::Change { name, finish: true, force, consent, .. } => {
            global.asking(consent).perform(cluster, Finish { name, force })
        }
        KeyCommand::Change { name, output, consent, .. } => {
            global.asking(consent).perform(cluster, Change { name, output: file(output) })
        }
        KeyCommand::Set { name, rights, consent } => {
            let keeps_role = rights.role.is_none();
            global.asking(consent).perform(cluster, Set { name, rights: rights.rights(), keeps_role })
        }
        KeyCommand::Rm { name, consent } => global.asking(consent).perform(cluster, Remove { name }),
    }
}

fn table(keys: &[Listed]) -> String {
    let connected = |key: &Listed| {
        let in_short = |one: &Connected| {
            let who = one
                .program
                .as_ref()
                .map_or(one.address.to_string(), |own| format!("{}:{}", own.host, own.pid));
            let is_newest = one.secret == key.secrets.last().map(|secret| secret.id);
            if is_newest { who } else { who + " (older secret)" }
        };
        let all = Vec::from_iter(key.connected.iter().map(in_short));
        or_dash((!all.is_empty()).then(|| first_of(&all, CONNECTED_MAX)))
    };
    Table::of(keys)
        .with("KEY", |key| &key.name)
        .with("ROLE", |key| format!("{:?}", key.rights.role).to_lowercase())
        .with("RIGHTS", |key| match key.secrets.is_empty() {
            true => "none: its record cannot be read".to_owned(),
            false => rights_in_words(&key.rights),
        })
        .with(">SECRETS", |key| key.secrets.len())
        .with("LAST USE", |key| {
            or_dash(key.last_use.as_ref().map(|used| format!("{} from {}", date(used.at_ms), used.from.ip())))
        })
        .with("CONNECTED", connected)
        .text()
}
