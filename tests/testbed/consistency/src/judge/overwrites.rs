//! A file that hosts overwrite whole. A write that was not synced may be delayed or dropped, but never lands on a later one.

use crate::finding::{Anomaly, Checked};
use crate::history::{Event, Evidence};
use crate::record::Record;

#[derive(Debug)]
pub enum Op {
    Wrote(Record),
    /// An `fsync` has succeeded after that write.
    Synced(Record),
    Read(Record),
}

pub fn judge(events: &[Event<Op>]) -> Checked<Evidence> {
    let write_of = |record| events.iter().find(|it| matches!(it.what, Op::Wrote(own) if own == record));
    let has_landed = |record, before: &Event<Op>| {
        let mut earlier = events.iter().filter(|it| it.precedes(before));
        earlier.any(|it| matches!(it.what, Op::Synced(own) | Op::Read(own) if own == record))
    };

    for read in events {
        let Op::Read(found) = read.what else { continue };
        let Some(source) = write_of(found).filter(|write| !read.precedes(write)) else {
            return Anomaly::Fabricated.found(format!("nobody had written what {read} has found"));
        };

        for between in events.iter().filter(|it| source.precedes(it) && it.precedes(read)) {
            if matches!(between.what, Op::Wrote(record) if has_landed(record, read)) {
                return Anomaly::Lost
                    .found(format!("{read} has found {source}, and not the later {between}"));
            }
        }
    }
    Ok(super::handovers(events))
}
