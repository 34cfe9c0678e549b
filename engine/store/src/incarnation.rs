//! An incarnation: the superblock that an opening begins with, and the one that it ends with.

use reactor::{DiskError, Env, IoBuf};

use crate::generation;
use crate::open::{Opening, SUPER_COPY};
use crate::store::{SliceStore, StoreState};
use crate::superblock::SliceSuper;
use crate::types::*;

impl SliceStore {
    /// One copy of the superblock, where both could not be read together. One that cannot be read counts as damaged.
    pub(crate) fn open_super_copy(
        &mut self,
        env: &mut dyn Env,
        o: &mut Opening,
        read: Result<IoBuf, DiskError>,
    ) -> Result<(), OpenError> {
        let Some(first) = o.first_copy.take() else {
            o.first_copy = Some(read);
            self.open_read(env, SUPER_COPY, 0, 1, 1);
            return Ok(());
        };
        match (&first, &read) {
            (Err(error), Err(_)) => Err(OpenError::Disk(*error)),
            (Ok(one), Err(_)) | (Err(_), Ok(one)) => self.open_super(env, o, one.as_slice(), one.as_slice()),
            (Ok(first), Ok(second)) => self.open_super(env, o, first.as_slice(), second.as_slice()),
        }
    }

    pub(crate) fn open_super(
        &mut self,
        env: &mut dyn Env,
        o: &mut Opening,
        first: &[u8],
        second: &[u8],
    ) -> Result<(), OpenError> {
        let found = SliceSuper::choose(first, second)?;
        if found.slice != self.geometry.slice {
            return Err(OpenError::WrongSlice { expected: self.geometry.slice, found: found.slice });
        }
        if self.options.cluster.is_some_and(|c| c != found.cluster) {
            return Err(OpenError::WrongCluster { found: found.cluster });
        }
        if found.blocks != self.blocks || found.front != self.pair_front().unwrap_or(0) {
            return Err(OpenError::Geometry);
        }
        self.superblock = found;
        o.expect.number = found.checkpoint + 1;
        o.expect.incarnation = found.incarnation;
        o.expect.cut = found.cut;
        o.durable = found.durable();
        (o.last, o.last_change) = (found.checkpoint, found.checkpoint);
        o.at = found.log;
        o.next = found.log;
        self.make_place(env, o);
        Ok(())
    }

    pub(crate) fn open_incarnation(&mut self, env: &mut dyn Env, o: &Opening) {
        let has_changed = o.last_change > self.superblock.cut;
        let random = env.random();
        let next = SliceSuper {
            number: self.superblock.number + 1,
            incarnation: self.superblock.incarnation + 1,
            cut: o.last,
            write_backs: self.write_backs(),
            generation: generation::opened(self.superblock.generation, has_changed, random),
            log_key: if self.superblock.log_key == 0 { random.max(1) } else { self.superblock.log_key },
            anchor: self.log.anchor,
            ..self.superblock
        };
        self.set_next_super(next);
        self.write_super(env, 0);
    }

    pub(crate) fn opening_super_written(&mut self, env: &mut dyn Env, result: Result<(), DiskError>) {
        if let Err(error) = result {
            self.open_failed(OpenError::Disk(error));
            return;
        }
        let Some(o) = self.opening.as_mut() else { return };
        o.superblocks += 1;
        if o.superblocks == 1 {
            self.write_super(env, 1);
            return;
        }
        let report = o.report;
        self.opening = None;
        self.superblock = self.take_next_super().unwrap_or(self.superblock);
        self.life = StoreState::Running;
        if self.active.has_bad_page {
            self.salvaged = Some(report);
            self.flush(env);
        } else {
            self.renew_parity();
            self.events.push_back(StoreEvent::Opened(Ok(report)));
        }
    }
}
