//! What administration does only for nodes of older releases. Each module names its releases.

pub(crate) mod flattening;
pub(crate) mod mounts;
pub(crate) mod splits;
