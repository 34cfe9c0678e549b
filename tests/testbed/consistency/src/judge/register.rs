//! The model of a name that is replaced by renames: an open finds the file that has the name now.

use super::linearizable::Model;
use crate::record::Record;

#[derive(Debug)]
pub enum Op {
    Saved(Record),
    /// `None` if the name did not exist.
    Opened(Option<Record>),
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Register(Option<Record>);

impl Model for Register {
    type Op = Op;

    fn apply(&self, op: &Op) -> Option<Self> {
        match *op {
            Op::Saved(record) => Some(Self(Some(record))),
            Op::Opened(found) => (found == self.0).then_some(Self(found)),
        }
    }
}
