//! Describes an image that a stream has brought from another cluster.

use crate::Error;
use crate::cluster::Cluster;
use crate::data::source::hold_number;
use placement::layers::{ImageOptions, ImageSettings};

/// Whether an image is a copy that nobody has attached or served since its last backup arrived.
pub fn is_unused_copy(cluster: &mut Cluster, options: &ImageOptions) -> Result<bool, Error> {
    let Some(copy) = &options.copy_of else { return Ok(false) };
    Ok(copy.hold == hold_number(cluster, options.image)?)
}

/// Says which kinds of settings are set.
pub fn names_in(settings: &ImageSettings) -> Vec<&'static str> {
    let fs = &settings.fs;
    let kinds = [
        ("labels", !settings.labels.is_empty()),
        ("schedule", !settings.schedule.is_empty()),
        ("limits", !settings.limits.is_none()),
        ("quota", fs.quota_bytes.or(fs.quota_files).is_some()),
        ("exports", fs.is_exported()),
        ("port", fs.port.is_some()),
        ("domains", !fs.domains.is_empty()),
        ("retention", fs.keep_deleted_s.or(fs.keep_expired_s).is_some()),
        ("dialect", fs.policy_dialect.is_some()),
    ];
    kinds.into_iter().filter_map(|(name, is_set)| is_set.then_some(name)).collect()
}
