//! `drystone image`: virtual disks.

mod export;
mod import;
mod remove;

use super::Global;
use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::error::CliError;
use crate::formats::quoted;
use crate::output::{self, Table};
use crate::stop::Stop;
use crate::transfer::{Moved, Pace};
use crate::units::ByteSize;
use crate::users::{self, Asked, Described, Silent, Users};
use clap::Subcommand;
use export::ExportArgs;
use import::ImportArgs;
use indicatif::{ProgressBar, ProgressStyle};
use placement::{Image, ImageState, ImageUser, Limits};
use remove::{Shrink, erase, remove, resize};
use serde::Serialize;

/// Requests of 1 MiB that a transfer keeps under way.
const DEFAULT_DEPTH: u16 = 16;
/// More would only fill the client's own bounds.
const DEPTH_MAX: i64 = 256;

/// What to do with images.
#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Create an image; it reads as zeroes and takes no space until written
    #[command(after_help = "Examples:
  drystone image create vm1 --pool ssd --size 100GiB
  drystone image create db --pool ssd --size 1.5T")]
    Create {
        /// Its name
        name: String,
        /// The pool it lives in
        #[arg(long)]
        pool: String,
        /// Its size, like 100GiB or 1.5T; units are binary (1G = 1GB = 1GiB). Rounded up to 4096 bytes unless it is a multiple of 512
        #[arg(long)]
        size: ByteSize,
    },
    /// List images, and who has them open
    Ls,
    /// Show one image, and who has it open
    Info {
        /// Its name
        name: String,
    },
    /// Make an image larger, or smaller with --shrink
    #[command(after_help = "Examples:
  drystone image resize vm1 --size 200GiB
  drystone image resize vm1 --size 50GiB --shrink")]
    Resize {
        /// Its name
        name: String,
        /// Its new size
        #[arg(long)]
        size: ByteSize,
        /// Allow a smaller size: it is rounded up to 4096 bytes, and what lies behind it is destroyed
        #[arg(long)]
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
        #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=3600))]
        burst: Option<u32>,
    },
    /// Remove an image and its data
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

Holes and zeroes are not sent and take no space. Nobody can open the image before all of it is there. What an import
leaves that is cut off shows in `drystone image ls`; the same command with --again removes that and begins anew.")]
    Import(ImportArgs),
    /// Copy an image to a file or a pipe
    #[command(after_help = "Examples:
  drystone image export vm1 vm1.raw
  drystone image export vm1 - | zstd > vm1.zst

Zeroes become holes of the file, which has its name only when all of it is there.")]
    Export(ExportArgs),
}

/// Runs the command.
pub fn run(global: &Global, command: ImageCommand) -> Result<(), CliError> {
    let mut cluster = Cluster::connect(global)?;
    let cluster = &mut cluster;
    match command {
        ImageCommand::Create { name, pool, size } => create(global, cluster, &name, &pool, size),
        ImageCommand::Ls => list(global, cluster),
        ImageCommand::Info { name } => info(global, cluster, &name),
        ImageCommand::Resize { name, size, shrink, force, consent } => {
            resize(global, cluster, &name, size.for_image(), Shrink { allowed: shrink, force }, consent)
        }
        ImageCommand::Set { name, iops, bandwidth, burst } => {
            let was = cluster.image(&name)?.limits;
            let limits = Limits {
                iops: iops.unwrap_or(was.iops),
                bytes_per_second: bandwidth.map_or(was.bytes_per_second, |bandwidth| bandwidth.0),
                burst_s: burst.unwrap_or(was.burst_s),
            };
            let image = cluster.limit_image(&name, limits)?;
            output::done(global, &format!("image {name}: {}", in_words(&image.limits)))
        }
        ImageCommand::Rm { name, force, consent } => remove(global, cluster, &name, force, consent),
        ImageCommand::Import(args) => import::run(global, cluster, &args),
        ImageCommand::Export(args) => export::run(global, cluster, &args),
    }
}

/// What limits say, for a person.
pub(super) fn in_words(limits: &Limits) -> String {
    let mut words = Vec::new();
    if limits.iops > 0 {
        words.push(format!("{} operations/s", limits.iops));
    }
    if limits.bytes_per_second > 0 {
        words.push(format!("{}/s", ByteSize(limits.bytes_per_second)));
    }
    match limits.burst_s.max(1) {
        _ if words.is_empty() => return "no limits".to_owned(),
        1 => {}
        seconds => words.push(format!("bursts of {seconds} s")),
    }
    words.join(", ")
}

fn create(
    global: &Global,
    cluster: &mut Cluster,
    name: &str,
    pool: &str,
    size: ByteSize,
) -> Result<(), CliError> {
    let size = size.for_image();
    let image = cluster.create_image(name, pool, size.0)?;
    if global.json {
        return output::json(&image);
    }
    output::line(&format!("image {name} created: number {}, {}", image.id, size.exact()))
}

/// An image as `ls` and `info` show it.
#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    image: &'a Image,
    state: ImageState,
    /// Who has it open.
    users: Vec<&'a ImageUser>,
    /// Nodes whose clients are not among the users.
    nodes_not_asked: &'a [Silent],
}

impl<'a> Shown<'a> {
    fn new(image: &'a Image, users: &'a Users) -> Self {
        let (state, nodes_not_asked) = (image.state(), users.silent.as_slice());
        Self { image, state, users: users.of(image.id).collect(), nodes_not_asked }
    }

    fn users_in_short(&self) -> String {
        match self.users.as_slice() {
            [] if self.nodes_not_asked.iter().any(Silent::may_hide_users) => "?".to_owned(),
            [] => "-".to_owned(),
            [one] => users::in_short(one),
            [first, more @ ..] => format!("{}+{}", users::in_short(first), more.len()),
        }
    }

    /// What is to be done about an import or a removal that nobody goes on with.
    fn advice(&self) -> Option<String> {
        let Image { name, .. } = self.image;
        if !self.users.is_empty() || self.nodes_not_asked.iter().any(Silent::may_hide_users) {
            return None;
        }
        let rm = format!("`drystone image rm {}`", last_word(name));
        match self.state {
            ImageState::Ready | ImageState::Trashed => None,
            ImageState::Importing => Some(format!(
                "the import of {name} was cut off: {rm} removes what it left, `drystone image import --again` does \
                 that and imports it anew"
            )),
            ImageState::Removing => Some(format!("the removal of {name} was cut off: {rm} finishes it")),
        }
    }
}

/// A name as the last word of a command that a person can paste.
pub(super) fn last_word(name: &str) -> String {
    let dash = if name.starts_with('-') { "-- " } else { "" };
    format!("{dash}{}", quoted(name))
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), CliError> {
    let images = cluster.images()?;
    let users = users::ask(global, cluster, None, Asked::Live)?;
    let shown: Vec<Shown> = images.iter().map(|image| Shown::new(image, &users)).collect();
    if global.json {
        return output::json(&shown);
    }
    let pools = cluster.pools()?;
    let mut table = Table::new(&["NAME", ">NUMBER", "POOL", ">SIZE", "OPEN BY", "STATE"]);
    for line in &shown {
        let image = line.image;
        let pool = pools.iter().find(|pool| pool.id == image.pool);
        table.row([
            image.name.clone(),
            image.id.to_string(),
            pool.map_or_else(|| image.pool.to_string(), |pool| pool.name.clone()),
            ByteSize(image.disk_bytes()).to_string(),
            line.users_in_short(),
            line.state.to_string(),
        ]);
    }
    table.print()?;
    users.silent.iter().filter(|silent| silent.may_hide_users()).for_each(|s| output::aside(&s.to_string()));
    shown.iter().filter_map(Shown::advice).for_each(|advice| output::aside(&advice));
    Ok(())
}

fn info(global: &Global, cluster: &mut Cluster, name: &str) -> Result<(), CliError> {
    let image = cluster.image(name)?;
    let users = users::ask(global, cluster, Some(image.id), Asked::Live)?;
    let shown = Shown::new(&image, &users);
    if global.json {
        return output::json(&shown);
    }
    let pools = cluster.pools()?;
    let pool = pools.iter().find(|pool| pool.id == image.pool);
    let pool_name = pool.map_or("?", |pool| pool.name.as_str());
    output::line(&format!(
        "name     {}\nnumber   {}\npool     {} (number {})\nsize     {} ({} bytes)\nobjects  {} at most\nstate    {}",
        image.name,
        image.id,
        pool_name,
        image.pool,
        ByteSize(image.disk_bytes()),
        image.disk_bytes(),
        image.size_bytes.div_ceil(wire::OBJECT_BYTES as u64),
        shown.state,
    ))?;
    if !image.limits.is_none() {
        output::line(&format!("limits   {}", in_words(&image.limits)))?;
    }
    for user in &shown.users {
        output::line(&format!("open     {}", Described(user)))?;
    }
    users.silent.iter().filter(|silent| silent.may_hide_users()).for_each(|s| output::aside(&s.to_string()));
    shown.advice().iter().for_each(|advice| output::aside(advice));
    Ok(())
}

fn pace<'a>(bar: &'a ProgressBar, stop: &'a Stop) -> Pace<'a> {
    Pace { depth: DEFAULT_DEPTH.into(), bar, stop, patience: None }
}

fn moved_line(global: &Global, what: &str, moved: Moved) -> Result<(), CliError> {
    if global.json {
        return output::json(&moved);
    }
    let (data, total) = (ByteSize(moved.data_bytes), ByteSize(moved.total_bytes));
    output::line(&format!("{what}: {total}, of which {data} are not zero"))
}

fn stop() -> Result<Stop, CliError> {
    Stop::on_signals().map_err(|source| CliError::Io { what: "catch signals".into(), source })
}

/// A bar on standard error; indicatif hides it where that is no terminal.
fn progress(global: &Global, bytes: u64, verb: &'static str) -> ProgressBar {
    if global.json {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(
        "{msg} {bar:32} {bytes}/{total_bytes} {binary_bytes_per_sec} {eta} left",
    )
    .unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(bytes).with_style(style).with_message(verb)
}
