//! `drystone map`: images as block devices of this host, through the kernel's NBD client and the service of `drystone attach`, or
//! through the kernel's ublk driver.
//!
//! `export` asks the service for an image, `kernel` makes a device of the connection, over `netlink`. `served` serves devices of
//! the ublk driver. `device` knows what the kernel shows of devices: a device bears its image's identity, so that is never
//! guessed. `record` has names and links, `watch` is the program that connects devices again and serves, with its `monitor`, and
//! `unmap` gives them back. `fence` keeps a device from going on with an image that is not the one it had.

mod device;
pub mod export;
mod fence;
mod kernel;
mod monitor;
mod netlink;
pub mod problem;
pub mod record;
pub mod served;
pub mod unmap;
mod watch;

use super::Global;
use super::disk_add::{absolute, cluster_id};
use crate::cluster::Cluster;
use crate::deadline::Deadline;
use crate::error::CliError;
use crate::output::{self, Table};
use crate::units::ByteSize;
use clap::{Args, Subcommand, ValueEnum};
use client::AdminError;
use device::{Backend, Device, Driver};
use kernel::Kernel;
use problem::MapError;
use record::{Record, Store};
use serde::Serialize;
use served::Fitness;
use std::path::{Path, PathBuf};
use std::time::Duration;
use wire::ClusterId;

/// Where the service listens.
const SOCKET: &str = "/run/drystone/nbd.sock";

/// How long the program that serves may take to make a device.
const SERVED_LIMIT: Duration = Duration::from_secs(30);
/// How often it is looked for.
const LOOK: Duration = Duration::from_millis(20);

/// Makes an image a block device of this host and prints its path. `drystone attach` must run here.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, arg_required_else_help = true)]
#[command(after_help = "Examples:
  drystone map vm1                  prints /dev/drystone/ssd/vm1: the pool, and the image
  drystone map vm1 --persist        also after each restart of this host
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
    /// The unix socket of `drystone attach`
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
    /// What makes the device in the kernel [default: nbd]
    #[arg(long, value_name = "NAME")]
    pub driver: Option<DriverName>,
}

/// A driver, as people name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum DriverName {
    /// The kernel's NBD client: needs `drystone attach`
    Nbd,
    /// The kernel's ublk driver, which is faster: needs `drystone map watch`
    Ublk,
}

/// What else there is to do.
#[derive(Subcommand, Debug)]
pub enum MapCommand {
    /// List images that are mapped on this host, or will be after a restart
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
    },
}

/// Runs the command.
pub fn run(global: &Global, args: &MapArgs) -> Result<(), CliError> {
    let store = Store::of_host();
    match (&args.command, &args.image) {
        (Some(MapCommand::Ls { image, no_users }), _) => ls(global, &store, image.as_deref(), *no_users),
        (Some(MapCommand::Watch { replace }), _) => watch::run(global, &store, *replace),
        (None, Some(image)) => map(global, &store, image, args),
        (None, None) => Err(CliError::Refused {
            what: "map".into(),
            why: "no image is named; `drystone image ls` shows what there is".into(),
        }),
    }
}

fn only_root(what: &'static str) -> Result<(), MapError> {
    if rustix::process::geteuid().is_root() { Ok(()) } else { Err(MapError::NotRoot(what)) }
}

fn map(global: &Global, store: &Store, image: &str, args: &MapArgs) -> Result<(), CliError> {
    only_root("map images")?;
    let (socket, driver) = (absolute(&args.socket)?, choose(store, args.driver)?);
    let mut directory = Directory::connect(global, store)?;
    let image = &directory.cluster.without_pool(image)?;
    let mapped = directory.map(store, image, &socket, driver)?;
    if args.persist {
        store.keep_lasting(&mapped.record)?;
    }
    if !store.is_watched() {
        output::aside(
            "note: nothing connects the device again when drystone-attach is restarted, or maps it after a restart of \
             this host: systemctl enable --now drystone-map",
        );
    }
    let path = mapped.path.display().to_string();
    if global.json {
        output::json(&serde_json::json!({ "image": image, "path": path, "device": mapped.device }))
    } else {
        output::line(&path)
    }
}

/// The driver for a new device.
fn choose(store: &Store, wanted: Option<DriverName>) -> Result<Driver, MapError> {
    let fitness = || crate::doctor::running_kernel().map_or(Fitness::Unfit, served::fitness);
    match wanted {
        Some(DriverName::Nbd) => Ok(Driver::Nbd),
        Some(DriverName::Ublk) if fitness() == Fitness::Unfit => Err(MapError::UnfitKernel),
        Some(DriverName::Ublk) if !store.is_served() => Err(MapError::NobodyServes),
        Some(DriverName::Ublk) => Ok(Driver::Ublk),
        // What was mapped without a choice may be shared with other hosts, or with programs of this one.
        None => Ok(Driver::Nbd),
    }
}

/// An image that is a device.
struct Mapped {
    record: Record,
    device: Device,
    path: PathBuf,
}

/// The cluster, asked for images' identities.
struct Directory {
    cluster: Cluster,
    id: ClusterId,
}

impl Directory {
    /// The cluster that was named, or else that of the service.
    fn connect(global: &Global, store: &Store) -> Result<Self, CliError> {
        let cluster = global.cluster.clone().or_else(|| store.service_cluster());
        let mut cluster = Cluster::connect(&Global { cluster, ..global.clone() })?;
        let id = cluster_id(&mut cluster)?;
        Ok(Self { cluster, id })
    }

    /// The identity of the image that has this name now.
    fn backend(&mut self, image: &str) -> Result<Backend, CliError> {
        self.find(image).map(|(_, backend)| backend)
    }

    fn find(&mut self, name: &str) -> Result<(placement::Image, Backend), CliError> {
        let (image, snapshot) = self.cluster.resolve(name)?;
        let backend = Backend::of(self.id, image.id).at(snapshot.map(|snapshot| snapshot.lineage.layer));
        Ok((image, backend))
    }

    /// Records an image, and what is to make a device of it.
    fn describe(&mut self, name: &str, socket: &Path, driver: Driver) -> Result<(Backend, Record), CliError> {
        let (image, backend) = self.find(name)?;
        let pools = self.cluster.pools()?;
        let pool = pools.into_iter().find(|pool| pool.id == image.pool);
        let pool =
            pool.ok_or_else(|| CliError::NotFound { kind: "pool", name: image.pool.to_string() })?.name;
        let record = Record { image: name.to_owned(), pool, socket: socket.to_owned(), driver };
        Ok((backend, record))
    }

    fn refuse_fenced(&mut self, store: &Store, backend: &Backend, name: &str) -> Result<(), CliError> {
        if self.is_fenced(store, backend)? { Err(MapError::Fenced(name.to_owned()).into()) } else { Ok(()) }
    }

    /// Services refuse in words only. Those that name the image's holder become an error that programs can match.
    fn explain(&mut self, backend: &Backend, name: &str, error: CliError) -> CliError {
        let CliError::Map(MapError::Refused { why, .. } | MapError::Served(why)) = &error else {
            return error;
        };
        let Ok(Some(placement::Hold { program, since_ms, .. })) = self.hold(backend) else { return error };
        let source =
            AdminError::Held { host: program.host, pid: program.pid, program: program.program, since_ms };
        match why.contains(&source.to_string()) {
            true => CliError::Admin { what: format!("use image '{name}'"), source },
            false => error,
        }
    }

    /// Makes an image a device, or connects the device that it is.
    fn map(&mut self, store: &Store, name: &str, socket: &Path, driver: Driver) -> Result<Mapped, CliError> {
        let (backend, mut record) = self.describe(name, socket, driver)?;
        let old = device::find(&backend);
        record.driver = old.map_or(driver, |device| device.driver);
        self.refuse_fenced(store, &backend, name)?;
        if record.driver == Driver::Ublk {
            return wait_for_server(store, &backend, record)
                .map_err(|error| self.explain(&backend, name, error));
        }
        let mut kernel = Kernel::open()?;
        let export = export::open(export::connect(socket)?, socket, name)
            .map_err(|error| self.explain(&backend, name, error.into()))?;
        self.check_name(&backend, name)?;
        self.refuse_fenced(store, &backend, name)?;
        let first = export.is_writable().then(|| self.first_hold(&backend)).transpose()?;
        let generation = self.shown_generation(store, &backend)?;

        let _lock = store.lock()?;
        // Before there is a device, so that none is without a name.
        store.keep(&backend, &record)?;
        let old = device::find(&backend);
        store.keep_first_hold(&backend, old.and(store.first_hold(&backend)).or(first))?;
        store.keep_generation(&backend, generation)?;
        let device = match old {
            Some(device) => {
                kernel.reconnect(device, &export, &backend)?;
                device
            }
            None => match kernel.connect(&export, &backend) {
                Ok(device) => device,
                Err(error) => {
                    store.forget(&backend, None)?;
                    return Err(error.into());
                }
            },
        };
        let path = store.link(&record, device)?;
        device::announce(device);
        Ok(Mapped { record, device, path })
    }
}

/// Has the program that serves make an image a device.
fn wait_for_server(store: &Store, backend: &Backend, record: Record) -> Result<Mapped, CliError> {
    store.tell(backend, None)?;
    store.keep(backend, &record)?;
    let (path, deadline) = (store.link_path(&record)?, Deadline::after(SERVED_LIMIT));
    loop {
        if let Some(device) = device::find(backend).filter(|device| Device::at(&path) == Some(*device)) {
            return Ok(Mapped { record, device, path });
        }
        let why = store.told(backend);
        if let Some(why) = why.or_else(|| deadline.passed().then(|| "nobody has served it in time".into())) {
            store.forget(backend, Some(&record))?;
            return Err(MapError::Served(why).into());
        }
        std::thread::park_timeout(LOOK);
    }
}

/// A line of the list.
#[derive(Serialize)]
struct Line {
    image: String,
    path: Option<PathBuf>,
    device: Option<Device>,
    size_bytes: u64,
    persist: bool,
    /// `None`: nobody has looked.
    used: Option<Vec<String>>,
}

fn ls(global: &Global, store: &Store, only: Option<&str>, no_users: bool) -> Result<(), CliError> {
    let running = store.all_running();
    let mut lines: Vec<Line> = Vec::new();
    for (device, backend) in device::ours() {
        let record = running.iter().find_map(|(found, record)| (*found == backend).then_some(record));
        // A device whose record is lost has its identity still.
        let image = record.map_or_else(|| backend.as_str().to_owned(), |record| record.image.clone());
        lines.push(Line {
            path: record.and_then(|record| store.link_path(record).ok()),
            device: Some(device),
            size_bytes: device::size_bytes(device),
            persist: store.is_lasting(&image),
            used: None,
            image,
        });
    }
    for record in store.all_lasting() {
        if !lines.iter().any(|line| line.image == record.image) {
            let (image, path) = (record.image, None);
            lines.push(Line { image, path, device: None, size_bytes: 0, persist: true, used: None });
        }
    }
    lines.retain(|line| only.is_none_or(|only| line.image == only));
    if !no_users {
        let users = device::users_of(lines.iter().filter_map(|line| line.device));
        for line in &mut lines {
            let own = line.device.and_then(|device| users.get(&device));
            line.used = Some(own.into_iter().flatten().map(ToString::to_string).collect());
        }
    }
    if global.json {
        return output::json(&lines);
    }
    let mut table = Table::new(&["IMAGE", "PATH", "DEVICE", ">SIZE", "PERSIST", "USED"]);
    for line in lines {
        let path = line.path.map_or_else(|| "-".into(), |path| path.display().to_string());
        let device = line.device.map_or_else(|| "not mapped".into(), |device| device.to_string());
        let persist = if line.persist { "yes" } else { "no" }.to_owned();
        let used = match line.used {
            None => "-".to_owned(),
            Some(used) if used.is_empty() => "no".to_owned(),
            Some(used) => used.join(", "),
        };
        table.row([line.image, path, device, ByteSize(line.size_bytes).to_string(), persist, used]);
    }
    table.print()
}
