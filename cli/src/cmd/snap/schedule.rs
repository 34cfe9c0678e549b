//! `drystone snap schedule`: snapshots that the cluster takes and removes by itself.

use crate::cmd::Global;
use crate::cmd::periods::PeriodArgs;
use admin::Error;
use admin::cluster::Cluster;
use admin::operations::snapshot::Schedule;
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
    pub(super) image: String,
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
    let ScheduleArgs { at, off, .. } = *args;
    global.perform(cluster, Schedule { image: args.image.clone(), periods: args.periods.named(), at, off })
}
