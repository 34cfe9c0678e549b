//! The settings that an image's copies take along. A copy keeps them *dormant*, so that it takes no snapshots, ports or clients by
//! itself, until a restore or a promotion applies them.

use super::files::{FilesRefusal, FsChange, kind_of};
use super::images::{self, change_options, options_of};
use super::{AdminError, Keys, TxnBuilder, image_of, io_limits, require_ready, store_addresses};
use crate::s3_endpoint::Addresses;
use placement::files::{EXPORTS_MAX, FsOptions, Kind};
use placement::layers::{ImageOptions, ImageSettings};
use placement::{Image, key};
use wire::ImageId;
use wire::control::MetaRequest;

/// The settings that are in effect for an image.
pub fn of(image: &Image, options: &ImageOptions) -> ImageSettings {
    let mut labels = options.labels.clone();
    labels.remove(super::files::STOPPED_BY_REPAIR);
    // The clone of a drill that is sent somewhere is put to use there.
    labels.remove(crate::backup::DRILL_LABEL);

    ImageSettings {
        labels,
        schedule: options.schedule.iter().map(|(period_s, keep)| (*period_s, *keep)).collect(),
        at_s: options.at_s,
        limits: image.limits,
        fs: FsOptions { stopped: false, stopped_by_user: false, access_from: None, ..options.fs.clone() },
    }
}

/// Replaces an image's dormant settings. Reads `images::reads_options`.
pub(super) fn store(keys: &Keys, id: ImageId, settings: &ImageSettings) -> Result<MetaRequest, AdminError> {
    check(keys, &image_of(keys, id)?, settings)?;

    let (_, request) = change_options(keys, id, |options| {
        options.dormant = (*settings != ImageSettings::default()).then(|| Box::new(settings.clone()));
    })?;

    let mut txn = TxnBuilder::new(keys);
    txn.include(request);
    // Otherwise a removal that comes in between would leave the options behind.
    txn.require_unchanged(key::image(id));
    Ok(txn.finish())
}

/// Refuses settings that no command could have given to this image.
pub(crate) fn check(keys: &Keys, image: &Image, settings: &ImageSettings) -> Result<(), AdminError> {
    change_options(keys, image.id, |options| {
        options.labels = settings.labels.clone();
        options.schedule = settings.schedule.iter().copied().collect();
    })?;

    let fs = &settings.fs;
    let Some(kind) = kind_of(keys, image)? else {
        return if fs.is_none() { Ok(()) } else { Err(FilesRefusal::IsDisk(image.name.clone()).into()) };
    };
    if fs.all_exports().count() > EXPORTS_MAX {
        return Err(FilesRefusal::TooManyExports.into());
    }

    if fs.is_exported() {
        FsChange::Export(Vec::new()).check(kind, &image.name)?;
    }
    if fs.port.is_some() || !fs.domains.is_empty() || fs.keep_deleted_s.is_some() {
        let domains = Some(fs.domains.clone());
        FsChange::Store { port: None, domains, keep_deleted_s: fs.keep_deleted_s }
            .check(kind, &image.name)?;
    }
    Ok(())
}

/// The prefixes that `apply` reads.
pub fn reads_apply(image: ImageId, is_store: bool) -> Vec<String> {
    let addresses = if is_store { store_addresses::reads() } else { Vec::new() };
    [addresses, images::reads_options(image)].concat()
}

/// Puts an image's dormant settings into effect. What has been set on the copy itself takes precedence, and of two I/O limits the
/// stricter one does. Returns the addresses that were left out because other stores have them.
pub fn apply(keys: &Keys, id: ImageId) -> Result<(Addresses, MetaRequest), AdminError> {
    let image = image_of(keys, id)?;
    let image = if image.importing { image } else { require_ready(image)? };
    let present = options_of(keys, id)?;
    let mut txn = TxnBuilder::new(keys);
    let Some(dormant) = present.dormant else { return Ok((Addresses::default(), txn.finish())) };

    let mut fs = merge_volume_options(present.fs, dormant.fs.clone());
    let mut left_out = Addresses::default();
    if Kind::of(&image.name) == Some(Kind::Store) {
        let wanted = fs.clone();
        store_addresses::drop_taken(keys, id, &mut fs)?;
        store_addresses::guard(keys, &mut txn)?;

        left_out.port = wanted.port.filter(|_| fs.port.is_none());
        left_out.domains.extend(wanted.domains.into_iter().filter(|domain| !fs.domains.contains(domain)));
    }

    let (_, request) = change_options(keys, id, |options| {
        for (name, value) in &dormant.labels {
            options.labels.entry(name.clone()).or_insert_with(|| value.clone());
        }
        if options.schedule.is_empty() {
            options.schedule.extend(dormant.schedule.iter().copied());
            options.at_s = dormant.at_s;
        }
        options.fs = fs.clone();
        options.dormant = None;
    })?;
    txn.include(request);

    let limits = io_limits::strictest(image.limits, dormant.limits);
    txn.put(key::image(id), &Image { limits, ..image })?;
    Ok((left_out, txn.finish()))
}

/// Fills in what `present` does not set. All fields are named, so that a later one is not forgotten.
fn merge_volume_options(present: FsOptions, dormant: FsOptions) -> FsOptions {
    let has_quota = present.quota_bytes.or(present.quota_files).is_some();
    let quota = if has_quota { &present } else { &dormant };
    let access = if present.is_exported() { &present } else { &dormant };
    let domains = if present.domains.is_empty() { &dormant.domains } else { &present.domains };

    FsOptions {
        quota_bytes: quota.quota_bytes,
        quota_files: quota.quota_files,
        quota_by_user: quota.quota_by_user,
        exports: access.exports.clone(),
        directories: access.directories.clone(),
        stopped: present.stopped,
        stopped_by_user: present.stopped_by_user,
        port: present.port.or(dormant.port),
        domains: domains.clone(),
        unlisted: dormant.unlisted && present.port.is_none() && domains.is_empty(),
        access_from: present.access_from.clone(),
        keep_deleted_s: present.keep_deleted_s.or(dormant.keep_deleted_s),
        keep_expired_s: present.keep_expired_s.or(dormant.keep_expired_s),
        // The dialect has been in effect since it arrived.
        policy_dialect: present.policy_dialect,
    }
}
