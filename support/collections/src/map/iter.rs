//! The iterators of a map.

use super::leaves::{Leaves, Position};
use std::{slice, vec};

/// Goes through leaves from both ends. Unlike `Flatten`, it can begin and end within a leaf.
#[derive(Clone)]
pub(crate) struct Walk<Middle, Entries> {
    front: Entries,
    middle: Middle,
    back: Entries,
    remaining: usize,
}

pub(crate) type Borrowed<'a, K, V> = Walk<slice::Iter<'a, Vec<(K, V)>>, slice::Iter<'a, (K, V)>>;
type Mutable<'a, K, V> = Walk<slice::IterMut<'a, Vec<(K, V)>>, slice::IterMut<'a, (K, V)>>;
type Owned<K, V> = Walk<vec::IntoIter<Vec<(K, V)>>, vec::IntoIter<(K, V)>>;

impl<Middle, Entries> Walk<Middle, Entries>
where
    Middle: DoubleEndedIterator<Item: IntoIterator<IntoIter = Entries>>,
    Entries: DoubleEndedIterator + Default,
{
    pub(super) fn over(leaves: Middle, len: usize) -> Self {
        Self { front: Entries::default(), middle: leaves, back: Entries::default(), remaining: len }
    }

    fn next(&mut self) -> Option<Entries::Item> {
        self.remaining = self.remaining.saturating_sub(1);
        loop {
            if let entry @ Some(_) = self.front.next() {
                return entry;
            }
            match self.middle.next() {
                Some(leaf) => self.front = leaf.into_iter(),
                None => return self.back.next(),
            }
        }
    }

    fn next_back(&mut self) -> Option<Entries::Item> {
        self.remaining = self.remaining.saturating_sub(1);
        loop {
            if let entry @ Some(_) = self.back.next_back() {
                return entry;
            }
            match self.middle.next_back() {
                Some(leaf) => self.back = leaf.into_iter(),
                None => return self.front.next_back(),
            }
        }
    }
}

impl<'a, K, V> Borrowed<'a, K, V> {
    /// It does not know its length, since to count would cost more than most ranges do.
    pub(super) fn between(leaves: &'a Leaves<K, V>, start: Position, end: Position) -> Self {
        let leaves = leaves.all.as_slice();
        let mut walk = Self::over([].iter(), 0);

        if start.leaf < end.leaf {
            walk.front = leaves[start.leaf].split_at(start.index).1.iter();
            walk.middle = leaves[start.leaf + 1..end.leaf].iter();
            walk.back = leaves[end.leaf].split_at(end.index).0.iter();
        } else if start.leaf == end.leaf && start.index < end.index {
            let (before_end, _) = leaves[start.leaf].split_at(end.index);
            walk.front = before_end.split_at(start.index).1.iter();
        }
        walk
    }
}

/// Defines an iterator that makes an item of each entry of a walk. One that is `exact` knows its length.
macro_rules! iterator {
    (exact $name:ident<$($life:lifetime)?>($walk:ident) -> $item:ty, $entry:pat => $made:expr) => {
        iterator!($name<$($life)?>($walk) -> $item, $entry => $made,
            fn size_hint(&self) -> (usize, Option<usize>) {
                (self.0.remaining, Some(self.0.remaining))
            }
        );

        impl<$($life,)? K, V> ExactSizeIterator for $name<$($life,)? K, V> {}
    };
    ($name:ident<$($life:lifetime)?>($walk:ident) -> $item:ty, $entry:pat => $made:expr $(, $size_hint:item)?) => {
        #[must_use]
        pub struct $name<$($life,)? K, V>(pub(crate) $walk<$($life,)? K, V>);

        #[allow(clippy::manual_map, reason = "a closure would add two functions for each type of map")]
        impl<$($life,)? K, V> Iterator for $name<$($life,)? K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                match self.0.next() {
                    Some($entry) => Some($made),
                    None => None,
                }
            }

            fn last(mut self) -> Option<$item> {
                self.next_back()
            }

            $($size_hint)?
        }

        impl<$($life,)? K, V> DoubleEndedIterator for $name<$($life,)? K, V> {
            fn next_back(&mut self) -> Option<$item> {
                self.0.next_back().map(|$entry| $made)
            }
        }
    };
}

iterator!(exact Iter<'a>(Borrowed) -> (&'a K, &'a V), (key, value) => (key, value));
iterator!(exact Keys<'a>(Borrowed) -> &'a K, (key, _) => key);
iterator!(exact Values<'a>(Borrowed) -> &'a V, (_, value) => value);
iterator!(Range<'a>(Borrowed) -> (&'a K, &'a V), (key, value) => (key, value));
iterator!(KeyRange<'a>(Borrowed) -> &'a K, (key, _) => key);
iterator!(exact IterMut<'a>(Mutable) -> (&'a K, &'a mut V), (key, value) => (&*key, value));
iterator!(exact ValuesMut<'a>(Mutable) -> &'a mut V, (_, value) => value);
iterator!(exact IntoIter<>(Owned) -> (K, V), (key, value) => (key, value));
iterator!(exact IntoKeys<>(Owned) -> K, (key, _) => key);
iterator!(exact IntoValues<>(Owned) -> V, (_, value) => value);

/// A derived `Clone` would demand it of keys and values.
macro_rules! cloneable {
    ($($name:ident),*) => {$(
        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }
    )*};
}

cloneable!(Iter, Keys, Values, Range, KeyRange);
