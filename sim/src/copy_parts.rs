//! Stands in for a node's journal: it puts the parts of a control core's copy together, without packing them.

use collections::SortedMap;
use engine_control::{CopyPart, MetaCopy, PartKind};
use wire::control::{Change, KeyValue};

type Keys = SortedMap<String, KeyValue>;

#[derive(Default)]
pub(crate) struct CopyParts {
    current: Keys,
    next: Option<Keys>,
}

impl CopyParts {
    /// Takes the next part, and returns the copy if that completes one.
    pub(crate) fn push(&mut self, part: &CopyPart) -> Option<MetaCopy> {
        match part.kind {
            PartKind::NewBase => self.next = Some(Keys::new()),
            PartKind::BaseComplete(_) => self.current = self.next.take()?,
            PartKind::Base | PartKind::Changes | PartKind::Complete(_) => {}
        }

        let is_base = matches!(part.kind, PartKind::NewBase | PartKind::Base);
        for keys in self.next.iter_mut().chain((!is_base).then_some(&mut self.current)) {
            for change in &part.changes {
                match change {
                    Change::Put(item) => keys.insert(item.key.clone(), item.clone()),
                    Change::Delete { key } => keys.remove(key),
                };
            }
        }

        let revision = part.kind.revision()?;
        Some(MetaCopy { revision, items: self.current.values().cloned().collect() })
    }
}
