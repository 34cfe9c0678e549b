//! Export names that say which disk is meant. A restarted service cannot tell a client that comes back over TCP from a new one,
//! so such a client has to bring that knowledge itself.

use super::show::{ASK_MS, Program, ShowArgs};
use crate::cmd::Global;
use crate::output;
use admin::Error;
use admin::cluster::Cluster;
use client::{Options, Pin};
use placement::key;

/// The export name that `attach show` prints.
pub fn export(global: &Global, args: &ShowArgs) -> Result<String, Error> {
    let reconnects = args.tcp.is_some() && matches!(args.program, Program::Qemu | Program::Libvirt);
    match args.pin {
        Some(true) if args.program == Program::VhostUser => Err(Error::refused(format!("pin {}", args.image), "vhost-user has no export names; the service recognises its machines without")),
        Some(true) => pinned(global, &args.image),
        None if reconnects => pinned(global, &args.image).or_else(|error| {
            output::aside(&format!(
                "note: the export name has no pin, so a machine that reconnects gets whatever has the name by then: {error}"
            ));
            Ok(args.image.clone())
        }),
        Some(false) | None => Ok(args.image.clone()),
    }
}

fn pinned(global: &Global, name: &str) -> Result<String, Error> {
    let addresses = global.contact().addresses()?;
    let cluster =
        &mut Cluster::with_options(&addresses, Options { admin_timeout_ms: ASK_MS, ..Options::default() })?;
    let (image, snapshot) = cluster.resolve(name)?;
    let generation = cluster.value(&key::generation(image.id))?.unwrap_or(0);
    let layer = snapshot.map(|snapshot| snapshot.lineage.layer);
    Ok(format!("{name}/{}", Pin::new(cluster.id()?, image.id, layer, generation)))
}
