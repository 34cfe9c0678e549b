//! What the cluster says of a name before a program is told of it.

use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::Context;
use client::{Options, Pin};
use meta::txn::quoted;
use placement::serial::{SERIAL_BYTES, SERIAL_LABEL};
use placement::{Image, key};

/// How long the cluster may take to say whether there is such an image, in milliseconds.
const ASK_MS: u64 = 2_000;

fn connect(contact: &Contact) -> Result<Cluster, Error> {
    Cluster::with_options(&contact.addresses()?, Options { admin_timeout_ms: ASK_MS, ..Options::default() })
}

/// An export name that says which disk is meant. A restarted service cannot tell a client that comes back over TCP from a new one,
/// so such a client has to bring that knowledge itself.
pub fn pinned(contact: &Contact, name: &str) -> Result<String, Error> {
    let cluster = &mut connect(contact)?;
    let (image, snapshot) = cluster.resolve(name)?;
    let generation = cluster.value(&key::generation(image.id))?.unwrap_or(0);
    let layer = snapshot.map(|snapshot| snapshot.lineage.layer);
    Ok(format!("{name}/{}", Pin::new(cluster.id()?, image.id, layer, generation)))
}

/// Refuses a name that the cluster does not know. Without a cluster, or if it does not answer, the name is believed.
pub fn check(
    contact: &Contact,
    image: &str,
    by_vhost_user: bool,
    context: &dyn Context,
) -> Result<(), Error> {
    if contact.cluster.is_none() {
        return Ok(());
    }
    let mut cluster = connect(contact)?;
    match cluster.resolve(image) {
        Ok((found, _)) if placement::files::is_volume(&found.name) => {
            admin_cluster::files::check_disk(&found.name, "attach")
        }
        Ok((_, Some(snapshot))) if by_vhost_user && !snapshot.protected => Err(Error::refused(
            format!("serve {image} by vhost-user"),
            "only protected snapshots have a socket: see `drystone snap protect`",
        )),
        Ok((image, _)) if by_vhost_user => {
            if let Some(other) = with_same_serial(&mut cluster, &image) {
                context.note(&format!(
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
    let alike = cluster.first_page(&key::image_name(prefix)).ok()?.items;
    let mut by_name =
        |id| cluster.options(id).is_ok_and(|options| !options.labels.contains_key(SERIAL_LABEL));
    by_name(image.id).then_some(())?;
    alike.iter().find_map(|item| {
        let (name, id) = (item.key.strip_prefix(key::IMAGE_NAMES)?, serde_json::from_str(&item.value).ok()?);
        (id != image.id && name.as_bytes().starts_with(serial) && by_name(id)).then(|| name.to_owned())
    })
}
