//! `drystone attach reconnect`: the clients of a grown image learn its size.

use crate::cmd::Global;
use admin::Error;
use clap::Args;
use host::service::SOCKET;
use std::path::PathBuf;

/// Which image, at which service.
#[derive(Args, Debug)]
#[command(after_help = "Example, on the virtual machine's host:
  drystone image resize vm1 --size 20GiB
  drystone attach reconnect vm1
Then let the guest read from the disk, and tell QEMU the size with its command block_resize, or with `virsh blockresize`.

Each NBD connection that was made before the image grew is closed at its next request. QEMU needs reconnect-delay, which
`drystone attach show` sets: without it the guest gets an I/O error. Other images, mapped devices and vhost-user are left alone.")]
pub struct ReconnectArgs {
    /// The image's name
    pub image: String,
    /// The service's unix socket
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
}

/// Runs the command.
pub fn run(global: &Global, ReconnectArgs { image, socket }: &ReconnectArgs) -> Result<(), Error> {
    host::reconnect::run(socket, image)?;
    global.done(&format!("{image}: clients that have an older size reconnect with their next request"))
}
