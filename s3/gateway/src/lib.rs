//! `s3_gateway`: the stores of a cluster, for one thread that runs Tokio with a `LocalSet`.
//!
//! A [`Gateway`] drives the thread's client of images, and carries calls to the leaders. A [`Writer`] and a [`Reader`] move an
//! object's data at the primaries, in pieces from one arena. `space` has the store's image and reservations.

mod blocking;
mod reader;
mod space;
mod store;
mod thread;
mod writer;

pub use blocking::Client;
pub use reader::{Piece, Reader};
pub use store::Store;
pub use thread::{Gateway, Stores};
pub use writer::Writer;

use files_gateway::{Error, Findings, Setup};

/// Checks `NAME@SNAPSHOT` in this thread, as `s3::check_with_policies` does.
pub fn check(
    setup: &Setup,
    snapshot: &str,
    visit_policy: &mut dyn FnMut(&str, &str),
    is_cancelled: impl Fn() -> bool + Clone + 'static,
) -> Result<Findings, Error> {
    let check = |device| s3::check_with_policies(device, visit_policy);
    files_gateway::check_volume(
        setup,
        &placement::files::Kind::Store.image_name(snapshot),
        check,
        is_cancelled,
    )
}
