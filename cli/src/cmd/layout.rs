//! `drystone node set|tree` and `drystone disk set|drain|undrain`: racks, classes and weights.

use super::{Consent, Global, Table, or_dash};
use admin::Error;
use admin::operations::layout::{SetDisks, SetNodes};
use admin::state::ClusterState;
use admin::tree::Branch;
use admin::units::ByteSize;
use clap::{Args, Subcommand};
use meta::txn::AdminError;
use meta::txn::layout::{DiskChange, parse_weight};
use placement::layout::{Level, Location};
use wire::NodeId;

/// How long `--wait` waits when nothing is said: a week, more than any disk takes.
pub const WAIT_SECS: &str = "604800";

/// Where hosts stand.
#[derive(Args, Debug)]
pub struct Place {
    /// The rack, like r2
    #[arg(long, value_name = "LABEL")]
    rack: Option<String>,
    /// The room
    #[arg(long, value_name = "LABEL")]
    room: Option<String>,
    /// The site
    #[arg(long, value_name = "LABEL")]
    site: Option<String>,
}

impl Place {
    /// Those that were given.
    pub fn labels(&self) -> Location {
        let each = Level::ALL.into_iter().zip([&self.rack, &self.room, &self.site]);
        each.filter_map(|(level, label)| Some((level, label.clone()?))).collect()
    }
}

/// Labels to give and to remove.
#[derive(Args, Debug)]
#[group(required = true, multiple = true, args = ["rack", "room", "site", "no_rack", "no_room", "no_site"])]
pub struct Labels {
    #[command(flatten)]
    place: Place,
    /// Remove their rack, as an empty label does
    #[arg(long, conflicts_with = "rack")]
    no_rack: bool,
    /// Remove their room
    #[arg(long, conflicts_with = "room")]
    no_room: bool,
    /// Remove their site
    #[arg(long, conflicts_with = "site")]
    no_site: bool,
}

impl Labels {
    /// The request that gives them to these nodes.
    pub fn of(self, nodes: Vec<String>) -> SetNodes {
        let each = Level::ALL.into_iter().zip([self.no_rack, self.no_room, self.no_site]);
        let mut labels = self.place.labels();
        labels.extend(each.filter(|(_, is_removed)| *is_removed).map(|(level, _)| (level, String::new())));
        SetNodes { nodes, labels }
    }
}

/// A node, or all of a rack, a room or a site.
#[derive(Args, Debug)]
#[group(required = true, multiple = false, args = ["node", "rack", "room", "site"])]
pub struct Which {
    /// Its number. Or name a whole rack, room or site, for maintenance: those nodes keep their copies
    pub node: Option<NodeId>,
    #[command(flatten)]
    place: Place,
}

impl Which {
    /// The domain, if it is one.
    pub fn domain(&self) -> Option<(Level, String)> {
        self.place.labels().pop_first()
    }
}

/// What to do with the disks of a running cluster.
#[derive(Subcommand, Debug)]
pub enum DiskLayout {
    /// Give disks a class or a weight
    #[command(after_help = "Examples:
  drystone disk set host1:/dev/sdb host2:/dev/sdb --class ssd
  drystone disk set /dev/sdc --node 3 --weight 0.5 --dry-run")]
    Set {
        /// Which
        #[command(flatten)]
        disks: Disks,
        /// What is to be different
        #[command(flatten)]
        traits: Traits,
    },
    /// Move everything off a disk while it keeps working
    #[command(after_help = "Example:
  drystone disk drain host3:/dev/sdb --wait

It is refused where the other disks lack the space or the failure domains. A drain continues without this command.")]
    Drain {
        /// Which
        #[command(flatten)]
        disks: Disks,
        /// Return when it holds nothing, or fail after this many seconds
        #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = WAIT_SECS)]
        wait: Option<u64>,
    },
    /// End a disk's drain: it gets the weight 1
    Undrain(Disks),
}

/// Some disks.
#[derive(Args, Debug)]
pub struct Disks {
    /// Identities, paths on their node, or HOST:PATH, as `disk ls` shows them
    #[arg(required = true, value_name = "DISK")]
    disks: Vec<String>,
    /// Their node, when a path alone says too little
    #[arg(long, value_name = "ID")]
    node: Option<NodeId>,
    #[command(flatten)]
    consent: Consent,
}

/// What is to be different about them.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Traits {
    /// nvme, ssd, hdd, or a word of your own. Pools choose their disks by it
    #[arg(long, value_name = "WORD")]
    class: Option<String>,
    /// A factor on their size, from 0.001 to 100: with 0.5 a disk gets half of its share
    #[arg(long, value_name = "FACTOR", allow_hyphen_values = true)]
    weight: Option<String>,
}

/// Runs the command.
pub fn run(global: &Global, command: DiskLayout) -> Result<(), Error> {
    let (Disks { disks, node, consent }, change, wait) = match command {
        DiskLayout::Set { disks, traits: Traits { class, weight } } => {
            let weight = weight.as_deref().map(parse_weight).transpose().map_err(AdminError::from)?;
            (disks, DiskChange::Set { class, weight }, None)
        }
        DiskLayout::Drain { disks, wait } => (disks, DiskChange::Drain, wait),
        DiskLayout::Undrain(disks) => (disks, DiskChange::Undrain, None),
    };
    global.asking(consent).perform(&mut global.connect()?, SetDisks { disks, node, change, wait })
}

/// `node tree`.
pub fn tree(global: &Global, current: &ClusterState) -> Result<(), Error> {
    fn add<'a>(rows: &mut Vec<(usize, &'a Branch)>, depth: usize, branches: &'a [Branch]) {
        for branch in branches {
            rows.push((depth, branch));
            add(rows, depth + 1, &branch.children);
        }
    }
    let (roots, mut rows) = (admin::tree::tree(current), Vec::new());
    add(&mut rows, 0, &roots);
    let table = Table::of(&rows)
        .with("NAME", |(depth, one)| format!("{}{} {}", "  ".repeat(*depth), one.kind, one.name))
        .with("NODE", |(_, one)| or_dash(one.node))
        .with("CLASS", |(_, one)| or_dash(one.class.as_ref()))
        .with(">WEIGHT", |(_, one)| or_dash(one.weight))
        .with(">SIZE", |(_, one)| ByteSize(one.size_bytes))
        .with(">FULL", |(_, one)| {
            format!("{}%", u128::from(one.used_bytes) * 100 / u128::from(one.size_bytes.max(1)))
        })
        .with(">PGS", |(_, one)| one.pgs)
        .with("BEHIND SSD", |(_, one)| or_dash(one.behind))
        .with("STATE", |(_, one)| &one.state);
    global.either(&roots, &table.text())
}
