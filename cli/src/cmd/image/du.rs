//! `drystone image du`: where the space has gone.

use super::show::{self, AskArgs};
use crate::cmd::Global;
use crate::output::Table;
use admin::Error;
use admin::cluster::Cluster;
use admin::units::{ByteSize, Seconds};
use admin::usage::{self, Used};

/// How long the nodes may take to count all images.
const LIMIT: Seconds = Seconds(300);

/// Whose space.
#[derive(clap::Args, Debug)]
pub struct DuArgs {
    /// Only this image or snapshot, as `drystone image info` shows it
    #[arg(value_name = "IMAGE[@SNAPSHOT]")]
    name: Option<String>,
    /// Only the images in this pool
    #[arg(short, long, conflicts_with = "name")]
    pool: Option<String>,
    #[command(flatten)]
    ask: AskArgs,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &DuArgs) -> Result<(), Error> {
    let pools = match (&args.name, &args.pool) {
        (Some(name), _) => return show::info(global, cluster, name, &args.ask),
        (None, Some(pool)) => vec![cluster.pool(pool)?],
        (None, None) => cluster.pools()?,
    };
    let all = usage::count(
        cluster,
        &pools.iter().map(|pool| pool.id).collect(),
        args.ask.timeout.unwrap_or(LIMIT),
    )?;
    let mut table =
        Table::new(&["NAME", "POOL", ">SIZE", ">USED", ">IMAGE ALONE", ">ONE SNAPSHOT", ">SHARED", "NOTES"]);
    let mut add = |name: &str, pool: &str, of: &[Used], note: Option<String>| {
        let sum =
            |bytes: fn(&Used) -> u64| ByteSize(of.iter().map(bytes).fold(0, u64::saturating_add)).to_string();
        table.row([
            name.to_owned(),
            pool.to_owned(),
            sum(|used| used.provisioned_bytes),
            sum(|used| used.used_bytes),
            sum(|used| used.head_bytes),
            sum(|used| used.snapshot_bytes),
            sum(|used| used.shared_bytes),
            note.unwrap_or_default(),
        ]);
    };
    all.iter().for_each(|used| add(&used.name, &used.pool_name, std::slice::from_ref(used), used.note()));
    add("(total)", "", &all, None);
    global.either(&all, &table.text())
}
