//! `drystone attach admit`: live migration. The destination may attach an image beside its holder, and has it with its first write.

use crate::cmd::Global;
use admin::Error;
use admin::operations::image::{ADMIT_MINUTES, Admit};
use clap::Args;

/// Which image, and where it goes.
#[derive(Args, Debug)]
#[command(after_help = "Examples, on the host to which the virtual machine goes:
  drystone attach admit vm1
or anywhere, for any host:
  drystone attach admit vm1 --host node2

Then migrate. The virtual machine at the destination has the image with its first write; from then on nothing is written from
where it came from. If the migration fails before that, nothing has changed.")]
pub struct AdmitArgs {
    /// The image's name
    pub image: String,
    /// The destination's host name, as `hostname` prints it there [default: this host]
    #[arg(long)]
    pub host: Option<String>,
    /// How long the migration may take to begin writing there
    #[arg(long, value_name = "MINUTES", default_value_t = ADMIT_MINUTES.0, value_parser = clap::value_parser!(u64).range(1..=ADMIT_MINUTES.1))]
    pub minutes: u64,
}

/// Runs the command.
pub fn run(global: &Global, args: &AdmitArgs) -> Result<(), Error> {
    let host = args.host.clone().unwrap_or_else(admin::system::host_name);
    global.perform(&mut global.connect()?, Admit { name: args.image.clone(), host, minutes: args.minutes })
}
