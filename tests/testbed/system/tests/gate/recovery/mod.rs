//! Damage and the ways back: what guards data never loses it.

mod accepting;
mod background;
pub mod damage;
mod journal;
mod late_copies;
mod late_voter;
mod loss_records;
mod lost_data;
mod old_copies;
mod rebuilding;
mod rescue;
mod restore;
mod structures;
mod volume_damage;
mod volume_repair;
mod volume_rescue;
