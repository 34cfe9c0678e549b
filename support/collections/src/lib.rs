//! `collections`: an ordered map and set that are cheap to compile.
//!
//! State machines must iterate in a reproducible order, so the workspace has several hundred types of ordered maps. The standard
//! B-tree is compiled once for each of them, which would be two fifths of all our code. `SortedMap` and
//! `SortedSet` need a fraction of that. Their methods, order, serialisation and schemas are those of `BTreeMap` and `BTreeSet`.
//!
//! They have only two levels, and suit up to about a million entries. A map that grows with the objects on a disk is a `BTreeMap`,
//! and so is one in a public type.

#![forbid(unsafe_code)]

mod encoding;
pub mod map;
pub mod set;
#[cfg(test)]
mod tests;

pub use map::SortedMap;
pub use set::SortedSet;
