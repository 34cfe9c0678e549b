//! Pools: codes, layouts, splits, and running out of space.

mod capacity;
mod coded;
mod full;
mod growing;
mod layout;
mod limits;
mod rails;
mod reserve;
mod single_copy;
