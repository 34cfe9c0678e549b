//! A snapshot on its way to a subscriber, part by part.

use super::followers::FollowerOptions;
use crate::config::{SNAPSHOT_PART_BYTES, SNAPSHOT_PART_ITEMS};
use reactor::{ConnId, Env, Net};
use std::collections::VecDeque;
use std::rc::Rc;
use wire::Revision;
use wire::control::{ControlMsg, KeyValue};
use wire::frame::CONTROL_PAYLOAD_BYTES_MAX;

pub(super) type Records = Box<dyn Iterator<Item = Rc<KeyValue>>>;

pub(super) struct SnapshotStream {
    revision: Revision,
    options: FollowerOptions,
    /// The next records. They are more than a part has, unless `rest` has none.
    ahead: VecDeque<Rc<KeyValue>>,
    rest: Records,
}

impl SnapshotStream {
    pub(super) fn new(revision: Revision, options: FollowerOptions, records: Records) -> Self {
        Self { revision, options, ahead: VecDeque::new(), rest: records }
    }

    /// Sends the next part, and returns whether more follow. `None` if that is not possible now.
    pub(super) fn send_part(&mut self, env: &mut dyn Env, conn: ConnId) -> Option<bool> {
        let lacking = SNAPSHOT_PART_ITEMS + 1 - self.ahead.len();
        self.ahead.extend(self.rest.by_ref().take(lacking));

        let count = self.part_len();
        let items = Vec::from_iter(self.ahead.iter().take(count).map(|item| KeyValue::clone(item)));
        let more = count < self.ahead.len();
        let frame = self.options.frame(&ControlMsg::Snapshot { revision: self.revision, items, more })?;

        Net::send(env, conn, frame).ok()?;
        self.ahead.drain(..count);
        Some(more)
    }

    /// How many records go into the next part.
    fn part_len(&self) -> usize {
        let mut bytes = 0;
        let fitting = self.ahead.iter().take(SNAPSHOT_PART_ITEMS).take_while(|item| {
            bytes += item.key.len() + item.value.len();
            bytes <= SNAPSHOT_PART_BYTES
        });
        let count = fitting.count();

        // A frame has room for a part with what encoding adds, and for any single record.
        const { assert!(SNAPSHOT_PART_BYTES * 2 < CONTROL_PAYLOAD_BYTES_MAX) };
        count.max(1).min(self.ahead.len())
    }
}
