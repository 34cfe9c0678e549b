//! Damage and the ways back: what guards data never loses it.

mod accepting;
mod background;
pub mod damage;
mod old_copies;
mod rebuilding;
mod rescue;
mod restore;
mod structures;
