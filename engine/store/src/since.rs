//! Which blocks of an object have changed since a copy elsewhere was left behind.
//!
//! While a copy of a group is away, or is being made equal, account is kept of every object that changes: what it was
//! before (`digest_of`), and the blocks changed since. A copy that still has the object as it was then needs those
//! blocks and no others. An object that is replaced or deleted is forgotten: whatever is noted is right, and what is
//! not noted is recovered whole.
//!
//! Nothing is noted while all copies are there, so it costs nothing then. *Limits:* notes are in memory, for 65,536 objects
//! of a slice (5 MiB). Whole, without the blocks never written, come: objects beyond that, those changed before their primary
//! restarted, those in flight when the copy was lost, and those of which something was discarded.

use std::collections::BTreeMap;

use wire::ObjectId;

use crate::groups::digest_of;
use crate::types::Presence;

/// Objects noted on one slice at most, for all its groups together: 5 MiB.
pub(crate) const NOTED_OBJECTS_MAX: usize = 65_536;
/// What one takes, with its share of the map.
pub(crate) const NOTE_BYTES: usize = 80;

/// What a mutation changes of an object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Touched {
    /// These blocks.
    Blocks(u32),
    /// Nothing of what it was is left.
    Everything,
}

/// An earlier state of an object, and the blocks changed since.
#[derive(Clone, Copy, Debug)]
struct EarlierState {
    state: u64,
    blocks: u32,
}

/// The states that copies may be left at: the first one noted, and the last one before a new epoch. A copy that came
/// back, was made equal in part and went away again is at either.
#[derive(Clone, Copy, Debug)]
struct ObjectNote {
    first: EarlierState,
    last: EarlierState,
}

/// The notes of one group.
#[derive(Debug)]
pub(crate) struct Notes {
    wanted: bool,
    objects: BTreeMap<ObjectId, ObjectNote>,
}

impl Notes {
    pub(crate) const fn new() -> Self {
        Self { wanted: false, objects: BTreeMap::new() }
    }

    /// Begins to take notes, or goes on with that.
    pub(crate) fn start(&mut self) {
        self.wanted = true;
    }

    /// Forgets all notes, and returns how many they were.
    pub(crate) fn stop(&mut self) -> usize {
        self.wanted = false;
        std::mem::take(&mut self.objects).len()
    }

    /// An object has changed. `noted` counts the notes of all groups.
    pub(crate) fn note(
        &mut self,
        noted: &mut usize,
        object: ObjectId,
        before: Presence,
        after: Presence,
        touched: Touched,
    ) {
        if !self.wanted {
            return;
        }

        let (Touched::Blocks(blocks), Some(was), Some(is)) = (touched, before.version(), after.version())
        else {
            // A copy without the object needs all of it.
            *noted -= usize::from(self.objects.remove(&object).is_some());
            return;
        };

        if let Some(since) = self.objects.get_mut(&object) {
            since.first.blocks |= blocks;
            since.last.blocks |= blocks;
            if was.epoch != is.epoch {
                since.last = EarlierState { state: digest_of(object, before), blocks };
            }
        } else if *noted < NOTED_OBJECTS_MAX {
            let earlier = EarlierState { state: digest_of(object, before), blocks };
            self.objects.insert(object, ObjectNote { first: earlier, last: earlier });
            *noted += 1;
        }
    }

    /// The blocks changed since the object was in this state, if that is known.
    pub(crate) fn since(&self, object: ObjectId, state: u64) -> Option<u32> {
        let ObjectNote { first, last } = self.objects.get(&object)?;
        [last, first].into_iter().find(|earlier| earlier.state == state).map(|earlier| earlier.blocks)
    }

    pub(crate) fn len(&self) -> usize {
        self.objects.len()
    }
}
