//! Reads that cost what they touch. A *selection* is a prefix that stands for a few keys of a large table, such as the layers of one
//! image's ancestors.
//!
//! A node answers it from its copy of the metadata, by the indexes of its view. No index is stored, so none can become
//! stale. The answer has the real keys with their revisions. Where a node gives none, because the
//! selection is large, the caller reads the whole tables. So whoever reads a selection must be right with more keys, too.

use crate::backup::REPLICAS;
use crate::key::SEND_HISTORY;
use crate::view::View;
use placement::ImageState;
use placement::access::{self, KEYS};
use placement::key::{HOLDS, IMAGE_NAMES, IMAGES, STATS};
use placement::layers::{FLATTENING, LAYERS, OPTIONS, SNAPSHOTS, key_of};
use placement::quotas::{Account, Ownership, QUOTAS};
use placement::tenants::{TENANTS, mark_of};
use std::collections::BTreeSet;
use wire::access::Rights;
use wire::query::Query;
use wire::{ImageId, PoolId};

/// The selection that tells which of the volumes with lost data on record are gone.
pub const VOLUMES_WITH_LOSSES: &str = "/ask/select/volumes-with-losses";
/// The selection of the nodes' statistics without their further parts, which have only reports on PGs.
pub const NODE_REPORTS: &str = "/ask/select/node-reports";
/// The most numbers in one selection, so that it is no longer than a key.
pub const NUMBERS_MAX: usize = 20;
/// Stands for all of [`IMAGE_TABLES`].
pub const ALL_TABLES: &str = "/";
/// The tables in whose keys an image's number follows the prefix, sorted.
pub const IMAGE_TABLES: [&str; 8] =
    [FLATTENING, HOLDS, OPTIONS, IMAGES, LAYERS, REPLICAS, SEND_HISTORY, SNAPSHOTS];

/// In a query for a further page, this stands before the last key of the page before. No name has it.
const AFTER: char = '@';
const OWNERS: &str = "owners/";
const TENANT: &str = "tenant/";
/// What tells whose an image is, also in the trash. They are sorted.
const TENANT_TABLES: [&str; 2] = [OPTIONS, IMAGES];
const STEM: &str = "stem/";
const NUMBERS: &str = "numbers:";
/// See [`ImageSet::Limited`].
pub const LIMITED_MAX: usize = 100;

/// Some images. In the table of layers each comes with its ancestors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ImageSet {
    One(ImageId),
    /// An image with its clones, to any depth.
    Family(ImageId),
    /// All file systems and stores, also in the trash.
    Volumes,
    /// The images of a pool.
    Pool(PoolId),
    /// The clones that are being flattened.
    Flattening,
    /// The images that are being imported, moved, shrunk, removed, flattened or compacted, and damaged ones.
    Busy,
    /// The images in the trash.
    Trash,
    /// The first [`LIMITED_MAX`] images that have I/O limits.
    Limited,
    /// All that the list of problems depends on at this date.
    Notable(u64),
    /// At most this many images, from this number on.
    Page(ImageId, u32),
}

/// What a selection depends on beside the view.
pub struct Sight<'a> {
    /// The images that the caller may know of. A page counts only those.
    pub is_seen: &'a dyn Fn(ImageId) -> bool,
    /// `problems::notable_images`, which builds on this module.
    pub notable: fn(&View, u64) -> Option<BTreeSet<ImageId>>,
}

impl Sight<'_> {
    /// For the plan of a transaction, which sees all images and asks for no notable ones.
    pub const OF_PLANS: Self = Self { is_seen: &|_| true, notable: |_, _| None };
}

impl ImageSet {
    /// The selection of these images' keys in one of [`IMAGE_TABLES`], or in [`ALL_TABLES`].
    pub fn in_table(self, table: &str) -> String {
        let set = match self {
            Self::One(image) => format!("one:{image}"),
            Self::Family(image) => format!("family:{image}"),
            Self::Volumes => "volumes".to_owned(),
            Self::Pool(pool) => format!("pool:{pool}"),
            Self::Flattening => "flattening".to_owned(),
            Self::Busy => "busy".to_owned(),
            Self::Trash => "trash".to_owned(),
            Self::Limited => "limited".to_owned(),
            Self::Notable(date_ms) => format!("notable:{date_ms}"),
            Self::Page(first, count) => format!("page:{first}:{count}"),
        };
        Query::Select.with(format_args!("{set}{table}"))
    }

    fn parse(text: &str) -> Option<Self> {
        Some(match Vec::from_iter(text.split(':'))[..] {
            ["one", image] => Self::One(image.parse().ok()?),
            ["family", image] => Self::Family(image.parse().ok()?),
            ["volumes"] => Self::Volumes,
            ["pool", pool] => Self::Pool(pool.parse().ok()?),
            ["flattening"] => Self::Flattening,
            ["busy"] => Self::Busy,
            ["trash"] => Self::Trash,
            ["limited"] => Self::Limited,
            ["notable", date_ms] => Self::Notable(date_ms.parse().ok()?),
            ["page", first, count] => Self::Page(first.parse().ok()?, count.parse().ok()?),
            _ => return None,
        })
    }

    fn images(self, view: &View, sight: &Sight<'_>) -> Option<BTreeSet<ImageId>> {
        let records = view.image_records();
        let irregular = view.irregular_images().iter().copied();
        let is_trashed =
            |image: &ImageId| records.get(image).is_some_and(|it| it.state() == ImageState::Trashed);

        Some(match self {
            Self::One(image) => BTreeSet::from([image]),
            Self::Family(image) => view.layers().descendants(image).into_iter().chain([image]).collect(),
            Self::Volumes => view.volume_images().clone(),
            Self::Pool(pool) => {
                records.values().filter(|image| image.pool == pool).map(|image| image.id).collect()
            }
            Self::Flattening => view.troubles().flattening().clone(),
            Self::Busy => {
                let compacting = view.layers().seen.values().flat_map(|seen| seen.compacting.keys());
                let with_jobs = compacting.chain(view.troubles().flattening()).copied();
                irregular
                    .filter(|image| records.contains_key(image) && !is_trashed(image))
                    .chain(with_jobs)
                    .collect()
            }
            Self::Trash => irregular.filter(is_trashed).collect(),
            Self::Limited => {
                let limited = records.values().filter(|image| !image.limits.is_none()).map(|image| image.id);
                limited.filter(|image| (sight.is_seen)(*image)).take(LIMITED_MAX).collect()
            }
            Self::Notable(date_ms) => (sight.notable)(view, date_ms)?,
            Self::Page(first, count) => {
                let images = records.range(first..).map(|(image, _)| *image);
                images.filter(|image| (sight.is_seen)(*image)).take(count as usize).collect()
            }
        })
    }
}

/// The selection of at most [`NUMBERS_MAX`] images' keys in one of [`IMAGE_TABLES`], or in [`ALL_TABLES`].
pub fn of_numbers(images: &[ImageId], table: &str) -> String {
    let numbers = Vec::from_iter(images.iter().map(ImageId::to_string));
    Query::Select.with(format_args!("{NUMBERS}{}{table}", numbers.join(",")))
}

/// The selection of the records and options of a tenant's images, also of those in the trash.
pub fn of_tenant(name: &str) -> String {
    Query::Select.with(format_args!("{TENANT}{name}"))
}

/// The selection of the keys that may own an image of this name, with their quotas and the marks of tenants.
pub fn owners_of(name: &str) -> String {
    Query::Select.with(format_args!("{OWNERS}{name}"))
}

/// The selections of the keys that may own an image together with a key of these rights.
pub fn keys_overlapping(rights: &Rights) -> Vec<String> {
    let stems = stems_of(rights);
    if stems.clone().any(str::is_empty) {
        return vec![KEYS.to_owned()];
    }
    stems.map(|stem| Query::Select.with(format_args!("{STEM}{stem}"))).collect()
}

/// For each of a key's patterns, what all names that match it begin with.
fn stems_of(rights: &Rights) -> impl Iterator<Item = &str> + Clone {
    let of_all_names = rights.images.is_empty().then_some("");
    let of_patterns = rights.images.iter().filter_map(|pattern| pattern.split(['*', '?', AFTER]).next());
    of_patterns.chain(of_all_names)
}

/// Whether a key may own a name that begins like this.
fn may_own_stem(rights: &Rights, stem: &str) -> bool {
    stems_of(rights).any(|own| own.starts_with(stem) || stem.starts_with(own))
}

/// The query for the keys of a selection that follow this one.
pub fn continued(selection: &str, last_key: &str) -> String {
    format!("{selection}{AFTER}{last_key}")
}

/// Splits a query into its selection and the key after which its answer begins.
pub fn split_query(query: &str) -> (&str, &str) {
    query.split_once(AFTER).unwrap_or((query, ""))
}

/// A parsed selection.
enum Selection<'a> {
    Images(ImageSet, Vec<&'static str>),
    Numbers(BTreeSet<ImageId>, Vec<&'static str>),
    Owners(&'a str),
    Tenant(&'a str),
    Stem(&'a str),
    VolumesWithLosses,
    NodeReports,
}

impl<'a> Selection<'a> {
    fn parse(prefix: &'a str) -> Option<Self> {
        if prefix == VOLUMES_WITH_LOSSES {
            return Some(Self::VolumesWithLosses);
        }
        if prefix == NODE_REPORTS {
            return Some(Self::NodeReports);
        }

        let text = Query::Select.argument_in(prefix)?;
        if let Some(name) = text.strip_prefix(OWNERS) {
            return Some(Self::Owners(name));
        }
        if let Some(name) = text.strip_prefix(TENANT) {
            return Some(Self::Tenant(name));
        }
        if let Some(stem) = text.strip_prefix(STEM) {
            return Some(Self::Stem(stem));
        }

        let (set, wanted) = text.split_at(text.find('/')?);
        let tables = IMAGE_TABLES.into_iter().filter(|table| wanted == ALL_TABLES || *table == wanted);
        if let Some(numbers) = set.strip_prefix(NUMBERS) {
            let images: Option<BTreeSet<_>> = numbers.split(',').map(|number| number.parse().ok()).collect();
            return Some(Self::Numbers(images.filter(|it| it.len() <= NUMBERS_MAX)?, tables.collect()));
        }
        Some(Self::Images(ImageSet::parse(set)?, tables.collect()))
    }
}

/// The whole tables from which a prefix selects. Any other prefix stands for itself.
pub fn tables_of(prefix: &str) -> Vec<&str> {
    match Selection::parse(prefix) {
        Some(Selection::Images(_, tables) | Selection::Numbers(_, tables)) => tables,
        Some(Selection::Owners(_)) => vec![KEYS, QUOTAS, TENANTS],
        Some(Selection::Tenant(_)) => TENANT_TABLES.to_vec(),
        Some(Selection::Stem(_)) => vec![KEYS],
        Some(Selection::VolumesWithLosses) => vec![IMAGES, IMAGE_NAMES],
        Some(Selection::NodeReports) => vec![STATS],
        None => vec![prefix],
    }
}

/// The prefixes of the keys that a selection stands for, sorted. `None` for any other prefix, and if the whole tables are to be read.
pub fn resolve(prefix: &str, view: &View, sight: &Sight<'_>) -> Option<Vec<String>> {
    match Selection::parse(prefix)? {
        Selection::Images(set, tables) => Some(prefixes_of(view, &set.images(view, sight)?, &tables)),
        Selection::Numbers(images, tables) => Some(prefixes_of(view, &images, &tables)),
        Selection::Owners(name) => Some(owner_prefixes(view, name)),
        Selection::Tenant(name) => {
            let tenant = Ownership::Tenant(name.to_owned());
            let images = view.images_owned_by(&tenant).map(|image| image.id).collect();
            Some(prefixes_of(view, &images, &TENANT_TABLES))
        }
        Selection::Stem(stem) => {
            let keys = view.access.keys().filter(|key| may_own_stem(&key.rights, stem));
            Some(wire::subscription::minimal_cover(keys.map(|key| access::key_of(&key.name)).collect()))
        }
        Selection::NodeReports => Some(vec![STATS.to_owned()]),
        Selection::VolumesWithLosses => {
            let losses = &view.files.losses;
            let mut volumes = losses.volumes();
            volumes.extend(losses.record().verdicts.into_keys());

            // Only the whole table of names shows that a volume without a record is not gone.
            let is_clear =
                |volume: &ImageId| view.image_records().contains_key(volume) || view.is_gone(*volume);
            volumes.iter().all(is_clear).then(|| prefixes_of(view, &volumes, &[IMAGES]))
        }
    }
}

fn prefixes_of(view: &View, images: &BTreeSet<ImageId>, tables: &[&str]) -> Vec<String> {
    let mut prefixes = Vec::new();
    for &table in tables {
        let mut wanted = images.clone();
        if table == LAYERS {
            wanted.extend(images.iter().flat_map(|image| view.layers().ancestors(*image)));
        }
        prefixes.extend(wanted.into_iter().map(|image| key_of(table, image)));
    }
    prefixes
}

fn owner_prefixes(view: &View, image_name: &str) -> Vec<String> {
    let mut prefixes = vec![placement::quotas::POOL_QUOTAS.to_owned()];
    for key in view.pools().values().flat_map(|pool| view.access.owners.owners(&pool.name, image_name)) {
        prefixes.push(access::key_of(key));
        prefixes.push(mark_of(key));
        prefixes.push(Account::Key(key.clone()).key());
    }
    wire::subscription::minimal_cover(prefixes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_set_survives_its_text_and_falls_back_to_its_tables() {
        let image = ImageId(7);
        let sets = [
            ImageSet::One(image),
            ImageSet::Family(image),
            ImageSet::Volumes,
            ImageSet::Pool(PoolId(3)),
            ImageSet::Flattening,
            ImageSet::Busy,
            ImageSet::Trash,
            ImageSet::Limited,
            ImageSet::Notable(5),
            ImageSet::Page(image, 100),
        ];

        for set in sets {
            let prefix = set.in_table(LAYERS);
            assert!(matches!(Selection::parse(&prefix), Some(Selection::Images(parsed, _)) if parsed == set));
            assert_eq!(tables_of(&prefix), [LAYERS]);
            assert_eq!(tables_of(&set.in_table(ALL_TABLES)), IMAGE_TABLES);
            assert_eq!(split_query(&continued(&prefix, "/layers/1")), (prefix.as_str(), "/layers/1"));
        }
        assert_eq!(tables_of(&of_numbers(&[image, ImageId(9)], LAYERS)), [LAYERS]);
        assert_eq!(tables_of(&owners_of("fs/a")), [KEYS, QUOTAS, TENANTS]);
        assert_eq!(tables_of("/pools/"), ["/pools/"]);
        assert!(IMAGE_TABLES.is_sorted() && TENANT_TABLES.is_sorted());
    }

    #[test]
    fn a_key_is_selected_by_the_stems_of_all_keys_that_own_one_of_its_names() {
        const NAMES: [&str; 6] = ["a", "ab", "abc", "b", "bb", "fs/ab"];
        let patterns = ["a", "a*", "ab", "ab*", "a?c", "?b", "b*", "*", "fs/a*", "fs/*"];
        let with_patterns = patterns.map(|it| Rights { images: vec![it.to_owned()], ..Rights::default() });
        let keys = Vec::from_iter(with_patterns.into_iter().chain([Rights::default()]));

        let is_selected = |by: &Rights, key: &Rights| {
            keys_overlapping(by).iter().any(|prefix| {
                assert_eq!(tables_of(prefix), [KEYS]);
                !matches!(Selection::parse(prefix), Some(Selection::Stem(stem)) if !may_own_stem(key, stem))
            })
        };
        for one in &keys {
            for other in &keys {
                let both_own = |name| [one, other].iter().all(|key| placement::quotas::owns(key, "p", name));
                assert!(is_selected(one, other) || !NAMES.into_iter().any(both_own), "{one}; {other}");
            }
        }

        assert!(!is_selected(&keys[1], &keys[6]), "a* and b*");
    }
}
