//! What only runs beside nodes of older releases, during a rolling upgrade.

pub(crate) mod cut_links;
