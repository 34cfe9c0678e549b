//! A doubly linked list that runs through the values of a slab. It never allocates, and any member leaves it in constant time.

use crate::index::NIL;
use crate::slab::Slab;
use reactor::invariant::OrBug;

/// A value's neighbours in one list.
#[derive(Clone, Copy)]
pub(crate) struct Links {
    prev: u32,
    next: u32,
}

impl Links {
    pub(crate) const NONE: Self = Self { prev: NIL, next: NIL };

    /// `NIL` at the end of the list.
    #[inline]
    pub(crate) fn next(self) -> u32 {
        self.next
    }
}

/// The ends of a list. A value may be in several lists, so each method is given the field that this one runs through.
#[derive(Clone, Copy)]
pub(crate) struct List {
    head: u32,
    tail: u32,
}

impl List {
    pub(crate) const EMPTY: Self = Self { head: NIL, tail: NIL };

    /// The oldest member, or `NIL`.
    #[inline]
    pub(crate) fn head(self) -> u32 {
        self.head
    }

    #[inline(always)]
    pub(crate) fn push_back<T>(
        &mut self,
        slab: &mut Slab<T>,
        index: u32,
        field: impl Fn(&mut T) -> &mut Links,
    ) {
        let tail = std::mem::replace(&mut self.tail, index);
        match slab.get_mut(tail) {
            Some(last) => field(last).next = index,
            None => self.head = index,
        }
        if let Some(value) = slab.get_mut(index).or_bug() {
            *field(value) = Links { prev: tail, next: NIL };
        }
    }

    /// Takes out the member that has these links. It may have left the slab already.
    #[inline(always)]
    pub(crate) fn unlink<T>(
        &mut self,
        slab: &mut Slab<T>,
        links: Links,
        field: impl Fn(&mut T) -> &mut Links,
    ) {
        match slab.get_mut(links.prev) {
            Some(before) => field(before).next = links.next,
            None => self.head = links.next,
        }
        match slab.get_mut(links.next) {
            Some(behind) => field(behind).prev = links.prev,
            None => self.tail = links.prev,
        }
    }
}
