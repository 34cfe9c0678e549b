//! The transactions of administrators, as pure functions from what was read to what is to be written.
//!
//! Every write compares what it was computed from, so two administrators at once do no harm: one of them gets `CompareFailed`, reads
//! again and tries again.
//!
//! Use: submit a `MetaRequest::Range` for every prefix that `reads_*` names, collect the answers in
//! `Keys`, call the function, submit its transaction.

pub mod access;
mod builder;
pub mod change;
pub mod clones;
pub mod codes;
pub mod disks;
pub mod edit;
mod error;
pub mod files;
pub mod forecast;
pub mod generations;
mod image_record;
pub mod images;
pub mod import;
mod io_limits;
pub mod join;
mod keys;
pub mod late;
pub mod layout;
pub mod losses;
pub mod moves;
mod names_pools;
pub mod nodes;
pub mod pg_count;
pub mod pool_losses;
mod pools;
pub mod quotas;
pub mod settings;
pub mod single_copy;
pub mod snapshots;
pub mod split;
pub mod spread;
pub mod store_addresses;
pub mod tenants;
mod text;
pub mod votes;

pub use builder::put;
pub use error::AdminError;
pub use image_record::{
    create_image, finish_remove_image, finish_shrink, image_id, limit_image, reads_create_image,
    reads_image_id, resize_image,
};
pub use keys::{Keys, Source, names_of_images_in, pgs_of_image, ranges, reads_map, with_ancestors};
pub use pools::{
    PoolSpec, create_pool, create_pool_on, reads_create_pool, reads_remove_pool, reads_want_scrub,
    remove_pool, want_scrub,
};
pub use text::{
    counted, first_of, format_bytes, format_millis, format_seconds, last_word, listed, plural, quoted,
    some_of,
};

pub(crate) use builder::{TxnBuilder, unconditional};
pub(crate) use image_record::{image_of, layers_of, require_ready};
pub(crate) use pools::find_pool;

use builder::absent;
use error::KNOWN_LISTED_MAX;
use image_record::{ImageSize, InitialState, name_taken, new_image};
use pools::check_copies;

/// Longest name of a pool or image, in bytes: with its prefix it is a key of the metadata store.
pub const NAME_BYTES_MAX: usize = 480;
/// Largest image: 2^52 blocks are beyond any cluster and leave room for arithmetic.
pub const IMAGE_BYTES_MAX: u64 = 1 << 62;
/// Most copies of an object: beyond this, more copies add cost and no safety.
pub const COPIES_MAX: u8 = 7;

fn check_name(name: &str) -> Result<(), AdminError> {
    let is_valid = !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && name.trim() == name
        && !name.chars().any(|c| c.is_control() || c == '/' || c == '@');
    if is_valid { Ok(()) } else { Err(AdminError::Name(name.to_owned())) }
}
