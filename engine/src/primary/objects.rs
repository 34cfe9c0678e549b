//! The entries of objects with something under way. Only this module uses their index.

use super::{Context, Primary};
use crate::op::{Exclusive, Obj, Queue, Stage};
use crate::slab::Key;
use hashbrown::hash_map::Entry;
use wire::ObjectId;

impl Primary {
    /// An object's entry, if it has one.
    #[inline]
    pub(super) fn find<'a>(&self, cx: &'a Context, object: ObjectId) -> Option<(Key, &'a Obj)> {
        let key = *cx.shared.obj_index.get(&object)?;
        Some((key, cx.shared.objs.get(key).filter(|obj| obj.pg == self.key)?))
    }

    /// An object's entry, made when needed. The caller ends with `drop_idle`.
    pub(super) fn make(&mut self, cx: &mut Context, object: ObjectId) -> Option<Key> {
        let Entry::Vacant(place) = cx.shared.obj_index.entry(object) else {
            return self.find(cx, object).map(|(key, _)| key);
        };
        let obj = Obj {
            id: object,
            pg: self.key,
            inflight: Queue::default(),
            inflight_mask: 0,
            waiting: Queue::default(),
            exclusive: Exclusive::Free,
            presence: cx.shared.slices.get(self.at)?.store.as_ref()?.lookup(object),
        };
        Some(*place.insert(self.objs.insert(&mut cx.shared.objs, obj)))
    }

    pub(super) fn drop_objects(&mut self, cx: &mut Context) {
        for key in self.objs.keys(&cx.shared.objs) {
            if let Some(obj) = self.objs.remove(&mut cx.shared.objs, key) {
                cx.shared.obj_index.remove(&obj.id);
            }
        }
    }

    /// Says what keeps an object for itself from now on.
    pub(super) fn set_exclusive(&self, cx: &mut Context, obj: Key, exclusive: Exclusive) {
        if let Some(obj) = cx.shared.objs.get_mut(obj) {
            obj.exclusive = exclusive;
        }
    }

    /// Changes of an object that have a version and are not yet everywhere.
    pub(super) fn changes_in_flight(&self, cx: &Context, object: ObjectId) -> u64 {
        self.find(cx, object).map_or(0, |(_, obj)| obj.inflight.iter(&cx.shared.ops).count() as u64)
    }

    pub(super) fn drop_idle(&mut self, cx: &mut Context, key: Key) {
        if let Some(obj) = cx.shared.objs.get(key)
            && obj.is_idle()
        {
            cx.shared.obj_index.remove(&obj.id);
            self.objs.discard(&mut cx.shared.objs, key);
        }
    }

    pub(super) fn wait(&mut self, cx: &mut Context, key: Key, obj: Key, front: bool) {
        let Some(entry) = cx.shared.objs.get_mut(obj) else { return };
        if let Some(op) = cx.shared.ops.get_mut(key) {
            op.stage = Stage::Waiting;
            op.obj = obj;
        }
        if front {
            entry.waiting.push_front(&mut cx.shared.ops, key);
        } else {
            entry.waiting.push(&mut cx.shared.ops, key);
        }
    }
}
