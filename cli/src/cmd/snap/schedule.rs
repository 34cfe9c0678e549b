//! `drystone snap schedule`: snapshots that the cluster takes and removes by itself.

use crate::cluster::Cluster;
use crate::cmd::Global;
use crate::error::CliError;
use crate::family::Period;
use crate::output;
use crate::units::Seconds;

/// A change of a schedule.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone snap schedule vm1 --hourly 24 --daily 7
  drystone snap schedule vm1 --every 15m --keep 8
  drystone snap schedule vm1                            show it

Periods that are not named stay as they are. 0 ends a period; its snapshots stay. Periods begin in UTC.")]
pub struct ScheduleArgs {
    /// The image
    image: String,
    /// Keep this many hourly snapshots
    #[arg(long, value_name = "N")]
    hourly: Option<u32>,
    /// Keep this many daily snapshots
    #[arg(long, value_name = "N")]
    daily: Option<u32>,
    /// Keep this many weekly snapshots
    #[arg(long, value_name = "N")]
    weekly: Option<u32>,
    /// Another period, like 15m or 30d
    #[arg(long, value_name = "TIME", requires = "keep")]
    every: Option<Seconds>,
    /// Keep this many snapshots of that period
    #[arg(long, value_name = "N", requires = "every")]
    keep: Option<u32>,
    /// End the schedule; its snapshots stay
    #[arg(long, conflicts_with_all = ["hourly", "daily", "weekly", "every", "keep"])]
    off: bool,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &ScheduleArgs) -> Result<(), CliError> {
    let image = cluster.image(&args.image)?;
    let other = (args.every.map_or(0, |every| every.0), args.keep);
    let periods = [(3_600, args.hourly), (86_400, args.daily), (604_800, args.weekly), other];
    let named: Vec<(u64, u32)> =
        periods.into_iter().filter_map(|(period_s, keep)| Some((period_s, keep?))).collect();
    let options = match named.is_empty() {
        _ if args.off => cluster.change_options(image.id, |options| options.schedule.clear())?,
        true => cluster.options(image.id)?,
        false => {
            cluster.change_options(image.id, |options| options.schedule.extend(named.iter().copied()))?
        }
    };
    let schedule = Period::all(&options.schedule);
    output::either(global, &schedule, &format!("image {}: {}", image.name, Period::in_words(&schedule)))
}
