//! An image's name, labels and schedule, the trash, and its removal with all its snapshots.

use super::files::{Port, check_same_kind, find_port, guard_ports, kind_of};
use super::snapshots::{LayerError, check_nodes, check_unprotected};
use super::{AdminError, Draft, Keys, finish_remove_image, image_of, layers_of, name_taken, ready};
use crate::date::months;
use crate::key::SEND_HISTORY;
use placement::layers::{self, ImageOptions, Layers, SNAPSHOTS_MAX, Snapshot, Trashed, key_of};
use placement::{Image, Node, key};
use wire::ImageId;
use wire::control::MetaRequest;

/// Bytes in the names and values of one image's labels.
pub const LABEL_BYTES_MAX: usize = 8 << 10;
/// Periods of one schedule.
pub const PERIODS_MAX: usize = 8;

/// An image's options.
pub fn options_of(keys: &Keys, image: ImageId) -> Result<ImageOptions, AdminError> {
    Ok(keys
        .get(&key_of(layers::OPTIONS, image))?
        .unwrap_or(ImageOptions { image, ..ImageOptions::default() }))
}

/// What `change_options` needs to know.
pub fn reads_options(image: ImageId) -> Vec<String> {
    vec![key::image(image), key_of(layers::OPTIONS, image), key::NODES.to_owned()]
}

/// Changes labels or the schedule. Snapshots of a period that leaves the schedule stay.
pub fn change_options(
    keys: &Keys,
    image: ImageId,
    change: impl Fn(&mut ImageOptions),
) -> Result<(ImageOptions, MetaRequest), AdminError> {
    let before = options_of(keys, image_of(keys, image)?.id)?;
    let mut options = before.clone();
    change(&mut options);
    options.schedule.retain(|_, keep| *keep > 0);
    options.at_s = options.at_s.filter(|at_s| *at_s > 0 && !options.schedule.is_empty());
    let ImageOptions { labels, schedule, .. } = &options;
    let text: String = labels.iter().flat_map(|(name, value)| [name.as_str(), value]).collect();
    if text.len() > LABEL_BYTES_MAX
        || text.contains(char::is_control)
        || labels.keys().any(|name| name.is_empty() || name.contains('='))
    {
        return Err(LayerError::Labels.into());
    }
    let kept = schedule.values().copied().fold(0, u32::saturating_add);
    if schedule.len() > PERIODS_MAX || schedule.contains_key(&0) || kept >= SNAPSHOTS_MAX {
        return Err(LayerError::Schedule.into());
    }
    if kept > 0 {
        check_nodes(keys)?;
    }
    let is_new_month =
        |period_s: &u64| months(*period_s).is_some() && !before.schedule.contains_key(period_s);
    if (options.at_s.is_some() && options.at_s != before.at_s || schedule.keys().any(is_new_month))
        && let Some(old) = keys.all::<Node>(key::NODES)?.into_iter().find(|node| !node.is_at_least(0, 4))
    {
        return Err(LayerError::OldSchedules(old.id, old.version).into());
    }
    let mut draft = Draft::new(keys);
    draft.put(key_of(layers::OPTIONS, image), &options)?;
    Ok((options, draft.finish()))
}

/// What `rename` and `restore` need to know.
pub fn reads_rename(image: ImageId, name: &str) -> Vec<String> {
    vec![key::image(image), key_of(layers::OPTIONS, image), key::image_name(name)]
}

fn renamed(keys: &Keys, image: Image, name: String) -> Result<Draft<'_>, AdminError> {
    if keys.items.contains_key(&key::image_name(&name)) {
        return Err(name_taken(&name));
    }
    let mut draft = Draft::new(keys);
    draft.delete(key::image_name(&image.name));
    draft.put(key::image_name(&name), &image.id)?;
    draft.put(key::image(image.id), &Image { name, ..image })?;
    Ok(draft)
}

/// Gives an image another name. Whoever has it open continues.
pub fn rename(keys: &Keys, image: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let image = image_of(keys, image)?;
    check_same_kind(kind_of(keys, &image)?, name)?;
    Ok(renamed(keys, ready(image)?, name.to_owned())?.finish())
}

/// Takes an image out of the trash, under this name. A store loses its port if another has taken that: it reads
/// `files::reads_ports`, too.
pub fn restore(keys: &Keys, id: ImageId, name: &str) -> Result<MetaRequest, AdminError> {
    let image = image_of(keys, id)?;
    check_same_kind(kind_of(keys, &image)?, name)?;
    if image.state() != placement::ImageState::Trashed {
        return Err(LayerError::NotTrashed(image.name).into());
    }
    let mut draft = renamed(keys, Image { removing: false, ..image }, name.to_owned())?;
    let mut options = ImageOptions { trashed: None, ..options_of(keys, id)? };
    if let Some(port) = options.fs.port.and_then(std::num::NonZeroU16::new) {
        options.fs.port = match find_port(keys, id, Port::Number(port)) {
            Err(AdminError::Files(_)) => None,
            found => found?,
        };
        guard_ports(keys, &mut draft)?;
    }
    draft.put(key_of(layers::OPTIONS, id), &options)?;
    Ok(draft.finish())
}

/// What `trash` and `remove` need to know. The image comes first: its revision vouches for which snapshots are protected.
pub fn reads_remove(image: ImageId) -> Vec<String> {
    [key::IMAGES, layers::OPTIONS, layers::LAYERS, layers::SNAPSHOTS, SEND_HISTORY]
        .map(|prefix| key_of(prefix, image))
        .to_vec()
}

fn removable(keys: &Keys, id: ImageId) -> Result<Image, AdminError> {
    let image = image_of(keys, id)?;
    // What protects the snapshots of a staging image is meant for the originals.
    let is_staging = options_of(keys, id)?.staging.is_some();
    keys.all::<Snapshot>(&key_of(layers::SNAPSHOTS, id))?
        .iter()
        .filter(|_| image.damaged.is_none() && !is_staging)
        .try_for_each(|snapshot| check_unprotected(&image, snapshot))?;
    Ok(image)
}

/// Moves an image to the trash with its snapshots, and frees its name.
pub fn trash(
    keys: &Keys,
    id: ImageId,
    now_ms: u64,
    expires_ms: Option<u64>,
) -> Result<MetaRequest, AdminError> {
    let image = ready(removable(keys, id)?)?;
    let trashed = Some(Trashed { name: image.name.clone(), since_ms: now_ms, expires_ms });
    let mut draft = renamed(keys, Image { removing: true, ..image }, format!("{}{id}", layers::TRASH))?;
    draft.put(key_of(layers::OPTIONS, id), &ImageOptions { trashed, ..options_of(keys, id)? })?;
    Ok(draft.finish())
}

/// Removes an image with its snapshots. The cluster frees what no clone needs.
pub fn remove(keys: &Keys, id: ImageId) -> Result<MetaRequest, AdminError> {
    remove_records(keys, removable(keys, id)?)
}

/// The same whether or not snapshots are protected.
pub(super) fn remove_records(keys: &Keys, image: Image) -> Result<MetaRequest, AdminError> {
    let id = image.id;
    let mut draft = Draft::new(keys);
    draft.rely_on(key::image(id));
    draft.include(finish_remove_image(&image));
    [layers::OPTIONS, layers::FLATTENING].into_iter().for_each(|prefix| draft.delete(key_of(prefix, id)));
    if keys.items.contains_key(&key_of(SEND_HISTORY, id)) {
        draft.delete(key_of(SEND_HISTORY, id));
    }
    if let Some(record) = layers_of(keys, id)? {
        let name = options_of(keys, id)?.trashed.map_or(image.name, |trashed| trashed.name);
        draft.put_layers(&Layers { former_name: Some(name), ..record })?;
    }
    Ok(draft.finish())
}
