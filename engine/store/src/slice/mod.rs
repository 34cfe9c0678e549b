//! The state machine of one slice. `store` names its parts, each of which owns its state; start there.
//!
//! | subject | modules |
//! |---|---|
//! | the whole | `store`, `lifecycle`, `progress` |
//! | writing | `write`, `tentative` and `undecided` (shards), `append`, `lanes` |
//! | reading | `reads` |
//! | which objects there are, and comparing copies | `objects` |
//! | where blocks are, and checkpoints | `overlay`, `pages`, `super_writer` |
//! | opening | `open`, `replay`, `pages::load`, `incarnation`, `salvage` |
//! | free space | `room`, `placing` |
//! | keeping blocks in order, and hard disks | `moves` |
//! | operations in flight, and an SSD in front | `device` |
//! | discards, the scrub of structures, and the cluster's metadata | `background` |

pub(crate) mod append;
pub(crate) mod background;
pub(crate) mod device;
pub(crate) mod incarnation;
pub(crate) mod lanes;
pub(crate) mod lifecycle;
pub(crate) mod moves;
pub(crate) mod objects;
pub(crate) mod open;
pub(crate) mod overlay;
pub(crate) mod pages;
pub(crate) mod placing;
pub(crate) mod prefetch;
pub(crate) mod progress;
pub(crate) mod reads;
pub(crate) mod replay;
pub(crate) mod room;
pub(crate) mod salvage;
pub(crate) mod store;
pub(crate) mod super_writer;
pub(crate) mod tentative;
pub(crate) mod undecided;
pub(crate) mod write;
