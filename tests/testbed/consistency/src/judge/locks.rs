//! A counter under a lock: holders exclude each other, and each sees all that the earlier ones did.

use crate::finding::{Anomaly, Checked};
use crate::history::{Event, Evidence};

/// Its event begins after the lock was taken, and ends before it is released.
#[derive(Debug)]
pub struct Held {
    /// An exclusive holder adds one to the counter.
    pub is_exclusive: bool,
    pub counter_read: u32,
}

pub fn judge(events: &[Event<Held>]) -> Checked<Evidence> {
    for (index, event) in events.iter().enumerate() {
        let mut concurrent = events[index + 1..].iter().take_while(|later| later.begin < event.end);
        if let Some(other) = concurrent.find(|other| event.what.is_exclusive || other.what.is_exclusive) {
            return Anomaly::LockConflict.found(format!("{event} overlaps {other}"));
        }
    }

    let mut additions = 0;
    for event in events {
        if event.what.counter_read != additions {
            let anomaly =
                if event.what.counter_read < additions { Anomaly::Stale } else { Anomaly::Fabricated };
            return anomaly.found(format!("{event} follows {additions} additions"));
        }
        additions += u32::from(event.what.is_exclusive);
    }
    Ok(super::handovers(events))
}
