//! `engine_rescue`: disks in, image out, without a cluster. It only reads, and opens no file of its own.
//!
//! `scan` walks the disks and keeps what they hold of each object, `object` chooses a version and reads its blocks from copies or
//! shards, `views` says which layers and parents an image consists of, and `export` puts it together. `image` reads it at any
//! place. `docs/operate/rescue.md` tells the same to people.

#![forbid(unsafe_code)]

mod export;
mod image;
mod object;
mod scan;
mod views;

use thiserror::Error;
use wire::ClusterId;

pub use export::{Entry, Outcome, RANGES_MAX, export, list};
pub use image::{BlockState, Blocks, OpenImage};
pub use scan::Disk;
pub use views::Records;

/// Why nothing was brought back.
#[derive(Debug, Error)]
pub enum Error {
    /// A disk has no usable superblock.
    #[error("{disk}: {why}; leave it out")]
    NoDisk {
        /// Its name.
        disk: String,
        /// What is wrong.
        why: String,
    },
    /// The disks are of different clusters.
    #[error("{disk} belongs to cluster {cluster}, and the disks before it to another")]
    OtherCluster {
        /// Its name.
        disk: String,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// The disks know no such image or snapshot.
    #[error("the disks know no image or snapshot '{0}'; without --image all are listed")]
    NotFound(String),
    /// The image could not be written.
    #[error("writing failed: {0}")]
    Write(#[source] std::io::Error),
}
