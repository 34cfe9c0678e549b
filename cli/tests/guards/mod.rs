//! What guards data never loses it: the ways back, the trash, backups, `status` and its advice.

mod accepting;
mod background;
mod backups;
mod commands;
mod damage;
mod expiry;
mod protocols;
mod rebuilding;
mod reconnecting;
mod reserve;
