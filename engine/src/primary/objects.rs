//! The entries of objects with something in flight. Only this module uses their index, which leads to the first
//! entry of each stack.

use super::{Context, Primary};
use crate::op::{Exclusive, Obj, Queue, Stage};
use crate::slab::Key;
use crate::slab::Slab;
use reactor::invariant::OrBug;
use wire::{Layer, ObjectId};

#[inline]
fn siblings(objs: &Slab<Obj>, mut next: Key) -> impl Iterator<Item = (Key, &Obj)> {
    std::iter::from_fn(move || {
        let obj = objs.get(next)?;
        Some((std::mem::replace(&mut next, obj.sibling), obj))
    })
}

impl Primary {
    /// An object's entry, if it has one.
    #[inline]
    pub(super) fn find<'a>(&self, cx: &'a Context, object: ObjectId) -> Option<(Key, &'a Obj)> {
        let first = *cx.shared.obj_index.get(&object.in_layer(Layer::BASE))?;
        siblings(&cx.shared.objs, first).find(|(_, obj)| obj.id.image == object.image && obj.pg == self.key)
    }

    /// The entries of all layers of an object.
    pub(super) fn entries_in_stack<'a>(
        &self,
        cx: &'a Context,
        object: ObjectId,
    ) -> impl Iterator<Item = &'a Obj> {
        let first = cx.shared.obj_index.get(&object.in_layer(Layer::BASE));
        siblings(&cx.shared.objs, first.copied().unwrap_or(Key::NONE)).map(|(_, obj)| obj)
    }

    /// An object's entry, made when needed. The caller ends with `drop_idle`.
    pub(super) fn make(&mut self, cx: &mut Context, object: ObjectId) -> Option<Key> {
        let store = cx.shared.slices.get(self.at)?.store.as_deref()?;
        let first = cx.shared.obj_index.entry(object.in_layer(Layer::BASE)).or_insert(Key::NONE);
        if let Some((key, obj)) =
            siblings(&cx.shared.objs, *first).find(|(_, obj)| obj.id.image == object.image)
        {
            return (obj.pg == self.key).then_some(key);
        }
        let obj = Obj {
            id: object,
            sibling: *first,
            pg: self.key,
            inflight: Queue::default(),
            inflight_mask: 0,
            waiting: Queue::default(),
            exclusive: Exclusive::Free,
            presence: store.lookup(object),
        };
        *first = self.objs.insert(&mut cx.shared.objs, obj);
        Some(*first)
    }

    #[inline]
    fn drop_entry(&mut self, cx: &mut Context, key: Key) {
        let Some(&Obj { id, sibling, .. }) = cx.shared.objs.get(key).or_bug() else { return };
        let stack = id.in_layer(Layer::BASE);
        let first = cx.shared.obj_index.remove(&stack).filter(|first| *first != key).unwrap_or(sibling);
        if !first.is_none() {
            cx.shared.obj_index.insert(stack, first);
            let before = siblings(&cx.shared.objs, first)
                .find(|(_, obj)| obj.sibling == key)
                .map(|(before, _)| before);
            if let Some(before) = before.and_then(|before| cx.shared.objs.get_mut(before)) {
                before.sibling = sibling;
            }
        }
        self.objs.discard(&mut cx.shared.objs, key);
    }

    pub(super) fn drop_objects(&mut self, cx: &mut Context) {
        for key in self.objs.keys(&cx.shared.objs) {
            self.drop_entry(cx, key);
        }
    }

    /// Says what keeps an object for itself from now on.
    pub(super) fn set_exclusive(&self, cx: &mut Context, obj: Key, exclusive: Exclusive) {
        if let Some(obj) = cx.shared.objs.get_mut(obj) {
            obj.exclusive = exclusive;
        }
    }

    /// The own store has got another state of a held object.
    pub(super) fn look_again(&self, cx: &mut Context, object: ObjectId) {
        let presence = cx.store_ref().map(|store| store.lookup(object));
        if let Some((obj, presence)) = self.find(cx, object).and_then(|(key, _)| Some((key, presence?))) {
            cx.shared.objs.get_mut(obj).into_iter().for_each(|obj| obj.presence = presence);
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
            self.drop_entry(cx, key);
        }
    }

    pub(super) fn wait(&mut self, cx: &mut Context, key: Key, obj: Key, front: bool) {
        let Some(entry) = cx.shared.objs.get_mut(obj).or_bug() else { return };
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
