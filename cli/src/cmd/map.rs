//! `drystone map` and `unmap`: images as block devices of this host.

use super::{Global, Table, or_dash, yes_no};
use admin_cluster::plan::Plan;
use admin_cluster::units::ByteSize;
use attach_service::Error;
use attach_service::device::Driver;
use attach_service::map::unmap::Condition;
use attach_service::map::{self, DriverChoice, Line, MapRequest, Mapped};
use attach_service::record::Owner;
use attach_service::service::SOCKET;
use clap::{Args, Subcommand, ValueEnum};
use drystone::OpenMode;
use std::path::PathBuf;

/// Makes an image a block device of this host and prints its path. `drystone attach` must run here.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, arg_required_else_help = true)]
#[command(after_help = "Examples:
  drystone map vm1                  prints /dev/drystone/ssd/vm1: the pool, and the image
  drystone map vm1 --persist        also after each restart of this host
  drystone map vm1 --on-demand      holds the image only while the device is open
  drystone map ls
  drystone unmap vm1

Mapping an image again gives the same device.")]
pub struct MapArgs {
    /// Something else than mapping
    #[command(subcommand)]
    pub command: Option<MapCommand>,
    /// The image's name, or IMAGE@SNAPSHOT for a read-only device
    pub image: Option<String>,
    /// Map it again whenever this host has been restarted
    #[arg(long)]
    pub persist: bool,
    /// Hold the image only while somebody has the device open, so that an unused device blocks nothing
    #[arg(long)]
    pub on_demand: bool,
    /// Who needs the device, for `drystone unmap --owner`: any text, or pid:N for as long as that process runs
    #[arg(long, value_name = "NAME")]
    pub owner: Option<Owner>,
    /// Use this command's cluster and key instead of the host's, through an attach service that drystone-map runs
    #[arg(long, conflicts_with_all = ["socket", "driver"])]
    pub own_service: bool,
    /// Let other hosts write at the same time, for a cluster file system. drystone-map runs an attach service for that
    #[arg(long, conflicts_with_all = ["socket", "driver"])]
    pub shared: bool,
    /// Only read, also while another host holds the image. drystone-map runs an attach service for that
    #[arg(long, conflicts_with_all = ["socket", "driver", "shared"])]
    pub read_only: bool,
    /// The unix socket of `drystone attach`
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
    /// What makes the device in the kernel [default: DRYSTONE_MAP_DRIVER, from the environment or /etc/drystone/attach.env; else auto]
    #[arg(long, value_name = "NAME")]
    pub driver: Option<DriverName>,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// A driver, as people name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum DriverName {
    /// The kernel's NBD client: needs `drystone attach`
    Nbd,
    /// The kernel's ublk driver, which is faster: needs `drystone map watch`
    Ublk,
    /// ublk where it can do all that nbd can, and else nbd
    Auto,
}

/// What else there is to do.
#[derive(Subcommand, Debug)]
pub enum MapCommand {
    /// List images that are mapped on this host, or will be after a restart
    #[command(after_help = "Example:
  drystone map ls")]
    Ls {
        /// Only this image, or IMAGE@SNAPSHOT. The list is empty if it is not mapped
        image: Option<String>,
        /// Do not look who uses the devices, which reads the open files and mounts of every process
        #[arg(long)]
        no_users: bool,
    },
    /// Map what is to be mapped, and connect devices again when the service has been restarted: the program of
    /// drystone-map.service
    Watch {
        /// Take the place of the one that runs: an upgrade without systemd. Devices see a pause
        #[arg(long)]
        replace: bool,
        /// For the devices of the ublk driver.
        #[command(flatten)]
        threads: super::attach::ThreadArgs,
    },
}

/// Gives the block device of an image back. It is not mapped again after a restart, either.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone unmap vm1
  drystone unmap /dev/drystone/ssd/vm1")]
pub struct UnmapArgs {
    /// The image's name, or the device's path
    pub image: String,
    /// Also when it is mounted or open: whoever uses it gets errors, and what was not written yet is lost
    #[arg(long)]
    pub force: bool,
    /// Only remove this owner. The device stays while it has other owners, or somebody has it open
    #[arg(long, value_name = "NAME", conflicts_with = "force")]
    pub owner: Option<Owner>,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl MapArgs {
    fn request<'a>(&'a self, image: &'a str) -> MapRequest<'a> {
        let driver = self.driver.map(|name| match name {
            DriverName::Nbd => DriverChoice::Only(Driver::Nbd),
            DriverName::Ublk => DriverChoice::Only(Driver::Ublk),
            DriverName::Auto => DriverChoice::Auto,
        });
        let mode = match self {
            Self { shared: true, .. } => OpenMode::ReadWrite,
            Self { read_only: true, .. } => OpenMode::ReadOnly,
            _ => OpenMode::Exclusive,
        };

        MapRequest {
            image,
            socket: &self.socket,
            driver,
            persist: self.persist,
            on_demand: self.on_demand,
            owner: self.owner.clone().unwrap_or_else(Owner::administrator),
            own_service: self.own_service,
            mode,
        }
    }
}

/// Runs `map`.
pub fn run(global: &Global, args: &MapArgs) -> Result<(), Error> {
    match (&args.command, &args.image) {
        (Some(MapCommand::Ls { image, no_users }), _) => {
            let lines = map::list(image.as_deref(), *no_users);
            global.either(&lines, &table(&lines))?;

            let problem = |line: &Line| Some(format!("{}: {}", line.image, line.problem.as_ref()?));
            global.remark(lines.iter().filter_map(problem));
            Ok(())
        }
        (Some(MapCommand::Watch { replace, threads }), _) => {
            map::watch::run(&global.contact(), *replace, threads.threading(), global)
        }
        (None, Some(image)) if args.dry_run => Ok(global.show_plan(&plan_map(global, image, args)?)?),
        (None, Some(image)) => {
            let Mapped { record, device, path } = map::map(&global.contact(), args.request(image), global)?;
            let path = path.display().to_string();
            Ok(global.either(
                &serde_json::json!({ "image": record.image, "path": path, "device": device }),
                &path,
            )?)
        }
        (None, None) => {
            Err(Error::refused("map", "no image is named; `drystone image ls` shows what there is"))
        }
    }
}

fn plan_map(global: &Global, name: &str, args: &MapArgs) -> Result<Plan, admin_cluster::Error> {
    let (image, _) = global.connect()?.resolve(name)?;
    admin_cluster::files::check_disk(&image.name, "map")?;

    let mut plan = Plan::with(format!("map {name}"), ["it is a block device of this host"]);
    if args.on_demand {
        plan.extend(["the device holds it only while it is open"]);
    }
    if args.persist {
        plan.extend(["it is mapped again after each restart"]);
    }
    Ok(plan)
}

/// Runs `unmap`.
pub fn unmap(global: &Global, args: &UnmapArgs) -> Result<(), Error> {
    let condition = match &args.owner {
        Some(owner) => Condition::LastOwner(owner),
        None if args.force => Condition::Force,
        None => Condition::Unused,
    };

    if args.dry_run {
        map::unmap::check(&args.image, condition)?;

        let effect = "its device is given back, and not mapped again after a restart";
        let mut plan = Plan::with(format!("unmap {}", args.image), [effect]);
        if args.force {
            plan.extend(["whoever uses it gets errors"]);
        }
        if args.owner.is_some() {
            plan.extend(["it stays if it has other owners, or somebody has it open"]);
        }
        return Ok(global.show_plan(&plan)?);
    }
    Ok(global.done(&map::unmap::run(&args.image, condition)?)?)
}

fn table(lines: &[Line]) -> String {
    let in_words = |users: &Vec<String>| if users.is_empty() { "no".to_owned() } else { users.join(", ") };
    Table::of(lines)
        .with("IMAGE", |line| &line.image)
        .with("PATH", |line| or_dash(line.path.as_ref().map(|path| path.display())))
        .with("DEVICE", |line| line.device.map_or("not mapped".into(), |device| device.to_string()))
        .with(">SIZE", |line| ByteSize(line.size_bytes))
        .with("PERSIST", |line| yes_no(line.persist))
        .with("USED", |line| or_dash(line.used.as_ref().map(in_words)))
        .with("ON DEMAND", |line| if line.idle { "idle" } else { yes_no(line.on_demand) })
        .with("OWNERS", |line| or_dash(Some(&line.owners).filter(|owners| !owners.is_empty())))
        .text()
}
