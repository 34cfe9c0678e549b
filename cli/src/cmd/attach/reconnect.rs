//! `drystone attach reconnect`: NBD tells an image's size only to new connections, so a running QEMU is made to connect again.

use crate::cmd::Global;
use admin::Error;
use attach::proto::{self, Fields, answer, option};
use clap::Args;
use host::service::SOCKET;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the service may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// Length of the service's greeting and of the header of its answer, which ends with the answer's kind and length.
const ANSWER_BYTES: usize = 18 + 20;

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
    let why = match ask(socket, image) {
        Ok(Some(answer::ACK)) => {
            let done = format!("{image}: clients that have an older size reconnect with their next request");
            return global.done(&done);
        }
        Ok(Some(answer::ERR_UNKNOWN)) => {
            "no NBD client of this host has it open. Mapped devices and vhost-user get a new size by themselves".into()
        }
        Ok(Some(answer::ERR_UNSUP)) => {
            "the service is older than this command; restarting it makes all its clients reconnect".into()
        }
        Ok(_) => format!("what listens at {} does not understand the request", socket.display()),
        Err(error) => {
            format!("{}: {error}; does the service run? systemctl status drystone-attach", socket.display())
        }
    };
    Err(Error::refused(format!("make the clients of {image} reconnect"), why))
}

/// The kind of the service's answer.
fn ask(socket: &Path, image: &str) -> io::Result<Option<u32>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_LIMIT))?;
    let option = [option::RECONNECT, image.len() as u32].map(u32::to_be_bytes).concat();
    let flags = proto::FIXED_NEWSTYLE.to_be_bytes();
    stream
        .write_all(&[&flags[..], &proto::OPTION_MAGIC.to_be_bytes(), &option, image.as_bytes()].concat())?;
    let mut answer = [0; ANSWER_BYTES];
    stream.read_exact(&mut answer)?;
    Ok(answer.last_chunk::<8>().and_then(|end| Fields(end).u32()))
}
