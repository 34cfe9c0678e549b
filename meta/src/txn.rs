//! Transactions of administrators: pools and images here; `nodes`, `disks`, `votes`; what exists already in `change`.
//! Pure functions from what was read to what is to be
//! written. Every write compares what it was computed from, so two administrators at once do no harm: one
//! of them gets `CompareFailed`, reads again and tries again.
//!
//! Use: submit a `MetaRequest::Range` for every prefix that `reads_*` names, collect the answers in
//! `Keys`, call the function, submit its transaction.

pub mod access;
pub mod backups;
pub mod change;
pub mod clones;
pub mod codes;
pub mod disks;
pub mod edit;
pub mod files;
pub mod forecast;
pub mod generations;
pub mod images;
pub mod import;
pub mod join;
mod keys;
pub mod layout;
pub mod moves;
pub mod nodes;
pub mod pg_count;
pub mod send_history;
pub mod snapshots;
pub mod split;
pub mod spread;
pub mod votes;

pub use keys::{Keys, Source, pgs_of_image, reads_map, with_ancestors};

use placement::files::is_volume;
use placement::layers::{self, Layers};
use placement::{
    FailureDomain, Image, ImageState, Limits, NextId, PlacementError, Pool, ScrubDepth, ScrubPlan,
    ScrubRecord, key,
};
use serde::{Deserialize, Deserializer, Serialize};
use spread::SpreadChange;
use thiserror::Error;
use wire::control::{Compare, MetaRequest, Write};
use wire::{BLOCK_BYTES, ImageId, NodeId, PgId, PoolId, Revision, SECTOR_BYTES, Status};

/// Longest name of a pool or image, in bytes: with its prefix it is a key of the metadata store.
pub const NAME_BYTES_MAX: usize = 480;
/// Largest image: 2^52 blocks are beyond any cluster and leave room for arithmetic.
pub const IMAGE_BYTES_MAX: u64 = 1 << 62;
/// Most copies of an object: beyond this, more copies add cost and no safety.
pub const COPIES_MAX: u8 = 7;

/// What sort of thing an error is about.
type Noun = &'static str;

/// Reads one of those that an edit can name.
fn noun<'de, D: Deserializer<'de>>(from: D) -> Result<Noun, D::Error> {
    let text = String::deserialize(from)?;
    Ok(["image", "pool", "snapshot", files::NOUN, files::STORE_NOUN, edit::claim::NOUN]
        .into_iter()
        .find(|noun| *noun == text)
        .unwrap_or("record"))
}

/// Why an administrator's request cannot be fulfilled. What an edit can meet crosses the wire.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum AdminError {
    /// Not a name.
    #[error(
        "{0:?} is no valid name: 1 to {NAME_BYTES_MAX} bytes, no '/', '@' or control characters, no spaces at its ends"
    )]
    Name(String),
    /// The name is taken.
    #[error("{kind} {name:?} exists already")]
    Exists {
        /// `pool` or `image`.
        #[serde(deserialize_with = "noun")]
        kind: Noun,
        /// The name.
        name: String,
    },
    /// No such thing.
    #[error("there is no {kind} {name:?}{}", hint(.known))]
    NotFound {
        /// `pool` or `image`.
        #[serde(deserialize_with = "noun")]
        kind: Noun,
        /// The name.
        name: String,
        /// Some that exist.
        known: Vec<String>,
    },
    /// It is being removed.
    #[error("{kind} {name:?} is being removed")]
    Removing {
        /// `pool` or `image`.
        #[serde(deserialize_with = "noun")]
        kind: Noun,
        /// The name.
        name: String,
    },
    /// Its data is still to come.
    #[error("image {name:?} is being imported, or its import was cut off")]
    Importing {
        /// The image.
        name: String,
    },
    /// The pool cannot be placed on the nodes that are registered.
    #[error("{0}")]
    #[serde(skip)]
    Placement(#[from] PlacementError),
    /// See [`COPIES_MAX`].
    #[error("cannot keep {0} copies: a pool has at most {COPIES_MAX}")]
    TooManyCopies(u8),
    /// Minimum beyond the number of copies.
    #[error("min copies must be from 1 to the number of copies ({copies}), not {min_copies}")]
    MinCopies {
        /// Copies.
        copies: u8,
        /// Minimum asked for.
        min_copies: u8,
    },
    /// The pool still holds images.
    #[error("pool {name:?} still holds {count} image(s), {first:?} for one: remove them first")]
    NotEmpty {
        /// The pool.
        name: String,
        /// How many.
        count: usize,
        /// One of them.
        first: String,
    },
    /// It may be forgotten only when it is gone.
    #[error("node {0} is up: stop it first (`drystone node drain` moves its copies while it works)")]
    StillUp(NodeId),
    /// The other nodes lack the failure domains for a drain.
    #[error("cannot drain node {node}: pool {pool} keeps its copies there: {why}")]
    #[serde(skip)]
    NoRoom {
        /// The node.
        node: NodeId,
        /// A pool that needs it.
        pool: String,
        /// What that would lack.
        why: PlacementError,
    },
    /// The other nodes lack the space for a drain.
    #[error(
        "cannot drain node {node}: a slice of node {other} would be about {percent} % full, past backfillfull"
    )]
    TooFull {
        /// The node.
        node: NodeId,
        /// The one that would be fullest.
        other: NodeId,
        /// How full.
        percent: u64,
    },
    /// Data would be lost.
    #[error(
        "placement group(s) {} have no other complete copy that is up, or too few other shards. Images with parts there: {}. --accept-data-loss gives that up",
        some_of(.pgs), some_of(.images)
    )]
    #[serde(skip)]
    LastCopy {
        /// Where.
        pgs: Vec<PgId>,
        /// Whose.
        images: Vec<String>,
    },
    /// A node's version is too old for `disk accept`.
    #[error(
        "node {0} runs a version that would erase newer copies instead of merging them: upgrade and restart it first"
    )]
    CannotMerge(NodeId),
    /// Restored metadata does not know yet where the copies are.
    #[error(
        "the metadata was restored, and not every disk has said what it holds, so this may be the last copy of something. Start \
         the missing nodes, or see `drystone meta confirm --without-missing --dry-run`"
    )]
    Unheard,
    /// Old data still lies past its end.
    #[error("image {name:?} cannot grow before the data past its end is erased: repeat the command")]
    Shrinking {
        /// The image.
        name: String,
    },
    /// Thresholds that are in no order.
    #[error(
        "the thresholds must be 0 % < nearfull <= backfillfull <= full <= 100 %, not {nearfull_percent} %, \
         {backfillfull_percent} %, {full_percent} %"
    )]
    Thresholds {
        /// Warned of.
        nearfull_percent: u8,
        /// No more recovery.
        backfillfull_percent: u8,
        /// No more new data.
        full_percent: u8,
    },
    /// Not a size.
    #[error(
        "an image's size must be a multiple of {SECTOR_BYTES} from {SECTOR_BYTES} to 2^62 bytes, not {0}"
    )]
    Size(u64),
    /// Data would be cut off.
    #[error("image {name:?} has {now} bytes; making it {wanted} bytes long cuts data off: say so explicitly")]
    Shrinks {
        /// The image.
        name: String,
        /// Present size.
        now: u64,
        /// Wanted size.
        wanted: u64,
    },
    /// The caller's key lacks a right. The text begins with a verb.
    #[error("this key may not {0}")]
    Denied(String),
    /// A node and a client do not understand each other.
    #[error("the request or its answer cannot be read: {0}")]
    Unreadable(String),
    /// A value in the store is not what it should be.
    #[error("the metadata under {0} cannot be read; see `drystone meta get`")]
    Damaged(String),
    /// The store did not answer.
    #[error("metadata store: {0}")]
    #[serde(skip)]
    Store(Status),
    /// A snapshot or clone stands in the way, or cannot be made.
    #[error(transparent)]
    Layers(#[from] snapshots::LayerError),
    /// A file system does not allow it.
    #[error(transparent)]
    Files(#[from] files::FilesRefusal),
    /// An erasure code cannot be had, or stands in the way.
    #[error(transparent)]
    #[serde(skip)]
    Code(#[from] codes::CodeRefusal),
    /// A pool cannot have that number of placement groups.
    #[error(transparent)]
    #[serde(skip)]
    Split(#[from] split::SplitRefusal),
    /// A host is not admitted.
    #[error(transparent)]
    #[serde(skip)]
    Join(#[from] join::JoinError),
    /// Keys, or who is let in, cannot be changed so.
    #[error(transparent)]
    #[serde(skip)]
    Access(#[from] access::AccessRefusal),
    /// Racks, classes or weights cannot be so.
    #[error(transparent)]
    #[serde(skip)]
    Layout(#[from] layout::LayoutRefusal),
}

impl AdminError {
    /// See [`AdminError::NotFound`]; no others are named.
    pub fn not_found(kind: &'static str, name: impl ToString) -> Self {
        Self::NotFound { kind, name: name.to_string(), known: Vec::new() }
    }
}

fn hint(known: &[String]) -> String {
    if known.is_empty() { String::new() } else { format!("; there is {}", known.join(", ")) }
}

/// The first few of some names, and how many more there are.
pub fn some_of<T: ToString>(all: &[T]) -> String {
    if all.is_empty() { "none".to_owned() } else { first_of(all, 8) }
}

/// The same with up to `most` names, and nothing if there are none.
pub fn first_of<T: ToString>(all: &[T], most: usize) -> String {
    let names: Vec<String> = all.iter().take(most).map(T::to_string).collect();
    match all.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Text as one word of a shell.
pub fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "-_./:+,%@=".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// A name as the last word of a command that a person can paste.
pub fn last_word(name: &str) -> String {
    let dash = if name.starts_with('-') { "-- " } else { "" };
    format!("{dash}{}", quoted(name))
}

/// The write that gives a key this value.
pub fn put<T: Serialize>(key: String, value: &T) -> Result<Write, AdminError> {
    let value = serde_json::to_string(value).map_err(|_| AdminError::Damaged(key.clone()))?;
    Ok(Write::Put { key, value, lease: None })
}

fn check_name(name: &str) -> Result<(), AdminError> {
    let fine = !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && name.trim() == name
        && !name.chars().any(|c| c.is_control() || c == '/' || c == '@');
    if fine { Ok(()) } else { Err(AdminError::Name(name.to_owned())) }
}

/// The ranges to read for a list of prefixes.
pub fn ranges(prefixes: &[String]) -> Vec<MetaRequest> {
    prefixes.iter().map(|prefix| MetaRequest::Range { prefix: prefix.clone(), limit: u32::MAX }).collect()
}

/// A pool to be created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSpec {
    /// Its name.
    pub name: String,
    /// Copies of each object.
    pub copies: u8,
    /// Below this many live copies nothing is served; by default a majority.
    pub min_copies: Option<u8>,
    /// An erasure code in place of copies: `copies` is then not looked at.
    pub code: Option<wire::shard::Code>,
    /// Placement groups; by default by the number of slices.
    pub pg_count: Option<u32>,
    /// What copies may not share.
    pub failure_domain: FailureDomain,
    /// How often its PGs are scrubbed.
    pub scrub: ScrubPlan,
}

impl PoolSpec {
    /// A pool with copies on different hosts, and the defaults.
    pub fn new(name: &str, copies: u8) -> Self {
        Self {
            name: name.to_owned(),
            copies,
            min_copies: None,
            code: None,
            pg_count: None,
            failure_domain: FailureDomain::Host,
            scrub: ScrubPlan::default(),
        }
    }
}

/// What `create_pool` needs to know.
pub fn reads_create_pool() -> Vec<String> {
    [key::GUARD, key::NEXT_ID, key::POOLS, key::NODES, key::DRAINS, placement::layout::LAYOUT]
        .map(str::to_owned)
        .to_vec()
}

/// Creates a pool. Refused when it could not be placed on the registered nodes.
pub fn create_pool(keys: &Keys, spec: &PoolSpec) -> Result<(Pool, MetaRequest), AdminError> {
    create_pool_on(keys, spec, &SpreadChange::default())
}

/// The same with classes, or with another failure domain than `spec` can name.
pub fn create_pool_on(
    keys: &Keys,
    spec: &PoolSpec,
    asked: &SpreadChange,
) -> Result<(Pool, MetaRequest), AdminError> {
    check_name(&spec.name)?;
    let pools: Vec<Pool> = keys.all(key::POOLS)?;
    if pools.iter().any(|pool| pool.name == spec.name) {
        return Err(AdminError::Exists { kind: "pool", name: spec.name.clone() });
    }
    let (view, room) = (keys.view()?, keys.topology()?);
    let next: NextId = keys.get(key::NEXT_ID)?.unwrap_or_default();
    let mut pool = Pool {
        id: next.pool,
        name: spec.name.clone(),
        copies: spec.code.map_or(spec.copies, |code| code.width()),
        min_copies: 1,
        code: spec.code,
        pg_count: spec.pg_count.unwrap_or(1),
        failure_domain: spec.failure_domain,
        removing: false,
        scrub: spec.scrub,
    };
    let mut spread = asked.apply(&view, &mut pool, &Default::default())?;
    if asked.classes.is_none() && layout::check_nodes(&view).is_ok() {
        spread = spread::unmixed(&room, &pool, spread)?;
    }
    let (slices, others) =
        (room.for_pool(&spread).spots().len(), pools.iter().map(|pool| u64::from(pool.pg_count)));
    pool.pg_count = spec.pg_count.unwrap_or_else(|| pg_count::usual(slices, pool.copies, others.sum()));
    pool.min_copies = spec.min_copies.unwrap_or_else(|| spread::usual_minimum(&pool, &spread));
    check_copies(&pool)?;
    codes::check_nodes(keys, &pool)?;
    spread::check_room(&room, &pool, &spread)?;
    let name_key = key::pool_name(&pool.name);
    let compares = vec![
        keys.unchanged(key::NEXT_ID.to_owned()),
        Compare::ModRevision { key: name_key.clone(), revision: Revision(0) },
    ];
    let next = NextId { pool: PoolId(next.pool.0.saturating_add(1)), ..next };
    let mut writes =
        vec![put(key::NEXT_ID.to_owned(), &next)?, put(key::pool(pool.id), &pool)?, put(name_key, &pool.id)?];
    writes.extend(spread::store(keys, &view, &pool, &spread)?.map(|(_, write)| write));
    Ok((pool, keys.guarded(compares, writes)))
}

fn check_copies(pool: &Pool) -> Result<(), AdminError> {
    let Pool { copies, min_copies, .. } = *pool;
    match pool.code {
        None if copies > COPIES_MAX => Err(AdminError::TooManyCopies(copies)),
        _ if (pool.scheme().needed()..=copies.into()).contains(&min_copies.into()) => Ok(()),
        Some(code) => Err(codes::CodeRefusal::Minimum { code, asked: min_copies }.into()),
        None => Err(AdminError::MinCopies { copies, min_copies }),
    }
}

/// What `remove_pool` needs to know.
pub fn reads_remove_pool() -> Vec<String> {
    [key::NEXT_ID, key::POOLS, key::IMAGES, layers::LAYERS].map(str::to_owned).to_vec()
}

pub(crate) fn find_pool(keys: &Keys, name: &str) -> Result<Pool, AdminError> {
    let pools: Vec<Pool> = keys.all(key::POOLS)?;
    let known = pools.iter().map(|pool| format!("{:?}", pool.name)).take(10).collect();
    let found = pools.into_iter().find(|pool| pool.name == name);
    found.ok_or_else(|| AdminError::NotFound { kind: "pool", name: name.to_owned(), known })
}

/// Begins to remove an empty pool; the director does the rest.
pub fn remove_pool(keys: &Keys, name: &str) -> Result<MetaRequest, AdminError> {
    let pool = find_pool(keys, name)?;
    let images: Vec<Image> = keys.all(key::IMAGES)?;
    let mut inside = images.iter().filter(|image| image.pool == pool.id);
    if let Some(first) = inside.next() {
        let (name, first, count) = (name.to_owned(), first.name.clone(), 1 + inside.count());
        return Err(AdminError::NotEmpty { name, count, first });
    }
    for image in &images {
        if clones::ancestors(keys, image.id)?.iter().any(|parent| parent.pool == pool.id) {
            return Err(
                snapshots::LayerError::PoolOfParent { pool: pool.name, clone: image.name.clone() }.into()
            );
        }
    }
    // Creating an image compares the pool's revision and takes the next number, so none can slip in.
    let compares = vec![keys.unchanged(key::pool(pool.id)), keys.unchanged(key::NEXT_ID.to_owned())];
    let writes = vec![put(key::pool(pool.id), &Pool { removing: true, ..pool })?];
    Ok(MetaRequest::Txn { compares, writes })
}

/// An image's `size_bytes` and `exact_bytes` for a length in whole sectors.
fn sizes(bytes: u64) -> Result<(u64, Option<u64>), AdminError> {
    if bytes == 0 || bytes > IMAGE_BYTES_MAX || !bytes.is_multiple_of(SECTOR_BYTES as u64) {
        return Err(AdminError::Size(bytes));
    }
    let whole = bytes.next_multiple_of(BLOCK_BYTES as u64);
    Ok((whole, (whole != bytes).then_some(bytes)))
}

/// What `create_image` needs to know.
pub fn reads_create_image(name: &str) -> Vec<String> {
    let nodes = is_volume(name).then(|| key::NODES.to_owned());
    [key::NEXT_ID.to_owned(), key::POOLS.to_owned(), key::image_name(name)].into_iter().chain(nodes).collect()
}

/// Creates a disk. `now_ms` is the wall clock, for people.
pub fn create_image(
    keys: &Keys,
    pool: &str,
    name: &str,
    size_bytes: u64,
    now_ms: u64,
) -> Result<(Image, MetaRequest), AdminError> {
    files::check_kind(false, name)?;
    new_image(keys, pool, name, size_bytes, now_ms, false)
}

/// Of the kind that its name says.
fn new_image(
    keys: &Keys,
    pool: &str,
    name: &str,
    size_bytes: u64,
    now_ms: u64,
    importing: bool,
) -> Result<(Image, MetaRequest), AdminError> {
    files::check_image_name(name)?;
    if is_volume(name) {
        files::check_new(keys, name, size_bytes)?;
    }
    let (size_bytes, exact_bytes) = sizes(size_bytes)?;
    let pool = find_pool(keys, pool)?;
    if pool.removing {
        return Err(AdminError::Removing { kind: "pool", name: pool.name });
    }
    let name_key = key::image_name(name);
    if keys.items.contains_key(&name_key) {
        return Err(name_taken(name));
    }
    let next: NextId = keys.get(key::NEXT_ID)?.unwrap_or_default();
    let image = Image {
        id: next.image,
        name: name.to_owned(),
        pool: pool.id,
        size_bytes,
        removing: importing,
        importing,
        created_ms: now_ms,
        limits: Limits::default(),
        shrinking_from: None,
        exact_bytes,
        damaged: None,
    };
    let compares = vec![
        keys.unchanged(key::NEXT_ID.to_owned()),
        Compare::ModRevision { key: name_key.clone(), revision: Revision(0) },
        keys.unchanged(key::pool(pool.id)),
    ];
    let next = NextId { image: ImageId(next.image.0.saturating_add(1)), ..next };
    let writes = vec![
        put(key::NEXT_ID.to_owned(), &next)?,
        put(key::image(image.id), &image)?,
        put(name_key, &image.id)?,
    ];
    Ok((image, MetaRequest::Txn { compares, writes }))
}

fn name_taken(name: &str) -> AdminError {
    let (kind, name) = files::split(name).map_or(("image", name), |(kind, own)| (kind.noun(), own));
    AdminError::Exists { kind, name: name.to_owned() }
}

/// What is needed to find an image by name; then its record (`key::image`) is to be read.
pub fn reads_image_id(name: &str) -> Vec<String> {
    vec![key::image_name(name)]
}

/// The number of an image.
pub fn image_id(keys: &Keys, name: &str) -> Result<ImageId, AdminError> {
    let missing = || AdminError::not_found("image", name);
    keys.get(&key::image_name(name))?.ok_or_else(missing)
}

fn find_image(keys: &Keys, name: &str) -> Result<Image, AdminError> {
    let id = image_id(keys, name)?;
    let missing = || AdminError::not_found("image", name);
    keys.get(&key::image(id))?.ok_or_else(missing)
}

/// An image by its number, in any state.
fn image_of(keys: &Keys, id: ImageId) -> Result<Image, AdminError> {
    keys.get(&key::image(id))?.ok_or_else(|| AdminError::not_found("image", format!("number {id}")))
}

/// The image, if it can be opened.
fn ready(image: Image) -> Result<Image, AdminError> {
    match image.state() {
        ImageState::Ready => Ok(image),
        ImageState::Importing => Err(AdminError::Importing { name: image.name }),
        ImageState::Removing => Err(AdminError::Removing { kind: "image", name: image.name }),
        ImageState::Trashed => Err(snapshots::LayerError::Trashed(image.name).into()),
        ImageState::Damaged => Err(snapshots::LayerError::Damaged(image.name).into()),
    }
}

fn layers_of(keys: &Keys, image: ImageId) -> Result<Option<Layers>, AdminError> {
    keys.get(&layers::key_of(layers::LAYERS, image))
}

/// A transaction in the making. Whatever it writes must still be as it was read.
struct Draft<'a> {
    keys: &'a Keys,
    compares: Vec<Compare>,
    writes: Vec<Write>,
}

impl<'a> Draft<'a> {
    fn new(keys: &'a Keys) -> Self {
        Self { keys, compares: Vec::new(), writes: Vec::new() }
    }

    /// Makes another transaction a part of this one.
    fn include(&mut self, other: MetaRequest) {
        if let MetaRequest::Txn { compares, writes } = other {
            self.compares.extend(compares);
            self.writes.extend(writes);
        }
    }

    fn rely_on(&mut self, key: String) {
        self.compares.push(self.keys.unchanged(key));
    }

    fn put<T: Serialize>(&mut self, key: String, value: &T) -> Result<(), AdminError> {
        self.rely_on(key.clone());
        put(key, value).map(|write| self.writes.push(write))
    }

    fn put_layers(&mut self, record: &Layers) -> Result<(), AdminError> {
        self.put(layers::key_of(layers::LAYERS, record.image), record)
    }

    /// Of a key that changes only together with one that is compared.
    fn delete(&mut self, key: String) {
        self.writes.push(Write::Delete { key });
    }

    fn finish(self) -> MetaRequest {
        MetaRequest::Txn { compares: self.compares, writes: self.writes }
    }
}

/// Changes an image's size. Making it smaller must be asked for; then the data past the new end is to be erased, and
/// `finish_shrink` called.
pub fn resize_image(
    keys: &Keys,
    name: &str,
    size_bytes: u64,
    may_shrink: bool,
) -> Result<(Image, MetaRequest), AdminError> {
    let (wanted, (size_bytes, exact_bytes)) = (size_bytes, sizes(size_bytes)?);
    let image = ready(find_image(keys, name)?)?;
    if is_volume(name) && wanted != image.size_bytes {
        return Err(files::FilesRefusal::HasNoSize(image.name).into());
    }
    if size_bytes < image.size_bytes && !may_shrink {
        let (name, now) = (name.to_owned(), image.size_bytes);
        return Err(AdminError::Shrinks { name, now, wanted: size_bytes });
    }
    if size_bytes > image.size_bytes && image.shrinking_from.is_some() {
        return Err(AdminError::Shrinking { name: image.name });
    }
    let shrinking_from = image.shrinking_from.or((size_bytes < image.size_bytes).then_some(image.size_bytes));
    // Data is cut off in whole blocks only.
    let kept = image.exact_bytes.filter(|_| size_bytes == image.size_bytes);
    let exact_bytes = if wanted > image.disk_bytes() { exact_bytes } else { kept };
    let image = Image { size_bytes, exact_bytes, shrinking_from, ..image };
    keys.replacing(key::image(image.id), &image).map(|request| (image, request))
}

/// Says that nothing lies past the image's end. `image` and `revision` are its record as it was before the erasing began.
pub fn finish_shrink(image: &Image, revision: Revision) -> Result<MetaRequest, AdminError> {
    let writes = vec![put(key::image(image.id), &Image { shrinking_from: None, ..image.clone() })?];
    Ok(MetaRequest::Txn {
        compares: vec![Compare::ModRevision { key: key::image(image.id), revision }],
        writes,
    })
}

/// Sets how much each client may do with an image.
pub fn limit_image(keys: &Keys, name: &str, limits: Limits) -> Result<(Image, MetaRequest), AdminError> {
    let image = Image { limits, ..find_image(keys, name)? };
    keys.replacing(key::image(image.id), &image).map(|request| (image, request))
}

/// Removes an image's records. Primaries erase the objects that are left.
pub fn finish_remove_image(image: &Image) -> MetaRequest {
    let compares = vec![Compare::Exists { key: key::image(image.id) }];
    let writes = vec![
        Write::Delete { key: key::image(image.id) },
        Write::Delete { key: key::image_name(&image.name) },
        Write::DeletePrefix { prefix: key::hold(image.id) },
    ];
    MetaRequest::Txn { compares, writes }
}

/// What `want_scrub` needs to know.
pub fn reads_want_scrub(pg: PgId) -> Vec<String> {
    vec![key::pg(pg), key::scrub(pg)]
}

/// Asks the PG's primary to scrub it now. A deep one that is wanted already stays wanted.
pub fn want_scrub(keys: &Keys, pg: PgId, depth: ScrubDepth) -> Result<MetaRequest, AdminError> {
    let missing = AdminError::not_found("placement group", pg);
    keys.get::<placement::PgRecord>(&key::pg(pg))?.ok_or(missing)?;
    let record: ScrubRecord = keys.get(&key::scrub(pg))?.unwrap_or_default();
    let wanted = Some(record.wanted.map_or(depth, |before| before.max(depth)));
    let compares = vec![keys.unchanged(key::scrub(pg)), Compare::Exists { key: key::pg(pg) }];
    Ok(MetaRequest::Txn { compares, writes: vec![put(key::scrub(pg), &ScrubRecord { wanted, ..record })?] })
}
