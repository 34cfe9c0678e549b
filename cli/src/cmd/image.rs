//! `drystone image`: virtual disks.

mod show;
mod transfer;

use super::Global;
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_operations::resize::Resize;
use admin_operations::{clone, image};
use admin_transfer::operations::export::Export;
use admin_transfer::operations::{relocate, send};
use clap::Subcommand;
use transfer::{ImportArgs, SendArgs};

/// What to do with images.
#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Create an image; it reads as zeroes and takes no space until written
    #[command(after_help = "Examples:
  drystone image create vm1 --pool ssd --size 100GiB
  drystone image create db --pool ssd --size 1.5T")]
    Create(WithConsent<image::Create>),
    /// List images, and who has them open
    #[command(alias = "list")]
    #[command(after_help = "Examples:
  drystone image ls
  drystone image ls --pool ssd --label owner=anna
  drystone image ls --volumes --json")]
    Ls(show::ListArgs),
    /// Show an image or snapshot, the space that it takes, and who has it open
    #[command(after_help = "Examples:
  drystone image info vm1
  drystone image info vm1@monday")]
    Info {
        /// The image or snapshot
        #[arg(value_name = "IMAGE[@SNAPSHOT]")]
        name: String,
        /// What to ask the nodes
        #[command(flatten)]
        ask: show::AskArgs,
    },
    /// List the space that all images take, with snapshots, the trash and removed parents; or show one image
    #[command(after_help = "Examples:
  drystone image du
  drystone image du --pool ssd")]
    Du(show::DuArgs),
    /// List the clones of an image or snapshot
    #[command(after_help = "Example:
  drystone image children debian@v1 --descendants")]
    Children(show::ChildrenArgs),
    /// Make a new image from a snapshot, at once; it takes space only for what is written to it
    #[command(after_help = "Examples:
  drystone image clone debian@v1 vm2
  drystone image clone debian@v1 vm3 --pool nvme --size 100G")]
    Clone(WithConsent<clone::Create>),
    /// Make a clone independent of its parent, in the background; it may be in use
    #[command(after_help = "Example:
  drystone image flatten vm2 --wait")]
    Flatten {
        #[command(flatten)]
        change: WithConsent<clone::Flatten>,
        /// Stop flattening it, or copying to it: it stays a clone, and keeps what was copied
        #[arg(long, conflicts_with = "wait")]
        cancel: bool,
    },
    /// Copy a snapshot, or an image as it is at this instant, to an independent image
    #[command(alias = "cp")]
    #[command(after_help = "Examples:
  drystone image copy vm1 vm1-test
  drystone image copy vm1@monday vm4 --pool cold")]
    Copy(WithConsent<clone::Duplicate>),
    /// Move an image to another pool, with its snapshots, schedule, limits and labels
    #[command(after_help = "Examples:
  drystone image move vm1 --pool cold
  drystone image move fs/home --names-pool ssd
  drystone image move vm1 --cancel

Refused while somebody has the image open. After an interruption the same command resumes.
To give an image another name, use `drystone image rename`.")]
    Move {
        #[command(flatten)]
        change: WithConsent<relocate::MoveImage>,
        /// Give up a move that was interrupted: the image stays in its pool
        #[arg(long = "cancel", conflicts_with_all = ["pool", "names_pool"])]
        abort: bool,
    },
    /// Give an image another name; `move` takes it to another pool
    #[command(alias = "mv")]
    #[command(after_help = "Example:
  drystone image rename vm1 web1")]
    Rename(WithConsent<image::Rename>),
    /// Set, remove or show an image's labels
    #[command(after_help = "Examples:
  drystone image label vm1 owner=anna tier=gold
  drystone image label vm1 --remove tier
  drystone image label vm1                         show them")]
    Label(WithConsent<image::Label>),
    /// Make an image larger, or smaller with --shrink
    #[command(after_help = "Examples:
  drystone image resize vm1 --size 200GiB
  drystone image resize vm1 --size +10GiB
  drystone image resize vm1 --size 50GiB --shrink")]
    Resize(WithConsent<Resize>),
    /// Limit how much each client may do with an image, also while it is in use
    #[command(after_help = "Examples:
  drystone image set vm1 --iops 2000 --bandwidth 200MiB
  drystone image set vm1 --iops 2000 --burst 10s
  drystone image set vm1 --iops none --bandwidth none   no limits any more

A read or write counts as one operation, however long it is.")]
    Set(WithConsent<image::Limit>),
    /// Remove an image with its snapshots; those that clones need stay hidden
    #[command(alias = "remove")]
    #[command(after_help = "Example:
  drystone image rm vm1

Refused while somebody has the image open. The image is gone at once; what the command has not erased when it
ends, the cluster erases in the background.")]
    Rm(WithConsent<image::Remove>),
    /// Create an image from a file, a block device or a pipe
    #[command(after_help = "Examples:
  drystone image import debian.raw vm2 --pool ssd
  drystone image import debian.raw vm2 --pool ssd --size 100G
  zstd -dc vm1.zst | drystone image import - vm3 --pool ssd --expect 20GiB
  drystone image import tuesday.stream vm2
  drystone image import tuesday.rbd-diff vm2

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
    Export(WithConsent<Export>),
    /// Check a stream and say what it holds, without importing it
    #[command(after_help = "Example:
  drystone image verify monday.stream")]
    Verify {
        /// The file, or - for standard input
        source: std::path::PathBuf,
    },
    /// Keep a copy of an image on another cluster
    Send(Box<SendArgs>),
    /// Put the settings that a copy has brought from its source into effect, when it takes over
    #[command(after_help = "Examples:
  drystone image apply-settings vm1
  drystone image apply-settings fs/home

They are its labels, schedule and limits, and of a file system or store also its quota, exports, port and domains.
What has been set on the copy itself stays.")]
    ApplySettings(WithConsent<send::ApplySettings>),
    /// The other end of `image send`, which starts it
    Receive,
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
        ImageCommand::Send(args) => transfer::send(global, cluster, *args),
        ImageCommand::Create(change) => create(global, cluster, change),
        ImageCommand::Ls(args) => show::list(global, cluster, &args),
        ImageCommand::Info { name, ask } => show::info(global, cluster, &name, &ask),
        ImageCommand::Du(args) => show::du(global, cluster, &args),
        ImageCommand::Children(args) => show::children(global, cluster, &args),
        ImageCommand::Flatten { change, cancel: false } => global.change(cluster, change),
        ImageCommand::Flatten { change, cancel: true } => {
            global.asking(change.consent).perform(cluster, clone::CancelFlatten { name: change.request.name })
        }
        ImageCommand::Move { change, abort: false } => global.change(cluster, change),
        ImageCommand::Move { change, abort: true } => {
            global.asking(change.consent).perform(cluster, relocate::AbortMove { name: change.request.name })
        }
        ImageCommand::ApplySettings(change) => global.change(cluster, change),
        ImageCommand::Clone(change) => global.change(cluster, change),
        ImageCommand::Copy(change) => global.change(cluster, change),
        ImageCommand::Rename(change) => global.change(cluster, change),
        ImageCommand::Label(change) => global.change(cluster, change),
        ImageCommand::Resize(change) => global.change(cluster, change),
        ImageCommand::Set(change) => global.change(cluster, change),
        ImageCommand::Rm(change) => global.change(cluster, change),
        ImageCommand::Import(args) => transfer::import(global, cluster, args),
        ImageCommand::Export(args) => transfer::export(global, cluster, args),
    }
}

/// On the command line, POOL/NAME may stand for `--pool`.
fn create(global: &Global, cluster: &mut Cluster, change: WithConsent<image::Create>) -> Result<(), Error> {
    let WithConsent { request, consent } = change;
    let (pool, name) = admin_cluster::cluster::names::new_image(&request.name, request.pool.as_deref())?;
    let pool = match cluster.pool_or_only(pool, &format!("make image {name}")) {
        // Programs know a missing pool by the exit code of wrong usage.
        Err(refusal @ Error::Refused { .. }) => {
            return Err(super::usage_error("image create", &refusal.to_string()));
        }
        result => result?,
    };

    let request = image::Create { name: name.to_owned(), pool: Some(pool), ..request };
    global.asking(consent).perform(cluster, request)
}
