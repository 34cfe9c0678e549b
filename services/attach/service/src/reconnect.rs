//! NBD tells an image's size only to new connections, so a running QEMU is made to connect again.

use admin_cluster::Error;
use admin_cluster::standalone::start_attach;
use attach_nbd::proto::{self, answer, option};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use wire::fields::Fields;

/// How long the service may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// Length of the service's greeting and of the header of its answer, which ends with the answer's kind and length.
const ANSWER_BYTES: usize = 18 + 20;

const NO_CLIENT: &str =
    "no NBD client of this host has it open. Mapped devices and vhost-user get a new size by themselves";

fn refused(image: &str, why: impl Into<String>) -> Error {
    Error::refused(format!("make the clients of {image} reconnect"), why)
}

fn no_service(socket: &Path, error: &io::Error) -> String {
    format!("{}: {error}; does the service run? `{}` starts it", socket.display(), start_attach())
}

/// For a dry run: refuses if there is no service, or if it has no client of the image. The service does not tell of which kind
/// its clients are, so an image that is only mapped passes here.
pub fn check(socket: &Path, image: &str) -> Result<(), Error> {
    UnixStream::connect(socket).map_err(|error| refused(image, no_service(socket, &error)))?;
    if crate::usage::is_open(socket, image)? { Ok(()) } else { Err(refused(image, NO_CLIENT)) }
}

/// Has the service at a socket close, at their next request, the connections that were made before an image grew.
pub fn run(socket: &Path, image: &str) -> Result<(), Error> {
    let why = match ask_option(socket, option::RECONNECT, image) {
        Ok(Some(answer::ACK)) => return Ok(()),
        Ok(Some(answer::ERR_UNKNOWN)) => NO_CLIENT.into(),
        Ok(_) => format!("what listens at {} does not understand the request", socket.display()),
        Err(error) => no_service(socket, &error),
    };
    Err(refused(image, why))
}

/// Sends one of Drystone's own options for an image, and returns the kind of the service's answer.
pub(crate) fn ask_option(socket: &Path, option: u32, image: &str) -> io::Result<Option<u32>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(ANSWER_LIMIT))?;
    let option = [option, image.len() as u32].map(u32::to_be_bytes).concat();
    let flags = proto::FIXED_NEWSTYLE.to_be_bytes();
    stream
        .write_all(&[&flags[..], &proto::OPTION_MAGIC.to_be_bytes(), &option, image.as_bytes()].concat())?;
    let mut answer = [0; ANSWER_BYTES];
    stream.read_exact(&mut answer)?;
    Ok(answer.last_chunk::<8>().and_then(|end| Fields(end).u32()))
}
