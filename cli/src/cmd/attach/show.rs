//! `drystone attach show`: what to paste so that a program uses an image.

use crate::cmd::Global;
use crate::output;
use admin::Error;
use admin::cluster::{Cluster, addresses};
use clap::{Args, ValueEnum};
use client::{Options, Pin};
use host::service::{MACHINES, SERIAL_LABEL, SOCKET, SOCKET_PATH_MAX, socket_of};
use local::vhost::{QUEUES, SERIAL_BYTES};
use meta::admin::quoted;
use placement::{Image, key};
use serde::Serialize;
use std::fmt::Write;
use std::path::PathBuf;
use std::process::Command;

/// Seconds for which a virtual machine's requests wait for the service to come back before they fail.
const RECONNECT_S: u32 = 300;
/// Seconds for which a virtual machine that starts waits for the service: a host's first minute.
const OPEN_S: u32 = 60;
/// How long the cluster may take to say whether there is such an image, in milliseconds.
pub(super) const ASK_MS: u64 = 2_000;
/// Longest name of a block node in QEMU.
const NODE_NAME_MAX: usize = 31;
/// The first QEMU that has `reconnect-ms`. From 10.2 on there is no `reconnect`.
const RECONNECT_MS_SINCE: (u32, u32) = (9, 2);

/// Which image, for whom.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  drystone attach show vm1 --for qemu
  drystone attach show vm1 --for libvirt > disk.xml && virsh attach-device guest disk.xml --persistent
  qemu-img info \"$(drystone attach show vm1 --for nbd)\"")]
pub struct ShowArgs {
    /// The image's name, or IMAGE@SNAPSHOT
    pub image: String,
    /// Who is to use it: qemu gets flags, libvirt XML, fio a command that reads, nbd the address that nbdinfo, nbdcopy and
    /// qemu-img take, vhost-user flags for QEMU
    #[arg(long = "for", value_name = "PROGRAM")]
    pub program: Program,
    /// The service's unix socket
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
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
    /// The folder of the service's sockets for vhost-user
    #[arg(long, value_name = "DIR", default_value = MACHINES)]
    pub vhost_user: PathBuf,
    /// The version of QEMU that gets the flags for vhost-user [default: that of this host, or else the newest]
    #[arg(long, value_name = "MAJOR.MINOR", value_parser = version)]
    pub qemu_version: Option<(u32, u32)>,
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
    /// Flags for a QEMU command line
    Qemu,
    /// A disk for a guest's XML
    Libvirt,
    /// A command
    Fio,
    /// An address
    Nbd,
    /// Flags for a QEMU command line, where `drystone attach --vhost-user` runs
    VhostUser,
}

fn host_and_port(text: &str) -> Result<(String, u16), String> {
    let (host, port) = text.rsplit_once(':').ok_or("not HOST:PORT")?;
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let port = port.parse().map_err(|_| format!("'{port}' is not a port"))?;
    if host.is_empty() { Err("the host is missing".to_owned()) } else { Ok((host.to_owned(), port)) }
}

fn version(text: &str) -> Result<(u32, u32), String> {
    let mut numbers = text.split('.').map(|number| number.parse().ok());
    numbers
        .next()
        .flatten()
        .zip(numbers.next().flatten())
        .ok_or_else(|| "not MAJOR.MINOR, such as 9.2".into())
}

/// The version of this host's QEMU, by its usual name or that of Red Hat's.
fn installed_qemu() -> Option<(u32, u32)> {
    let programs = [format!("qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm".to_owned()];
    let said = programs.iter().find_map(|program| Command::new(program).arg("--version").output().ok())?;
    String::from_utf8_lossy(&said.stdout).split_whitespace().find_map(|word| version(word).ok())
}

/// Where the service is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Server {
    Unix { path: String },
    Inet { host: String, port: String },
}

/// The key that a program proves by TLS.
struct Credentials<'a> {
    file: String,
    user: &'a str,
}

/// Runs the command.
pub fn run(global: &Global, args: &ShowArgs) -> Result<(), Error> {
    let image = match args.image.contains('/') {
        true => global.connect()?.without_pool(&args.image)?,
        false => args.image.clone(),
    };
    let args = &ShowArgs { image, ..args.clone() };
    check(global, &args.image, args.program)?;
    let server = match &args.tcp {
        Some((host, port)) => Server::Inet { host: host.clone(), port: port.to_string() },
        None => Server::Unix { path: absolute(&args.socket)? },
    };
    let export = &super::pinned::export(global, args)?;
    let file = args.tls_psk.as_deref().map(absolute).transpose()?;
    let tls = file.map(|file| Credentials { file, user: &args.tls_user });
    let tls = tls.as_ref();
    let text = match args.program {
        Program::Libvirt | Program::Fio | Program::VhostUser if tls.is_some() => {
            return Err(Error::refused(
                format!("show {} with TLS", args.image),
                "only qemu and nbd can be told of a pre-shared key; for the others, run `drystone attach` on their host",
            ));
        }
        Program::Qemu => qemu(export, &server, tls)?,
        Program::Libvirt => libvirt(export, &server, &args.target),
        Program::Fio => format!(
            "fio --name=read --ioengine=nbd --uri={} --rw=randread --bs=4k --iodepth=16 --time_based --runtime=10",
            quoted(&uri(export, &server, None))
        ),
        // Not quoted: it is the one that programs read.
        Program::Nbd => uri(export, &server, tls),
        Program::VhostUser => {
            vhost_user(&args.image, &args.vhost_user, args.qemu_version.or_else(installed_qemu))?
        }
    };
    global.either(&text, &text)
}

/// Refuses a name that the cluster does not know. Without a cluster, or if it does not answer, the name is believed.
fn check(global: &Global, image: &str, program: Program) -> Result<(), Error> {
    let Some(cluster) = &global.cluster else { return Ok(()) };
    let options = Options { admin_timeout_ms: ASK_MS, ..Options::default() };
    let mut cluster = Cluster::with_options(&addresses(cluster)?, options)?;
    match cluster.resolve(image) {
        Ok((found, _)) if placement::files::is_volume(&found.name) => {
            admin::files::check_disk(&found.name, "attach")
        }
        Ok((_, Some(snapshot))) if program == Program::VhostUser && !snapshot.protected => {
            Err(Error::refused(
                format!("serve {image} by vhost-user"),
                "only protected snapshots have a socket: see `drystone snap protect`",
            ))
        }
        Ok((image, _)) if program == Program::VhostUser => {
            if let Some(other) = with_same_serial(&mut cluster, &image) {
                output::aside(&format!(
                    "warning: {} and {other} have the same serial number, the first {SERIAL_BYTES} bytes of their names. If one \
                     guest has both, give this one another: `drystone image label {} {SERIAL_LABEL}=disk-{}`",
                    image.name,
                    quoted(&image.name),
                    image.id.0
                ));
            }
            Ok(())
        }
        Err(error @ Error::NotFound { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Another image whose name gives its disk the same serial number.
fn with_same_serial(cluster: &mut Cluster, image: &Image) -> Option<String> {
    let serial = image.name.as_bytes().get(..SERIAL_BYTES)?;
    let prefix = (0..=SERIAL_BYTES).rev().find_map(|end| image.name.get(..end))?;
    let (alike, _) = cluster.range_part(&key::image_name(prefix)).ok()?;
    let mut by_name =
        |id| cluster.options(id).is_ok_and(|options| !options.labels.contains_key(SERIAL_LABEL));
    by_name(image.id).then_some(())?;
    alike.iter().find_map(|item| {
        let (name, id) = (item.key.strip_prefix(key::IMAGE_NAMES)?, serde_json::from_str(&item.value).ok()?);
        (id != image.id && name.as_bytes().starts_with(serial) && by_name(id)).then(|| name.to_owned())
    })
}

/// Other programs are in other folders.
fn absolute(path: &std::path::Path) -> Result<String, Error> {
    let path = admin::system::paths::absolute(path)?;
    path.into_os_string()
        .into_string()
        .map_err(|path| Error::refused(format!("name {}", path.display()), "it is no text"))
}

/// The bytes that a part of an address may have as they are; all others are written as numbers.
fn escaped(text: &str, also: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || also.as_bytes().contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out
}

fn uri(image: &str, server: &Server, tls: Option<&Credentials>) -> String {
    let image = escaped(image, "");
    let (start, query) = match tls {
        Some(Credentials { file, user }) => {
            (format!("nbds://{}@", escaped(user, "")), format!("?tls-psk-file={}", escaped(file, "/")))
        }
        None => ("nbd://".to_owned(), String::new()),
    };
    match server {
        Server::Unix { path } => format!("nbd+unix:///{image}?socket={}", escaped(path, "/")),
        Server::Inet { host, port } if host.contains(':') => format!("{start}[{host}]:{port}/{image}{query}"),
        Server::Inet { host, port } => format!("{start}{host}:{port}/{image}{query}"),
    }
}

/// A name for QEMU's own use, of the few characters that it allows, and another for each image.
fn node_name(image: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || c == '.';
    let prefix = "disk-";
    if image.chars().all(plain) && prefix.len() + image.len() <= NODE_NAME_MAX {
        return format!("{prefix}{image}");
    }
    let sum = format!("-{:08x}", wire::block_crc(image.as_bytes()));
    let room = NODE_NAME_MAX - prefix.len() - sum.len();
    let kept: String = image.chars().filter(|c| plain(*c)).take(room).collect();
    format!("{prefix}{kept}{sum}")
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Blockdev<'a> {
    driver: &'static str,
    node_name: &'a str,
    server: &'a Server,
    export: &'a str,
    reconnect_delay: u32,
    open_timeout: u32,
    discard: &'static str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    read_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_creds: Option<&'a str>,
}

/// The flag that gives QEMU a key under a name.
fn qemu_credentials(id: &str, Credentials { file, user }: &Credentials) -> Result<String, Error> {
    let Some(dir) = file.strip_suffix("keys.psk").filter(|dir| dir.ends_with('/')) else {
        return Err(Error::refused(format!("name {file} to QEMU"), "it reads only files named keys.psk"));
    };
    let object = serde_json::json!({
        "qom-type": "tls-creds-psk", "id": id, "endpoint": "client", "dir": dir, "username": user
    });
    Ok(format!("-object {} ", quoted(&object.to_string())))
}

fn qemu(image: &str, server: &Server, tls: Option<&Credentials>) -> Result<String, Error> {
    let node_name = &node_name(Pin::split(image).0);
    let id = format!("tls-{node_name}");
    let object = tls.map(|tls| qemu_credentials(&id, tls)).transpose()?.unwrap_or_default();
    let blockdev = Blockdev {
        driver: "nbd",
        node_name,
        server,
        export: image,
        reconnect_delay: RECONNECT_S,
        open_timeout: OPEN_S,
        discard: "unmap",
        read_only: image.contains('@'),
        tls_creds: tls.map(|_| id.as_str()),
    };
    let json = serde_json::to_string(&blockdev)?;
    Ok(format!("{object}-blockdev {} -device virtio-blk-pci,drive={node_name}", quoted(&json)))
}

/// QEMU splits these values at commas; a doubled one is a comma.
fn vhost_user(image: &str, dir: &std::path::Path, qemu: Option<(u32, u32)>) -> Result<String, Error> {
    let (path, id) = (absolute(&socket_of(dir, image))?, node_name(image));
    if path.len() > SOCKET_PATH_MAX {
        return Err(Error::refused(
            format!("serve {image} by vhost-user"),
            format!(
                "{path} is longer than the {SOCKET_PATH_MAX} bytes of a socket's path: use a shorter folder"
            ),
        ));
    }
    let is_old = qemu.is_some_and(|version| version < RECONNECT_MS_SINCE);
    let reconnect = if is_old { "reconnect=1" } else { "reconnect-ms=1000" };
    let chardev = format!("socket,id={id},path={},{reconnect}", path.replace(',', ",,"));
    // Without a number QEMU asks for a queue for each processor.
    Ok(format!("-chardev {} -device vhost-user-blk-pci,chardev={id},num-queues={QUEUES}", quoted(&chardev)))
}

/// Text as an attribute's value.
fn xml(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '\'' => out.push_str("&apos;"),
            '"' => out.push_str("&quot;"),
            other => out.push(other),
        }
    }
    out
}

fn libvirt(image: &str, server: &Server, target: &str) -> String {
    let host = match server {
        Server::Unix { path } => format!("<host transport='unix' socket='{}'/>", xml(path)),
        Server::Inet { host, port } => format!("<host name='{}' port='{port}'/>", xml(host)),
    };
    format!(
        "<disk type='network' device='disk'>
  <driver name='qemu' type='raw' cache='none' discard='unmap'/>
  <source protocol='nbd' name='{}'>
    {host}
    <reconnect delay='{RECONNECT_S}'/>
  </source>
  <target dev='{}' bus='virtio'/>{}
</disk>",
        xml(image),
        xml(target),
        if image.contains('@') { "\n  <readonly/>" } else { "" }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unix() -> Server {
        Server::Unix { path: "/run/a b/nbd.sock".to_owned() }
    }

    #[test]
    fn names_survive_every_syntax() {
        assert_eq!(
            uri("Büro & <it's> 1", &unix(), None),
            "nbd+unix:///B%C3%BCro%20%26%20%3Cit%27s%3E%201?socket=/run/a%20b/nbd.sock"
        );
        let text = libvirt("<it's> & \"x\"", &unix(), "vdb");
        assert!(text.contains("name='&lt;it&apos;s&gt; &amp; &quot;x&quot;'"), "{text}");
        let flags = qemu("it's", &unix(), None).unwrap();
        assert!(flags.contains(r#""export":"it'\''s""#), "{flags}");
    }

    #[test]
    fn hosts_are_read_and_written_in_both_families() {
        for (given, said) in [("h1:10809", "nbd://h1:10809/i"), ("[fe80::1]:7", "nbd://[fe80::1]:7/i")] {
            let (host, port) = host_and_port(given).unwrap();
            assert_eq!(uri("i", &Server::Inet { host, port: port.to_string() }, None), said);
        }
        assert!(
            host_and_port("h1").is_err() && host_and_port(":1").is_err() && host_and_port("h:x").is_err()
        );
    }

    #[test]
    fn qemu_gets_a_node_name_that_it_takes_and_no_two_images_share() {
        assert_eq!(node_name("vm1"), "disk-vm1");
        let long = "x".repeat(400);
        let odd = ["Büro", "Bäro", "a b", "ab", &long, &format!("{long}y")];
        let names: std::collections::BTreeSet<String> = odd.iter().map(|name| node_name(name)).collect();
        assert_eq!(names.len(), odd.len());
        assert!(names.iter().all(|name| name.len() <= NODE_NAME_MAX && name.is_ascii()));
    }
}
