//! Pages of the list of images, searched and sorted. A node finds the numbers of a page in its view, and the caller reads only those.

use crate::view::View;
use placement::files::Kind;
use placement::{Image, ImageState};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use wire::query::Query;
use wire::{ImageId, PoolId};

/// The most images of one answer.
const FOUND_MAX: usize = 2_000;
/// The longest query. It bounds the work for each image.
const QUERY_BYTES_MAX: usize = 512;

/// What images are sorted by. The names are those of the fields of an image's description.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortField {
    Name,
    Id,
    PoolName,
    DiskBytes,
    CreatedMs,
    SnapshotCount,
    State,
}

/// The value of a [`SortField`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum SortValue<'a> {
    Number(u64),
    Text(Cow<'a, str>),
}

/// Where an image is in a sorted list: its name breaks ties.
pub type Position<'a> = (SortValue<'a>, Cow<'a, str>);

/// One page of the disks that match.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImageSearch {
    pub pool: Option<PoolId>,
    /// Selectors that all have to match: see [`has_label`].
    pub labels: Vec<String>,
    pub with_trash: bool,
    /// What the name or a label's `KEY=VALUE` contains, in lower case.
    pub text: String,
    pub sort: SortField,
    pub is_descending: bool,
    pub after: Option<Position<'static>>,
    pub limit: usize,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FoundImages {
    pub images: Vec<ImageId>,
    /// The matches on all pages.
    pub total: usize,
    pub has_more: bool,
}

/// `selector` is `KEY` or `KEY=VALUE`.
pub fn has_label(labels: &BTreeMap<String, String>, selector: &str) -> bool {
    match selector.split_once('=') {
        Some((key, wanted)) => labels.get(key).is_some_and(|value| value == wanted),
        None => labels.contains_key(selector),
    }
}

fn state_name(state: ImageState) -> &'static str {
    match state {
        ImageState::Ready => "ready",
        ImageState::Importing => "importing",
        ImageState::Removing => "removing",
        ImageState::Trashed => "trashed",
        ImageState::Damaged => "damaged",
    }
}

impl ImageSearch {
    /// As many of the disks with these labels as one answer holds, also those in the trash.
    pub fn by_labels(pool: Option<PoolId>, labels: &[String]) -> Self {
        Self {
            pool,
            labels: labels.to_vec(),
            with_trash: true,
            text: String::new(),
            sort: SortField::Id,
            is_descending: false,
            after: None,
            limit: FOUND_MAX,
        }
    }

    /// The prefix of its range.
    pub fn prefix(&self) -> String {
        // Strings and numbers always have a JSON form.
        Query::ImageSearch.with(serde_json::to_string(self).unwrap_or_default())
    }

    /// The inverse of [`Self::prefix`].
    pub fn parse(prefix: &str) -> Option<Self> {
        let text = Query::ImageSearch.argument_in(prefix).filter(|text| text.len() <= QUERY_BYTES_MAX)?;
        serde_json::from_str(text).ok()
    }

    /// Goes over the view's records once, without parsing or copying any.
    pub fn run(&self, view: &View, is_seen: impl Fn(ImageId) -> bool) -> FoundImages {
        let matching = view.image_records().values().filter(|it| self.matches(view, it) && is_seen(it.id));
        let mut found = Vec::from_iter(matching.map(|image| (self.position(view, image), image.id)));
        let total = found.len();

        let compare = |left: &Position<'_>, right: &Position<'_>| {
            if self.is_descending { right.cmp(left) } else { left.cmp(right) }
        };
        if let Some(after) = &self.after {
            found.retain(|(position, _)| compare(position, after).is_gt());
        }

        let limit = self.limit.min(FOUND_MAX);
        let has_more = found.len() > limit;
        if has_more {
            found.select_nth_unstable_by(limit, |left, right| compare(&left.0, &right.0));
            found.truncate(limit);
        }
        found.sort_unstable_by(|left, right| compare(&left.0, &right.0));
        FoundImages { images: found.into_iter().map(|(_, image)| image).collect(), total, has_more }
    }

    fn matches(&self, view: &View, image: &Image) -> bool {
        let labels = || view.layers().options.get(&image.id).map(|options| &options.labels);
        let has_text = |text: &str| text.to_lowercase().contains(&self.text);
        let has_text_in_label =
            || labels().into_iter().flatten().any(|(key, value)| has_text(&format!("{key}={value}")));

        Kind::of(&image.name).is_none()
            && self.pool.is_none_or(|pool| image.pool == pool)
            && (self.with_trash || image.state() != ImageState::Trashed)
            && self.labels.iter().all(|selector| labels().is_some_and(|labels| has_label(labels, selector)))
            && (self.text.is_empty() || has_text(&image.name) || has_text_in_label())
    }

    fn position<'a>(&self, view: &'a View, image: &'a Image) -> Position<'a> {
        let text = |text: &'a str| SortValue::Text(text.into());
        let value = match self.sort {
            SortField::Name => text(&image.name),
            SortField::Id => SortValue::Number(image.id.0),
            SortField::PoolName => text(view.pools().get(&image.pool).map_or("", |pool| &pool.name)),
            SortField::DiskBytes => SortValue::Number(image.disk_bytes()),
            SortField::CreatedMs => SortValue::Number(image.created_ms),
            SortField::SnapshotCount => {
                SortValue::Number(view.layers().of(image.id).map_or(0, |layers| layers.snapshots.into()))
            }
            SortField::State => text(state_name(image.state())),
        };
        (value, image.name.as_str().into())
    }
}
