//! The judges: pure functions of a history, which share no code with the product.

pub mod directory;
pub mod linearizable;
pub mod listing;
pub mod locks;
pub mod log;
pub mod object;
pub mod overwrites;
pub mod register;
#[cfg(test)]
mod tests;

use crate::history::{Event, Evidence, NEVER};

/// Counts the answered operations that came next after another host's.
fn handovers<T>(events: &[Event<T>]) -> Evidence {
    let answered: Vec<_> = events.iter().filter(|event| event.end != NEVER).collect();
    answered.windows(2).filter(|pair| pair[0].host != pair[1].host).count()
}
