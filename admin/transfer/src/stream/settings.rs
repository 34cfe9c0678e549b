//! The settings that travel with a stream. `meta::txn::settings` has their transactions.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::copies::is_unused_copy;
use meta::txn::edit::Edit;
use meta::txn::files::FsChange;
use meta::txn::settings;
use placement::Image;
use placement::layers::{ImageSettings, Snapshot};

/// The settings for a stream of this image or snapshot. A backup passes on those of its source.
pub fn outgoing(
    cluster: &mut Cluster,
    image: &Image,
    snapshot: Option<&Snapshot>,
) -> Result<ImageSettings, Error> {
    let options = cluster.options(image.id)?;
    let Some(dormant) = &options.dormant else { return Ok(settings::of(image, &options)) };

    // The snapshot of a demotion has not arrived from anywhere, and becomes a point all the same.
    let is_backup = snapshot.is_some_and(|snapshot| snapshot.origin.is_some() || snapshot.is_point());
    // A standby whose original was removed is in the trash. It may have snapshots that its user took before a demotion.
    let is_out_of_use = image.standby || options.trashed.is_some();
    if !is_backup && !is_out_of_use && !is_unused_copy(cluster, &options)? {
        return Ok(settings::of(image, &options));
    }

    let mut passed_on = ImageSettings::clone(dormant);
    passed_on.fs.policy_dialect = options.fs.policy_dialect;
    Ok(passed_on)
}

/// Gives an image its source's policy dialect at once, and keeps the other settings dormant. An image that `has_own` settings takes
/// nothing but a stricter dialect.
pub(super) fn adopt(
    cluster: &mut Cluster,
    image: &Image,
    settings: &ImageSettings,
    has_own: bool,
) -> Result<(), Error> {
    let options = cluster.options(image.id)?;
    let former = options.dormant.map(|dormant| *dormant).unwrap_or_default();

    // A dialect that an administrator has set on the copy stays.
    let dialect = settings.fs.policy_dialect;
    let may_change = dialect.is_some() || (former.fs.policy_dialect.is_some() && !has_own);
    if may_change && dialect != options.fs.policy_dialect {
        let change = FsChange::PolicyDialect(dialect.unwrap_or_default());
        cluster.edit::<placement::files::FsOptions>(Edit::FileSystem { image: image.id, change })?;
    }

    if has_own || former == *settings {
        return Ok(());
    }
    cluster.edit(Edit::StoreSettings { image: image.id, settings: Box::new(settings.clone()) })
}

/// Puts an image's dormant settings into effect. Returns a warning for each that had to be left out.
pub fn apply(cluster: &mut Cluster, image: &Image) -> Result<Vec<String>, Error> {
    let left_out: Vec<String> =
        cluster.edit(Edit::ApplySettings { image: image.id, name: image.name.clone() })?;
    Ok(left_out
        .iter()
        .map(|address| format!("{address} is taken, so {} goes without it", image.name))
        .collect())
}
