//! `s3_gateway`: the stores of a cluster, for one thread that runs Tokio with a `LocalSet`.
//!
//! A [`Gateway`] drives the thread's hub, through which a [`Store`] calls its leader. A [`ObjectWriter`] and a [`ObjectReader`] move an object's
//! data to and from the primaries of the store's image (`image`), in chunks from one arena (`buffers`). New data goes to addresses
//! that the thread has reserved (`reservations`). Both encrypt or decrypt if they are given an object's key (`keys`).

mod blocking;
mod buffers;
mod digest;
mod gateway;
mod image;
mod keys;
mod reader;
mod reservations;
mod store;
mod writer;

pub use blocking::BlockingClient;
pub use gateway::{Gateway, StoreProtocol};
pub use keys::KeyError;
pub use reader::{ObjectChunk, ObjectReader};
pub use s3::{REPAIR_RULES, STORE, look_up, store_keys_on};
pub use store::Store;
pub use volume_client::{ClientConfig, VolumeReader};
pub use writer::ObjectWriter;

use placement::files::Kind;
use volume::Findings;
use volume::lost::Probe;

/// Checks the store's snapshot `NAME@SNAPSHOT` in the calling thread, as `s3::check_with_policies` does.
pub fn check(
    setup: &ClientConfig,
    snapshot: &str,
    probe: Probe<'_>,
    visit_policy: &mut dyn FnMut(&str, &str),
    is_cancelled: impl Fn() -> bool + Clone + 'static,
) -> Result<Findings, volume_client::Error> {
    let check_database = |device| s3::check_with_policies(device, probe, visit_policy);
    volume_client::check_volume(setup, &Kind::Store.image_name(snapshot), check_database, is_cancelled)
}
