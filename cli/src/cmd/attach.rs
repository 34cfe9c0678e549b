//! `drystone attach`: images for programs that speak NBD, until told to stop. `show` says how those are told of an image, `top`
//! what they do with it, and `admit` prepares a live migration.

mod admit;
mod reconnect;
mod show;
mod top;

use super::Global;
use clap::{Args, Subcommand};
use client::OpenMode;
use host::Error;
use host::service::{self, MACHINES, SOCKET, Settings};
use show::ShowArgs;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Serves images to QEMU, libvirt, fio and whatever else speaks NBD. The name of an export is that of the image.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:
  drystone --cluster 10.0.0.1:7700 attach
  drystone attach show vm1 --for qemu          the flags to paste
  nbdinfo \"$(drystone attach show vm1 --for nbd)\"

It serves until SIGTERM or Ctrl-C. Whoever may write to the socket may read and change every image.")]
pub struct AttachArgs {
    /// Something else than serving
    #[command(subcommand)]
    pub command: Option<AttachCommand>,
    /// The unix socket at which clients connect
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
    /// Also listen on TCP. Without --tls-psk there is no encryption and no password: for a network of trusted hosts only
    #[arg(long, env = "DRYSTONE_ATTACH_LISTEN", value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Clients over TCP must use TLS with a key of this file, which has lines of USER:HEXKEY. Changes count within a second
    #[arg(long, env = "DRYSTONE_TLS_PSK", value_name = "FILE")]
    pub tls_psk: Option<PathBuf>,
    /// Also serve virtual machines by vhost-user-blk: a socket for each image, in this folder
    #[arg(long, value_name = "DIR", num_args = 0..=1, default_missing_value = MACHINES, require_equals = true)]
    #[arg(conflicts_with_all = ["read_only", "shared"])]
    pub vhost_user: Option<PathBuf>,
    /// Also serve metrics for Prometheus, at http://IP:PORT/metrics
    #[arg(long, value_name = "IP:PORT")]
    pub metrics: Option<SocketAddr>,
    /// Requests to that address need the bearer token in this file
    #[arg(long, env = admin::scrape::TOKEN_VARIABLE, value_name = "FILE")]
    pub metrics_token_file: Option<PathBuf>,
    /// Let nobody change images
    #[arg(long)]
    pub read_only: bool,
    /// Let other hosts change an image at the same time: for cluster file systems
    #[arg(long, conflicts_with = "read_only")]
    pub shared: bool,
    /// Take the place of the service that runs at this socket: an upgrade without systemd. Clients see a pause
    #[arg(long)]
    pub replace: bool,
}

/// What else there is to do.
#[derive(Subcommand, Debug)]
pub enum AttachCommand {
    /// Print how a program is told of an image
    Show(ShowArgs),
    /// Show what is done with the images of this host, every second
    Top(top::TopArgs),
    /// Let another host attach an image for a live migration: it has it with its first write
    Admit(admit::AdmitArgs),
    /// Make this host's NBD clients of a grown image connect again, so that they learn its size
    Reconnect(reconnect::ReconnectArgs),
}

/// Runs the command.
pub fn run(global: &Global, args: &AttachArgs) -> Result<(), Error> {
    match &args.command {
        Some(AttachCommand::Show(args)) => Ok(show::run(global, args)?),
        Some(AttachCommand::Top(args)) => Ok(top::run(global, args)?),
        Some(AttachCommand::Admit(args)) => Ok(admit::run(global, args)?),
        Some(AttachCommand::Reconnect(args)) => Ok(reconnect::run(global, args)?),
        None => {
            let AttachArgs { listen, metrics, replace, .. } = *args;
            let (socket, vhost_user) = (args.socket.clone(), args.vhost_user.clone());
            let (tls_psk, metrics_token_file) = (args.tls_psk.clone(), args.metrics_token_file.clone());
            let mode = match (args.read_only, args.shared) {
                (true, _) => OpenMode::ReadOnly,
                (_, true) => OpenMode::ReadWrite,
                _ => OpenMode::Exclusive,
            };
            service::serve(
                &global.contact(),
                &Settings { socket, listen, tls_psk, vhost_user, metrics, metrics_token_file, mode, replace },
                global,
            )
        }
    }
}
