//! `drystone attach admit`: live migration. The destination may attach an image beside its holder, and has it with its first write.

use crate::cmd::Global;
use admin::Error;
use clap::Args;
use placement::{Hold, Successor, key};
use wire::control::Write;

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
    #[arg(long, value_name = "MINUTES", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=10_080))]
    pub minutes: u64,
}

/// Runs the command.
pub fn run(global: &Global, args: &AdmitArgs) -> Result<(), Error> {
    let host = args.host.clone().unwrap_or_else(admin::system::host_name);
    let mut cluster = global.connect()?;
    let image = cluster.image(&args.image)?;
    let holder = cluster.get::<Hold>(&key::hold(image.id))?.map(|(hold, _)| hold).filter(|hold| !hold.free);
    // Also without a holder: a source that has not written since its own migration holds nothing yet.
    let (now, lasts_ms) = (cluster.clock()?, args.minutes * 60_000);
    let successor = Successor {
        host: host.clone(),
        until_ms: now.date_ms + lasts_ms,
        lasts_ms: now.counts_down.then_some(lasts_ms),
    };
    let value = serde_json::to_string(&successor).map_err(|error| Error::Json(error.to_string()))?;
    let write = Write::Put { key: key::successor(image.id), value, lease: None };
    cluster.txn(Vec::new(), vec![write])?;
    let Some(holder) = holder else {
        return global.done(&format!("{}: nobody has it, so any host can attach it", image.name));
    };
    let (image, now) = (image.name, holder.program.host);
    global.done(&format!("{image}: host {host} has it with its first write there, and until then {now}"))
}
