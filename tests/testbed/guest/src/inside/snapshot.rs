//! A snapshot as a block device, beside that of its image.

use super::Context;
use super::cluster::IMAGE;
use super::mapping::{Host, IMAGE_BYTES, NBD, UBLK};
use super::system::tool;
use crate::error::{GuestError, demand};

pub fn a_mapped_snapshot_stays_as_it_was(context: &Context) -> Result<(), GuestError> {
    let host = Host::new(context)?;
    let shell = |line: String| tool("sh", &["-ec", &line]);
    for (driver, size_bytes) in [(NBD, IMAGE_BYTES), (UBLK, 2 * IMAGE_BYTES)] {
        let [mut server, _other] = host.services(driver)?;
        let (head, name) = (host.map(driver)?, format!("{IMAGE}@{driver}"));
        let write =
            |word: &str| shell(format!("echo {word} | dd of={} bs=4k conv=sync oflag=direct", head.path));
        write("old")?;
        host.nodes.command(&["snap", "create", &name])?;
        let path = host.nodes.command(&["map", &name, "--driver", driver])?.trim().to_owned();
        host.nodes.command(&["image", "resize", IMAGE, "--size", &(2 * size_bytes).to_string()])?;
        server.restart()?;
        write("new")?;
        let seen = shell(format!(
            "dd if={path} bs=4k count=1 iflag=direct | head -n 1; blockdev --getro --getsize64 {path}"
        ))?;
        demand(seen.trim() == format!("old\n1\n{size_bytes}"), || format!("{path}: {seen}"))?;
        host.nodes.command(&["unmap", &name])?;
        host.unmap(head)?;
    }
    host.nodes.end(&[])
}
