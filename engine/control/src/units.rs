//! Factors between units of time.

pub(crate) const NS_PER_MS: u64 = 1_000_000;
pub(crate) const MS_PER_S: u64 = 1_000;
pub(crate) const NS_PER_S: u64 = NS_PER_MS * MS_PER_S;
