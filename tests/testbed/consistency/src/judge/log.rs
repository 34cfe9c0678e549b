//! Logs that are appended to, rotated and followed. They only grow, so their final contents say what each read should have given.

use crate::finding::{Anomaly, Checked};
use crate::history::{Event, Evidence, Time};
use crate::record::{Bytes, Record};
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Inode(pub u64);

#[derive(Debug)]
pub enum Op {
    /// The log's name has led to this file.
    Opened(Inode),
    /// This file has lost the log's name.
    Rotated(Inode),
    Appended(Inode, Record),
    Read {
        file: Inode,
        offset: usize,
        bytes: Bytes,
    },
    /// A read has met the end. The protocol promises that it knew of all appends before `fresh_at`.
    End {
        file: Inode,
        offset: usize,
        fresh_at: Time,
    },
}

pub type Contents = BTreeMap<Inode, Vec<u8>>;

/// An append, and where it ends in its file.
struct Placed<'a> {
    append: &'a Event<Op>,
    end: usize,
}

pub fn judge(events: &[Event<Op>], contents: &Contents) -> Checked<Evidence> {
    let placed = place_appends(events, contents)?;
    let appends_beyond =
        |file, offset| placed.get(&file).into_iter().flatten().filter(move |it| it.end > offset);

    let mut rotations = BTreeMap::<Inode, &Event<Op>>::new();
    let mut evidence = 0;
    for event in events {
        match event.what {
            Op::Appended(..) => {}
            Op::Rotated(file) => {
                rotations.insert(file, event);
            }
            Op::Opened(file) => {
                if let Some(rotation) = rotations.get(&file).filter(|rotation| rotation.precedes(event)) {
                    return Anomaly::Stale.found(format!("{event} follows {rotation}"));
                }
            }
            Op::Read { file, offset, ref bytes } => {
                let stored = contents.get(&file).and_then(|all| all.get(offset..offset + bytes.0.len()));
                if stored != Some(&bytes.0) {
                    return Anomaly::Fabricated.found(format!("{event} is not what the file has there"));
                }
                let source = appends_beyond(file, offset).next();
                evidence += usize::from(source.is_some_and(|it| it.append.host != event.host));
            }
            Op::End { file, offset, fresh_at } => {
                if let Some(missed) = appends_beyond(file, offset).find(|it| it.append.end < fresh_at) {
                    return Anomaly::Stale.found(format!("{event} misses {}", missed.append));
                }
            }
        }
    }
    Ok(evidence)
}

/// Each append must be in its file exactly once, in one piece, and behind those that had ended before it began.
fn place_appends<'a>(
    events: &'a [Event<Op>],
    contents: &Contents,
) -> Checked<BTreeMap<Inode, Vec<Placed<'a>>>> {
    let mut appends = BTreeMap::new();
    for event in events {
        if let Op::Appended(file, record) = event.what {
            appends.insert((file, record), event);
        }
    }

    let mut missing = appends.clone();
    let mut all = BTreeMap::new();
    for (&file, bytes) in contents {
        let mut placed: Vec<Placed<'_>> = Vec::new();
        let mut end = 0;
        while end < bytes.len() {
            let Some(record) = Record::decode_first(&bytes[end..]) else {
                let rest = Bytes(bytes[end..].to_vec());
                return Anomaly::Fabricated
                    .found(format!("{file:?} has no intact record at {end}: {rest:?}"));
            };
            let Some(&append) = appends.get(&(file, record)) else {
                return Anomaly::Fabricated.found(format!("nobody has appended {record:?} to {file:?}"));
            };
            if missing.remove(&(file, record)).is_none() {
                return Anomaly::Duplicated.found(format!("{append} is stored again at {end}"));
            }
            if let Some(later) = placed.iter().find(|it| append.precedes(it.append)) {
                return Anomaly::Reordered.found(format!("{append} is stored behind {}", later.append));
            }

            end += record.len;
            placed.push(Placed { append, end });
        }
        all.insert(file, placed);
    }

    match missing.values().next() {
        Some(append) => Anomaly::Lost.found(format!("{append} is not stored")),
        None => Ok(all),
    }
}
