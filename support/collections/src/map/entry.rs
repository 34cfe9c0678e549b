//! A place in a map that has been looked up.

use super::leaves::{Leaves, Position};

pub enum Entry<'a, K, V> {
    Vacant(VacantEntry<'a, K, V>),
    Occupied(OccupiedEntry<'a, K, V>),
}

pub struct VacantEntry<'a, K, V> {
    pub(super) leaves: &'a mut Leaves<K, V>,
    pub(super) position: Position,
    pub(super) key: K,
}

pub struct OccupiedEntry<'a, K, V> {
    pub(super) leaves: &'a mut Leaves<K, V>,
    pub(super) position: Position,
}

impl<'a, K, V> Entry<'a, K, V> {
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_insert_with(self, make: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Self::Vacant(entry) => entry.insert(make()),
            Self::Occupied(entry) => entry.into_mut(),
        }
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    pub fn and_modify(mut self, modify: impl FnOnce(&mut V)) -> Self {
        if let Self::Occupied(entry) = &mut self {
            modify(entry.get_mut());
        }
        self
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    pub fn key(&self) -> &K {
        &self.key
    }

    pub fn insert(self, value: V) -> &'a mut V {
        let position = self.leaves.insert(self.position, (self.key, value));
        &mut self.leaves.at_mut(position).1
    }
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    pub fn key(&self) -> &K {
        &self.leaves.at(self.position).0
    }

    pub fn get(&self) -> &V {
        &self.leaves.at(self.position).1
    }

    pub fn get_mut(&mut self) -> &mut V {
        &mut self.leaves.at_mut(self.position).1
    }

    pub fn into_mut(self) -> &'a mut V {
        &mut self.leaves.at_mut(self.position).1
    }

    pub fn remove(self) -> V {
        self.remove_entry().1
    }

    pub fn remove_entry(self) -> (K, V) {
        self.leaves.remove(self.position)
    }
}
