//! Whether this host's libvirt passes `<reconnect>` on to QEMU. One that does not drops the element without a word.

use admin_cluster::Error;
use std::process::Command;

/// The first release that knows the element for NBD disks.
const RECONNECTS_SINCE: (u32, u32) = (9, 2);

/// Refuses NBD for a libvirt whose guests would get I/O errors at each restart of the service. A host without one passes.
pub fn check_libvirt(image: &str) -> Result<(), Error> {
    let Ok(output) = Command::new("virsh").arg("--version").output() else { return Ok(()) };
    let printed = String::from_utf8_lossy(&output.stdout);
    let version = printed.trim();

    let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
    let release = numbers.next().zip(numbers.next());
    if release.is_none_or(|release| release >= RECONNECTS_SINCE) {
        return Ok(());
    }

    let why = format!(
        "libvirt {version} does not reconnect, so its guests get I/O errors when the attach service restarts. \
         Use --for libvirt-vhost-user, or accept that with --accept-io-errors"
    );
    Err(Error::refused(format!("show {image} for libvirt by NBD"), why))
}
