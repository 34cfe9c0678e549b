//! Hosts that take turns in one directory must get the answers that a single machine would give.

use crate::finding::{Anomaly, Checked};
use crate::history::{Event, Evidence};
use crate::record::{Bytes, Record};
use std::collections::BTreeMap;

pub type Name = &'static str;

#[derive(Clone, Copy, Debug)]
pub enum Call {
    /// With `O_CREAT` and `O_TRUNC`.
    Replace(Name, Record),
    /// With `O_CREAT` and `O_APPEND`.
    Append(Name, Record),
    Overwrite(Name, usize, Record),
    Truncate(Name, usize),
    Read(Name),
    CreateExclusive(Name),
    Rename(Name, Name),
    Link(Name, Name),
    Unlink(Name),
    List,
}

#[derive(PartialEq, Eq, Debug)]
pub enum Answer {
    Done,
    NotFound,
    Exists,
    Contents(Bytes),
    Names(Vec<String>),
}

#[derive(Debug)]
pub struct Op {
    pub call: Call,
    pub answer: Answer,
}

#[derive(Default)]
struct Directory {
    /// Indexes into `files`.
    names: BTreeMap<Name, usize>,
    files: Vec<Vec<u8>>,
}

impl Directory {
    fn open(&mut self, name: Name) -> Option<&mut Vec<u8>> {
        self.files.get_mut(*self.names.get(name)?)
    }

    fn create(&mut self, name: Name) -> &mut Vec<u8> {
        let file = *self.names.entry(name).or_insert(self.files.len());
        if file == self.files.len() {
            self.files.push(Vec::new());
        }
        &mut self.files[file]
    }

    /// `None` if a name is missing.
    fn apply(&mut self, call: Call) -> Option<Answer> {
        match call {
            Call::Replace(name, record) => *self.create(name) = record.encode(),
            Call::Append(name, record) => self.create(name).extend(record.encode()),
            Call::Overwrite(name, offset, record) => {
                let file = self.open(name)?;
                let end = offset + record.len;
                file.resize(end.max(file.len()), 0);
                file[offset..end].copy_from_slice(&record.encode());
            }
            Call::Truncate(name, len) => self.open(name)?.resize(len, 0),
            Call::Read(name) => return Some(Answer::Contents(Bytes(self.open(name)?.clone()))),
            Call::CreateExclusive(name) if self.names.contains_key(name) => return Some(Answer::Exists),
            Call::CreateExclusive(name) => {
                self.create(name);
            }
            Call::Rename(from, to) => {
                let file = *self.names.get(from)?;
                // A rename between two links of one file leaves both.
                if self.names.insert(to, file) != Some(file) {
                    self.names.remove(from);
                }
            }
            Call::Link(from, to) => {
                let file = *self.names.get(from)?;
                if self.names.contains_key(to) {
                    return Some(Answer::Exists);
                }
                self.names.insert(to, file);
            }
            Call::Unlink(name) => {
                self.names.remove(name)?;
            }
            Call::List => return Some(Answer::Names(self.names.keys().map(ToString::to_string).collect())),
        }
        Some(Answer::Done)
    }
}

pub fn judge(events: &[Event<Op>]) -> Checked<Evidence> {
    let mut directory = Directory::default();
    for event in events {
        let op = &event.what;
        let expected = directory.apply(op.call).unwrap_or(Answer::NotFound);
        if expected != op.answer {
            return Anomaly::NotLinearizable.found(format!("{event} should have given {expected:?}"));
        }
    }
    Ok(super::handovers(events))
}
