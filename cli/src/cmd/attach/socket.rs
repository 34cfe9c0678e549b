//! `drystone attach socket`: which images have vhost-user sockets on this host.

use crate::cmd::{Global, Table, yes_no};
use admin_cluster::plan::Plan;
use attach_service::snippets::names;
use attach_service::{Error, control};
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};

/// What is done with the sockets.
#[derive(Subcommand, Debug)]
pub enum SocketCommand {
    /// Give an image and its protected snapshots sockets on this host, and print the path
    #[command(after_help = "Example, on the host to which a virtual machine is to migrate:
  drystone attach socket add vm1

`drystone attach show` and the libvirt hook do this by themselves. The sockets stay through restarts, until the image is removed or
renamed. They do not hold the image.")]
    Add {
        /// Which image.
        #[command(flatten)]
        args: ImageArgs,
        /// Then fail, with the reason, if a machine that starts now would be refused
        #[arg(long, conflicts_with = "dry_run")]
        check: bool,
    },
    /// Remove the sockets of an image that no program on this host uses
    #[command(after_help = "Example:
  drystone attach socket rm vm1")]
    Rm(ImageArgs),
    /// List the sockets
    #[command(after_help = "Example:
  drystone attach socket ls")]
    Ls {
        /// The service's unix socket; DRYSTONE_NBD_SOCKET sets the default
        #[arg(long, value_name = "PATH", default_value_os_t = super::default_socket())]
        socket: PathBuf,
    },
}

/// Which image, at which service.
#[derive(Args, Debug)]
pub struct ImageArgs {
    /// The image's name, or IMAGE@SNAPSHOT
    pub image: String,
    /// The service's unix socket; DRYSTONE_NBD_SOCKET sets the default
    #[arg(long, value_name = "PATH", default_value_os_t = super::default_socket())]
    pub socket: PathBuf,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Runs the command.
pub fn run(global: &Global, command: &SocketCommand) -> Result<(), Error> {
    match command {
        SocketCommand::Add { args, check } => {
            add(global, args, if *check { control::add_checked } else { control::add })
        }
        SocketCommand::Rm(args) => remove(global, args),
        SocketCommand::Ls { socket } => {
            let sockets = control::list(socket)?;
            Ok(global.either(&sockets, &table(&sockets))?)
        }
    }
}

fn add(
    global: &Global,
    args: &ImageArgs,
    request: fn(&Path, &str) -> Result<PathBuf, Error>,
) -> Result<(), Error> {
    let image = &super::without_pool(global, &args.image)?;
    names::check(&global.contact(), image, true, global)?;

    if args.dry_run {
        control::list(&args.socket)?;
        let effect = "virtual machines on this host can use it by vhost-user";
        return Ok(global.show_plan(&Plan::with(format!("add the socket of {image}"), [effect]))?);
    }

    let path = request(&args.socket, image)?.display().to_string();
    Ok(global.either(&serde_json::json!({ "image": image, "path": path }), &path)?)
}

fn remove(global: &Global, args: &ImageArgs) -> Result<(), Error> {
    let image = &super::without_pool(global, &args.image)?;
    control::remove(&args.socket, image, args.dry_run)?;

    let effect = "this host keeps no sockets for the image and its snapshots";
    if args.dry_run {
        return Ok(global.show_plan(&Plan::with(format!("remove the socket of {image}"), [effect]))?);
    }
    Ok(global.done(&format!("{image}: {effect}"))?)
}

fn table(sockets: &[control::Socket]) -> String {
    if sockets.is_empty() {
        return "no image has a vhost-user socket".to_owned();
    }

    Table::of(sockets)
        .with("IMAGE", |socket| &socket.image)
        .with("PATH", |socket| socket.path.display())
        .with("LISTENING", |socket| yes_no(socket.listening))
        .with("USED", |socket| yes_no(socket.used))
        .text()
}
