//! `drystone image`: virtual disks.

mod show;
mod transfer;

use super::{Consent, Global};
use admin::Error;
use admin::operations::resize::{NewSize, Resize};
use admin::operations::{clone, image, relocate};
use admin::units::ByteSize;
use clap::Subcommand;
use transfer::{ExportArgs, ImportArgs, SendArgs};

/// What to do with images.
#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Create an image; it reads as zeroes and takes no space until written
    #[command(after_help = "Examples:
  drystone image create vm1 --pool ssd --size 100GiB
  drystone image create db --pool ssd --size 1.5T")]
    Create {
        /// Its name, or POOL/NAME
        name: String,
        /// The pool it lives in
        #[arg(short, long)]
        pool: Option<String>,
        /// Its size, like 100GiB or 1.5T; units are binary (1G = 1GB = 1GiB). Rounded up to 4096 bytes unless it is a multiple of 512
        #[arg(short, long)]
        size: ByteSize,
        /// Its labels
        #[command(flatten)]
        labels: NewLabels,
    },
    /// List images, and who has them open
    #[command(visible_alias = "list")]
    Ls(show::ListArgs),
    /// Show an image or snapshot, the space that it takes, and who has it open
    Info {
        /// The image or snapshot
        #[arg(value_name = "IMAGE[@SNAPSHOT]")]
        name: String,
        /// What to ask the nodes
        #[command(flatten)]
        ask: show::AskArgs,
    },
    /// List the space that all images take, with snapshots, the trash and removed parents; or show one image
    Du(show::DuArgs),
    /// List the clones of an image or snapshot
    Children(show::ChildrenArgs),
    /// Make a new image from a snapshot, at once; it takes space only for what is written to it
    #[command(after_help = "Examples:
  drystone image clone debian@v1 vm2
  drystone image clone debian@v1 vm3 --pool nvme --size 100G")]
    Clone {
        /// The snapshot
        #[arg(value_name = "IMAGE@SNAPSHOT")]
        snapshot: String,
        /// The clone
        #[command(flatten)]
        to: Destination,
    },
    /// Make a clone independent of its parent, in the background; it may be in use
    Flatten {
        /// Its name
        name: String,
        /// Return only when that is done
        #[arg(long)]
        wait: bool,
        /// Stop flattening it, or copying to it: it stays a clone, and keeps what was copied
        #[arg(long, conflicts_with_all = ["wait", "dry_run"])]
        cancel: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Copy a snapshot, or an image as it is at this instant, to an independent image
    #[command(visible_alias = "cp")]
    Copy {
        /// What to copy; its snapshots, schedule, limits and labels are not copied
        #[arg(value_name = "IMAGE[@SNAPSHOT]")]
        source: String,
        /// The copy
        #[command(flatten)]
        to: Destination,
        /// Return at once: the copy is usable, and a clone until all its data has followed
        #[arg(long)]
        no_wait: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Move an image to another pool, with its snapshots, schedule, limits and labels
    #[command(after_help = "Examples:
  drystone image move vm1 --pool cold
  drystone image move vm1 --abort

Refused while somebody has the image open. After an interruption the same command resumes.
To give an image another name, use `drystone image rename`.")]
    Move {
        /// Its name
        name: String,
        /// Its new pool
        #[arg(short, long, alias = "dest-pool", required_unless_present = "abort")]
        pool: Option<String>,
        /// Give up a move that was interrupted: the image stays in its pool
        #[arg(long, conflicts_with = "pool")]
        abort: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Give an image another name; `move` takes it to another pool
    #[command(visible_alias = "mv")]
    Rename {
        /// Its name
        name: String,
        /// Its new name
        new_name: String,
        /// Rename it even while it is open: its users continue, but one that reconnects asks for the old name
        #[arg(long)]
        force: bool,
    },
    /// Set, remove or show an image's labels
    Label(LabelArgs),
    /// Make an image larger, or smaller with --shrink
    #[command(after_help = "Examples:
  drystone image resize vm1 --size 200GiB
  drystone image resize vm1 --size +10GiB
  drystone image resize vm1 --size 50GiB --shrink")]
    Resize {
        /// Its name
        name: String,
        /// Its new size; with + or - in front, by how much it changes
        #[arg(short, long, allow_hyphen_values = true)]
        size: NewSize,
        /// Allow a smaller size: it is rounded up to 4096 bytes, and what lies past it is destroyed
        #[arg(long, alias = "allow-shrink")]
        shrink: bool,
        /// Make it smaller even while somebody has it open
        #[arg(long, requires = "shrink")]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Limit how much each client may do with an image, also while it is in use
    #[command(after_help = "Examples:
  drystone image set vm1 --iops 2000 --bandwidth 200MiB
  drystone image set vm1 --iops 2000 --burst 10
  drystone image set vm1 --iops 0 --bandwidth 0         no limits any more

A read or write counts as one operation, however long it is.")]
    Set {
        /// Its name
        name: String,
        /// Operations per second; 0 removes the limit
        #[arg(long, value_name = "N", required_unless_present_any = ["bandwidth", "burst"])]
        iops: Option<u64>,
        /// Bytes per second, like 200MiB; 0 removes the limit
        #[arg(long, value_name = "SIZE")]
        bandwidth: Option<ByteSize>,
        /// Seconds' worth of both limits that may be used at once after a pause
        #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=i64::from(image::BURST_MAX_S)))]
        burst: Option<u32>,
    },
    /// Remove an image with its snapshots; those that clones need stay hidden
    #[command(visible_alias = "remove")]
    #[command(after_help = "Example:
  drystone image rm vm1

Refused while somebody has the image open. The image is gone at once; what the command has not erased when it
ends, the cluster erases in the background.")]
    Rm {
        /// Its name
        name: String,
        /// Remove it even while somebody has it open: whoever uses it gets errors
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Create an image from a file, a block device or a pipe
    #[command(after_help = "Examples:
  drystone image import debian.raw vm2 --pool ssd
  drystone image import debian.raw vm2 --pool ssd --size 100G
  zstd -dc vm1.zst | drystone image import - vm3 --pool ssd --expect 20GiB
  drystone image import tuesday.stream vm2

Holes and zeroes are not sent and take no space. Nobody can open the image before all of it is there. What an import
leaves that is cut off shows in `drystone image ls`; the same command with --again removes that and starts over.")]
    Import(ImportArgs),
    /// Copy an image to a file or a pipe
    #[command(after_help = "Examples:
  drystone image export vm1 vm1.raw
  drystone image export vm1 - | zstd > vm1.zst
  drystone image export vm1@monday monday.stream --stream
  drystone image export vm1@tuesday tuesday.stream --since monday

The image may be in use: it is read as it was at one instant. Zeroes become holes of the file, which has its name
only when all of it is there.")]
    Export(ExportArgs),
    /// Check a stream and say what it holds, without importing it
    Verify {
        /// The file, or - for standard input
        source: std::path::PathBuf,
    },
    /// Keep a copy of an image on another cluster
    Send(SendArgs),
    /// The other end of `image send`, which starts it
    Receive,
}

/// The image that a clone or copy is to be.
#[derive(clap::Args, Debug)]
pub struct Destination {
    /// Name of the new image, or POOL/NAME
    name: String,
    /// The pool it lives in [default: that of the source]
    #[arg(short, long, alias = "dest-pool")]
    pool: Option<String>,
    /// Its size, if it is to be larger than the source
    #[arg(short, long)]
    size: Option<ByteSize>,
    #[command(flatten)]
    labels: NewLabels,
}

impl Destination {
    fn into_request(self) -> clone::Destination {
        clone::Destination { name: self.name, pool: self.pool, size: self.size, labels: self.labels.label }
    }
}

/// Runs the command.
pub fn run(global: &Global, command: ImageCommand) -> Result<(), Error> {
    match command {
        ImageCommand::Verify { source } => return transfer::verify(global, &source),
        ImageCommand::Receive => return transfer::receive(global),
        _ => {}
    }
    let cluster = &mut global.connect()?;
    match command {
        ImageCommand::Verify { .. } | ImageCommand::Receive => Ok(()),
        ImageCommand::Send(args) => transfer::send(global, cluster, args),
        ImageCommand::Create { name, pool, size, labels } => {
            let (pool, name) = admin::cluster::names::new_image(&name, pool.as_deref())?;
            let pool = pool.ok_or_else(|| {
                crate::cmd::usage_error("image create", "give --pool, or name the image POOL/NAME")
            })?;
            global.perform(
                cluster,
                image::Create { name: name.into(), pool: pool.into(), size, labels: labels.label },
            )
        }
        ImageCommand::Ls(args) => show::list(global, cluster, &args),
        ImageCommand::Info { name, ask } => show::info(global, cluster, &name, &ask),
        ImageCommand::Du(args) => show::du(global, cluster, &args),
        ImageCommand::Children(args) => show::children(global, cluster, &args),
        ImageCommand::Clone { snapshot, to } => {
            global.perform(cluster, clone::Create { snapshot, to: to.into_request() })
        }
        ImageCommand::Flatten { name, cancel: true, .. } => {
            global.perform(cluster, clone::CancelFlatten { name })
        }
        ImageCommand::Flatten { name, wait, consent, .. } => {
            global.asking(consent).perform(cluster, clone::Flatten { name, wait })
        }
        ImageCommand::Copy { source, to, no_wait, consent } => global
            .asking(consent)
            .perform(cluster, clone::Duplicate { source, to: to.into_request(), wait: !no_wait }),
        ImageCommand::Move { name, pool: Some(pool), consent, .. } => {
            global.asking(consent).perform(cluster, relocate::MoveImage { name, pool })
        }
        ImageCommand::Move { name, consent, .. } => {
            global.asking(consent).perform(cluster, relocate::AbortMove { name })
        }
        ImageCommand::Rename { name, new_name, force } => {
            global.perform(cluster, image::Rename { name, new_name, force })
        }
        ImageCommand::Label(LabelArgs { name, set, remove }) => {
            global.perform(cluster, image::Label { name, set, remove })
        }
        ImageCommand::Resize { name, size, shrink, force, consent } => {
            global.asking(consent).perform(cluster, Resize { name, size, shrink, force })
        }
        ImageCommand::Set { name, iops, bandwidth, burst } => {
            global.perform(cluster, image::Limit { name, iops, bandwidth, burst })
        }
        ImageCommand::Rm { name, force, consent } => {
            global.asking(consent).perform(cluster, image::Remove { name, force })
        }
        ImageCommand::Import(args) => transfer::import(global, cluster, args),
        ImageCommand::Export(args) => transfer::export(global, cluster, args),
    }
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("write KEY=VALUE")
}

/// The labels of a new image.
#[derive(clap::Args, Debug)]
pub struct NewLabels {
    /// Give it a label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) label: Vec<(String, String)>,
}

/// A change of labels.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone image label vm1 owner=anna tier=gold
  drystone image label vm1 --remove tier
  drystone image label vm1                         show them")]
pub struct LabelArgs {
    /// The image
    name: String,
    /// Labels to set
    #[arg(value_name = "KEY=VALUE", value_parser = pair)]
    set: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
}
