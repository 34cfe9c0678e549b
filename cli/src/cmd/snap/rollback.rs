//! `drystone snap rollback`: who prevents it, and who is fenced by it.

use crate::cmd::{Global, image};
use crate::consent::Consent;
use admin::cluster::Cluster;
use admin::error::InUse;
use admin::plan::Plan;
use admin::units::ByteSize;
use admin::{Error, users};
use control::admin::{generations, snapshots};
use control::date::date;
use placement::{Hold, key};
use wire::ImageId;

pub(super) fn run(
    global: &Global,
    cluster: &mut Cluster,
    spec: &str,
    force: bool,
    consent: Consent,
) -> Result<(), Error> {
    let (image, snapshot) = cluster.snapshot(spec)?;
    let effect = format!(
        "it becomes what it was at {}; data that no snapshot has is destroyed",
        date(snapshot.created_ms)
    );
    let mut plan = Plan::new(format!("roll image {} back to {spec}", image.name), effect);
    let (now, then) = (ByteSize(image.disk_bytes()), ByteSize(snapshot.disk_bytes));
    plan.effects.extend((now != then).then(|| format!("its size changes from {now} to {then}")));
    plan.effects.extend(force.then(|| "whoever has it open gets errors from then on".to_owned()));
    let given = consent.given(global, &plan)?;
    if !force {
        match users::check_unused(cluster, &image, &plan.what) {
            Err(Error::InUse { why, .. }) if only_a_silent_holder(cluster, image.id, &why)? => {}
            checked => checked?,
        }
    }
    if !given {
        return Ok(());
    }
    let (id, layer) = (image.id, snapshot.lineage.layer);
    cluster.apply("the image", &snapshots::reads(id, layer), |keys| {
        generations::roll_back(keys, id, layer, force)
    })?;
    cluster.settle(cluster.committed())?;
    image::report(global, cluster, id, &format!("image {} rolled back to {spec}", image.name))
}

/// Whether the only user is a holder that has stopped renewing its lease. Any host could take the image from it, too.
fn only_a_silent_holder(cluster: &mut Cluster, id: ImageId, why: &InUse) -> Result<bool, Error> {
    let Some((hold, _)) = cluster.get::<Hold>(&key::hold(id))?.filter(|(hold, _)| !hold.free) else {
        return Ok(false);
    };
    Ok(why.silent.is_empty()
        && why.users.iter().all(|user| user.program.as_ref() == Some(&hold.program))
        && cluster.range(&key::holder_alive(id))?.is_empty())
}
