//! `drystone attach show`: what to paste so that a program uses an image.

use crate::cmd::Global;
use admin_cluster::standalone::start_attach;
use admin_cluster::units::ByteSize;
use attach_service::Error;
use attach_service::recipe::{self, SocketPlace, Wish};
use attach_service::snippets::qemu::{Qemu, Version, version};
use attach_service::snippets::{self, Credentials, Server, names};
use clap::{Args, ValueEnum};
use cli_output as output;
use std::path::PathBuf;

/// Which image, for whom.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  qemu-system-x86_64 -accel kvm $(drystone attach show vm1 --memory 4GiB)
  drystone attach show vm1 --no-vhost-user
  drystone attach show vm1 --for libvirt-vhost-user > disk.xml && virsh attach-device guest disk.xml --persistent
  qemu-img info \"$(drystone attach show vm1 --for nbd)\"

Without --for it prints flags for the fastest way that this host's QEMU, kernel and service allow, and says why on standard error.
For vhost-user it asks the service for the image's socket, as `drystone attach socket add` does. If QEMU ends with
\"Protocol error\", run this again: it says why the machine was refused.")]
pub struct ShowArgs {
    /// The image's name, or IMAGE@SNAPSHOT
    pub image: String,
    /// Print NBD's XML also for a libvirt before 9.2, whose guests get I/O errors when the service restarts
    #[arg(long)]
    accept_io_errors: bool,
    /// Who is to use it: qemu gets flags, libvirt XML, fio a command that reads, nbd the address that nbdinfo, nbdcopy and
    /// qemu-img take, vhost-user flags for QEMU, libvirt-vhost-user XML [default: the best flags for QEMU]
    #[arg(long = "for", value_name = "PROGRAM")]
    pub program: Option<Program>,
    /// Also print the flags for this much memory, which vhost-user needs to be shared
    #[arg(long, value_name = "SIZE", conflicts_with = "program")]
    pub memory: Option<ByteSize>,
    /// Print the best way that keeps QEMU's block jobs, and needs no shared memory
    #[arg(long, conflicts_with = "program")]
    pub no_vhost_user: bool,
    /// Do not ask the service for a vhost-user socket: the text is for another host
    #[arg(long)]
    pub no_socket: bool,
    /// The service's unix socket; DRYSTONE_NBD_SOCKET sets the default
    #[arg(long, value_name = "PATH", default_value_os_t = super::default_socket())]
    pub socket: PathBuf,
    /// The service's address, for programs on other hosts
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "socket", value_parser = host_and_port)]
    pub tcp: Option<(String, u16)>,
    /// For a service with --tls-psk: the file that has the key on the program's host. QEMU needs it to be named keys.psk
    #[arg(long, value_name = "FILE", requires = "tcp")]
    pub tls_psk: Option<PathBuf>,
    /// Whose key in that file
    #[arg(long, value_name = "USER", default_value = "qemu", requires = "tls_psk")]
    pub tls_user: String,
    /// The folder of the sockets for vhost-user [default: that of the service, or else /run/drystone/vhost-user]
    #[arg(long, value_name = "DIR")]
    pub vhost_user: Option<PathBuf>,
    /// The version of QEMU that gets the flags [default: that of this host, or else the newest]
    #[arg(long, value_name = "MAJOR.MINOR", value_parser = version)]
    pub qemu_version: Option<Version>,
    /// The disk's name in the guest's XML
    #[arg(long, value_name = "DEV", default_value = "vda")]
    pub target: String,
    /// Print an export name that is refused once the image is rolled back or another one has its name [default: true for qemu
    /// and libvirt with --tcp]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub pin: Option<bool>,
}

/// A program that uses images.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Program {
    /// Flags for a QEMU command line, by NBD
    Qemu,
    /// A disk for a guest's XML, by NBD
    Libvirt,
    /// A command
    Fio,
    /// An address
    Nbd,
    /// Flags for a QEMU command line, by vhost-user
    VhostUser,
    /// A disk for a guest's XML, by vhost-user
    LibvirtVhostUser,
}

impl ShowArgs {
    fn names_vhost_user(&self) -> bool {
        matches!(self.program, Some(Program::VhostUser | Program::LibvirtVhostUser))
    }

    fn qemu(&self) -> Qemu {
        self.qemu_version.map_or_else(Qemu::installed, Qemu::of_version)
    }

    fn place(&self) -> SocketPlace<'_> {
        SocketPlace {
            service: self.tcp.is_none().then_some(&self.socket),
            dir: self.vhost_user.as_deref(),
            may_add: !self.no_socket,
        }
    }
}

fn host_and_port(text: &str) -> Result<(String, u16), String> {
    let (host, port) = text.rsplit_once(':').ok_or("not HOST:PORT")?;
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let port = port.parse().map_err(|_| format!("'{port}' is not a port"))?;
    if host.is_empty() { Err("the host is missing".to_owned()) } else { Ok((host.to_owned(), port)) }
}

/// The export name that is printed.
fn export(global: &Global, args: &ShowArgs, image: &str) -> Result<String, admin_cluster::Error> {
    let reconnects =
        args.tcp.is_some() && matches!(args.program, None | Some(Program::Qemu | Program::Libvirt));
    match args.pin {
        Some(true) if args.names_vhost_user() => {
            let why = "vhost-user has no export names; the service recognises its machines without";
            Err(admin_cluster::Error::refused(format!("pin {image}"), why))
        }
        Some(true) => names::pinned(&global.contact(), image),
        None if reconnects => names::pinned(&global.contact(), image).or_else(|error| {
            output::aside(&format!(
                "note: the export name has no pin, so a machine that reconnects gets whatever has the name by then: {error}"
            ));
            Ok(image.to_owned())
        }),
        Some(false) | None => Ok(image.to_owned()),
    }
}

/// Runs the command.
pub fn run(global: &Global, args: &ShowArgs) -> Result<(), Error> {
    let image = &super::without_pool(global, &args.image)?;
    names::check(&global.contact(), image, args.names_vhost_user(), global)?;
    let server = &match &args.tcp {
        Some((host, port)) => Server::Inet { host: host.clone(), port: port.to_string() },
        None => Server::at(&args.socket)?,
    };

    let export = &export(global, args, image)?;
    let tls = args.tls_psk.as_deref().map(|file| Credentials::new(file, &args.tls_user)).transpose()?;
    let Some(program) = args.program else {
        let wish = Wish {
            image,
            export,
            server,
            tls: tls.as_ref(),
            place: args.place(),
            allows_vhost_user: !args.no_vhost_user,
            memory_bytes: args.memory.map(|size| size.0),
            qemu: &args.qemu(),
        };
        let recipe = wish.best(&global.contact(), global)?;
        global.either(&recipe.flags, &recipe.flags)?;
        global.remark(&recipe.notes);
        return Ok(());
    };

    let text = match program {
        Program::Libvirt | Program::Fio | Program::VhostUser | Program::LibvirtVhostUser if tls.is_some() => {
            return Err(Error::refused(
                format!("show {image} with TLS"),
                "only qemu and nbd can be told of a pre-shared key; for the others, run `drystone attach` on their host",
            ));
        }
        Program::Qemu => snippets::qemu(export, server, tls.as_ref())?,
        Program::Libvirt => {
            // With --tcp, the guest runs under another host's libvirt.
            if args.tcp.is_none() && !args.accept_io_errors {
                snippets::check_libvirt(image)?;
            }
            snippets::libvirt(export, server, &args.target)
        }
        Program::LibvirtVhostUser => {
            snippets::libvirt_vhost_user(image, &socket_dir(global, args, image), &args.target)?
        }
        Program::Fio => snippets::fio(export, server),
        Program::Nbd => snippets::uri(export, server, tls.as_ref()),
        Program::VhostUser => snippets::vhost_user(image, &socket_dir(global, args, image), &args.qemu())?,
    };
    global.remark(missing_service(args));
    Ok(global.either(&text, &text)?)
}

/// The directory of the image's vhost-user socket. The text may be meant for later, so a socket that cannot be had is only noted.
fn socket_dir(global: &Global, args: &ShowArgs, image: &str) -> PathBuf {
    let (dir, prepared) = args.place().prepare(image);
    match prepared {
        Ok(()) => global.remark(args.place().refusals(image)),
        Err(error) => global.remark([format!("note: {}", recipe::explained(&error))]),
    }
    dir
}

/// Says how to start the service, if the printed text needs NBD of one on this host that does not run.
fn missing_service(args: &ShowArgs) -> Option<String> {
    let is_missing =
        args.tcp.is_none() && !args.names_vhost_user() && attach_service::usage::is_stopped(&args.socket);
    is_missing.then(|| {
        format!("note: no service listens at {}; `{}` starts it", args.socket.display(), start_attach())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_read_and_written_in_both_families() {
        for (given, said) in [("h1:10809", "nbd://h1:10809/i"), ("[fe80::1]:7", "nbd://[fe80::1]:7/i")] {
            let (host, port) = host_and_port(given).unwrap();
            assert_eq!(snippets::uri("i", &Server::Inet { host, port: port.to_string() }, None), said);
        }

        assert!(
            host_and_port("h1").is_err() && host_and_port(":1").is_err() && host_and_port("h:x").is_err()
        );
    }
}
