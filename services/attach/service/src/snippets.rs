//! What to paste so that a program uses an image: flags for QEMU, XML for libvirt, a command for fio, an address.

mod libvirt_version;
pub mod names;
pub mod qemu;

use crate::service::{SOCKET_PATH_MAX, socket_of};
use admin_cluster::Error;
use attach_devices::vhost::QUEUES;
use client::Pin;
pub use libvirt_version::check_libvirt;
use meta::txn::quoted;
use qemu::Qemu;
use serde::Serialize;
use serde_json::{Value, json};
use std::fmt::Write;
use std::path::Path;

/// Seconds for which a virtual machine's requests wait for the service to come back. QEMU cannot be told "for ever", so it is ten years.
const RECONNECT_S: u32 = 315_360_000;
/// Seconds for which a virtual machine that starts waits for the service: a host's first minute.
const OPEN_S: u32 = 60;
/// Longest name of a block node in QEMU.
const NODE_NAME_MAX: usize = 31;

/// Where the service is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Server {
    /// On the program's host.
    Unix {
        /// Its socket.
        path: String,
    },
    /// Anywhere.
    Inet {
        /// A name or an address.
        host: String,
        /// As text, which is what QEMU takes.
        port: String,
    },
}

impl Server {
    /// The one at a unix socket.
    pub fn at(socket: &Path) -> Result<Self, Error> {
        Ok(Self::Unix { path: absolute(socket)? })
    }
}

/// The key that a program proves by TLS.
pub struct Credentials<'a> {
    file: String,
    user: &'a str,
}

impl<'a> Credentials<'a> {
    /// That of a user in a file of keys.
    pub fn new(file: &Path, user: &'a str) -> Result<Self, Error> {
        Ok(Self { file: absolute(file)?, user })
    }
}

/// Other programs are in other folders.
fn absolute(path: &Path) -> Result<String, Error> {
    let path = support_os::paths::absolute(path)?;
    path.into_os_string()
        .into_string()
        .map_err(|path| Error::refused(format!("name {}", path.display()), "it is not text"))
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

/// The address of an export. It is not quoted: programs read it.
pub fn uri(image: &str, server: &Server, tls: Option<&Credentials>) -> String {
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

/// A command that reads an export.
pub fn fio(image: &str, server: &Server) -> String {
    let uri = quoted(&uri(image, server, None));
    format!(
        "fio --name=read --ioengine=nbd --uri={uri} --rw=randread --bs=4k --iodepth=16 --time_based --runtime=10"
    )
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
    #[serde(skip_serializing_if = "Option::is_none")]
    open_timeout: Option<u32>,
    discard: &'static str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    read_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls_creds: Option<&'a str>,
}

/// The object that gives QEMU a key under a name.
fn qemu_credentials(id: &str, Credentials { file, user }: &Credentials) -> Result<Value, Error> {
    let Some(dir) = file.strip_suffix("keys.psk").filter(|dir| dir.ends_with('/')) else {
        return Err(Error::refused(format!("name {file} to QEMU"), "it reads only files named keys.psk"));
    };
    Ok(json!({ "qom-type": "tls-creds-psk", "id": id, "endpoint": "client", "dir": dir, "username": user }))
}

/// An export as a block node of QEMU.
struct NbdNode {
    name: String,
    credentials: Option<Value>,
    /// In JSON.
    blockdev: String,
}

impl NbdNode {
    fn new(
        image: &str,
        server: &Server,
        tls: Option<&Credentials>,
        open_timeout: Option<u32>,
    ) -> Result<Self, Error> {
        let name = node_name(Pin::split(image).0);
        let id = format!("tls-{name}");
        let blockdev = serde_json::to_string(&Blockdev {
            driver: "nbd",
            node_name: &name,
            server,
            export: image,
            reconnect_delay: RECONNECT_S,
            open_timeout,
            discard: "unmap",
            read_only: image.contains('@'),
            tls_creds: tls.map(|_| id.as_str()),
        })?;
        Ok(Self { name, credentials: tls.map(|tls| qemu_credentials(&id, tls)).transpose()?, blockdev })
    }
}

/// Flags that make an export a disk of QEMU. Machines migrate between hosts of different releases, so the device never changes.
pub fn qemu(image: &str, server: &Server, tls: Option<&Credentials>) -> Result<String, Error> {
    let NbdNode { name, credentials, blockdev } = NbdNode::new(image, server, tls, Some(OPEN_S))?;
    let object =
        credentials.map(|object| format!("-object {} ", quoted(&object.to_string()))).unwrap_or_default();
    Ok(format!("{object}-blockdev {} -device virtio-blk-pci,drive={name}", quoted(&blockdev)))
}

/// Adds the `key=value` pairs of a value, in which QEMU writes what is nested with dots and doubles commas.
fn add_pairs(key: &str, value: &Value, pairs: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            let prefix = if key.is_empty() { String::new() } else { format!("{key}.") };
            fields.iter().for_each(|(field, value)| add_pairs(&format!("{prefix}{field}"), value, pairs));
        }
        Value::Bool(is_on) => pairs.push(format!("{key}={}", if *is_on { "on" } else { "off" })),
        Value::String(text) => pairs.push(format!("{key}={}", text.replace(',', ",,"))),
        other => pairs.push(format!("{key}={other}")),
    }
}

/// An option of QEMU as one word of a shell. Unlike JSON it needs no quotes for ordinary names, so it works in `$(…)`.
fn options(value: &Value) -> String {
    let mut pairs = Vec::new();
    add_pairs("", value, &mut pairs);
    quoted(&pairs.join(","))
}

/// Flags that make a block node a disk with an I/O thread of its own.
fn threaded_disk(node: &str, blockdev: &Value) -> String {
    let device = format!("virtio-blk-pci,drive={node},iothread=io-{node},num-queues={QUEUES}");
    format!("-object iothread,id=io-{node} -blockdev {} -device {device}", options(blockdev))
}

/// Flags that make an export a disk of this QEMU, with an I/O thread and queues.
pub(crate) fn threaded_nbd(
    image: &str,
    server: &Server,
    tls: Option<&Credentials>,
    qemu: &Qemu,
) -> Result<String, Error> {
    let node = NbdNode::new(image, server, tls, qemu.has_open_timeout().then_some(OPEN_S))?;
    let object = node.credentials.map(|object| format!("-object {} ", options(&object))).unwrap_or_default();
    Ok(object + &threaded_disk(&node.name, &serde_json::from_str(&node.blockdev)?))
}

/// Flags that make the block device of an image a disk of QEMU, with an I/O thread and queues.
pub fn threaded_device(image: &str, device: &Path) -> Result<String, Error> {
    let node = node_name(image);
    let blockdev = json!({
        "driver": "host_device", "node-name": node, "filename": absolute(device)?,
        "cache": { "direct": true }, "aio": "native", "discard": "unmap", "read-only": image.contains('@'),
    });
    Ok(threaded_disk(&node, &blockdev))
}

/// Flags that give a machine its memory. A vhost-user disk needs it shared.
pub(crate) fn memory(mebibytes: u64, is_shared: bool) -> String {
    let size = format!("{mebibytes}M");
    if is_shared {
        format!(
            "-m {size} -object memory-backend-memfd,id=memory,size={size},share=on -machine memory-backend=memory"
        )
    } else {
        format!("-m {size}")
    }
}

pub(crate) fn vhost_user_socket(image: &str, dir: &Path) -> Result<String, Error> {
    let path = absolute(&socket_of(dir, image))?;
    if path.len() > SOCKET_PATH_MAX {
        return Err(Error::refused(
            format!("serve {image} by vhost-user"),
            format!(
                "{path} is longer than the {SOCKET_PATH_MAX} bytes of a socket's path: use a shorter folder"
            ),
        ));
    }
    Ok(path)
}

/// Flags that make an image a vhost-user disk of this QEMU.
pub fn vhost_user(image: &str, dir: &Path, qemu: &Qemu) -> Result<String, Error> {
    let path = vhost_user_socket(image, dir)?;
    let id = node_name(image);
    let reconnect = if qemu.has_reconnect_ms() { "reconnect-ms=1000" } else { "reconnect=1" };
    // QEMU splits these values at commas; a doubled one is a comma.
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

/// An image as the vhost-user disk `target` in a guest's XML. The disk itself says whether it is read-only.
pub fn libvirt_vhost_user(image: &str, dir: &Path, target: &str) -> Result<String, Error> {
    let path = xml(&vhost_user_socket(image, dir)?);
    let target = xml(target);
    Ok(format!(
        "<disk type='vhostuser' device='disk'>
  <driver name='qemu' type='raw' queues='{QUEUES}'/>
  <source type='unix' path='{path}'>
    <reconnect enabled='yes' timeout='1'/>
  </source>
  <target dev='{target}' bus='virtio'/>
</disk>"
    ))
}

/// An export as the disk `target` in a guest's XML.
pub fn libvirt(image: &str, server: &Server, target: &str) -> String {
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
    fn a_qemu_without_open_timeout_is_not_given_one() {
        let flags = |version| threaded_nbd("vm1", &unix(), None, &Qemu::of_version(version)).unwrap();
        assert!(!flags((6, 2)).contains("open-timeout") && flags((7, 0)).contains("open-timeout=60"));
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
