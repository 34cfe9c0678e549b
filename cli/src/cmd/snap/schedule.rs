//! `drystone snap schedule`: snapshots that the cluster takes and removes by itself.

use crate::cmd::Global;
use crate::cmd::periods::PeriodArgs;
use admin::Error;
use admin::cluster::Cluster;
use admin::family::Period;
use admin::units::TimeOfDay;

/// A change of a schedule.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone snap schedule vm1 --hourly 24 --daily 7 --monthly 12 --at 02:30
  drystone snap schedule vm1 --every 15m --keep 8
  drystone snap schedule vm1                            show it

Periods that are not named stay as they are. 0 ends a period; its snapshots stay.")]
pub struct ScheduleArgs {
    /// The image
    image: String,
    #[command(flatten)]
    periods: PeriodArgs,
    /// The time of day, in UTC, from which all periods count [default: 00:00]
    #[arg(long, value_name = "HH:MM")]
    at: Option<TimeOfDay>,
    /// End the schedule; its snapshots stay
    #[arg(long, conflicts_with_all = ["periods", "at"])]
    off: bool,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &ScheduleArgs) -> Result<(), Error> {
    let (image, named) = (cluster.image(&args.image)?, args.periods.named());
    let options = match named.is_empty() && args.at.is_none() {
        _ if args.off => cluster.change_options(image.id, |options| options.schedule.clear())?,
        true => cluster.options(image.id)?,
        false => cluster.change_options(image.id, |options| {
            options.schedule.extend(&named);
            options.at_s = args.at.map(|at| at.0).or(options.at_s);
        })?,
    };
    if args.at.is_some() && options.schedule.is_empty() {
        let why = "it has no schedule: add a period, like --daily 7";
        return Err(Error::refused(format!("set a time of day for image {}", image.name), why));
    }
    let schedule = Period::all(&options);
    global.either(&schedule, &format!("image {}: {}", image.name, Period::in_words(&schedule)))
}
