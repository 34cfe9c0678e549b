//! Addresses that gateways write themselves: they reserve them, and then a file adopts them or they become garbage.

use crate::data::checked_range;
use crate::extents::{self, BLOCK, Extent, blocks};
use crate::inode::{InodeRow, is_root};
use crate::state::{Outcome, Progress, STEP_ROWS, State, clamp_to_sql};
use files_protocol::{Body, ClientId, Credentials, Error, MappedExtent};
use placement::files::DATA_AT;
use volume::{Result, Space, require};

/// Below this bound, the sum of an address and a length fits into SQLite's integers.
const ADDRESS_LIMIT: u64 = 1 << 62;

impl State {
    pub(crate) fn reserve(&mut self, caller: &Credentials) -> Outcome<Body> {
        let owner = self.lease(caller.client)?.owner();
        let range = Space::reserve(&self.db, owner)?;
        Ok(Body::Reserved { address: range.start, len: range.end - range.start, hold: self.identity.hold })
    }

    /// Makes garbage of addresses, if this client still has them.
    pub(crate) fn abandon(&mut self, client: Option<ClientId>, address: u64, len: u64) -> Result {
        // The reservations of a client without a lease are garbage already.
        let Ok(lease) = self.lease(client) else { return Ok(()) };

        let range = blocks(clamp_to_sql(address)..clamp_to_sql(address.saturating_add(len)));
        if Space::take(&self.db, lease.owner(), range.clone())? {
            self.space.free(&self.db, vec![range])?;
        }
        Ok(())
    }

    /// Replaces a range of a file by what `writer` has written to its reservation.
    pub(crate) fn adopt(
        &mut self,
        caller: &Credentials,
        mut file: InodeRow,
        piece: MappedExtent,
        writer: ClientId,
    ) -> Outcome<Progress> {
        let MappedExtent { offset, len, address } = piece;
        file.require_writable_data(&self.db, caller)?;
        let range = checked_range(offset, len)?;
        require(len > 0 && address % BLOCK == offset % BLOCK && address < ADDRESS_LIMIT, Error::Invalid)?;
        if self.is_being_written(file.id) {
            return Ok(Progress::Blocked);
        }

        let lease = self.renew(writer).map_err(|_| Error::NotReserved)?;
        let was_reserved = Space::take(&self.db, lease.owner(), blocks(address..address + len))?;
        require(was_reserved, Error::NotReserved)?;

        let old = self.load_extents(file.id, &blocks(range.clone()))?;
        let extents::Released { mut kept, freed } = extents::released(&old, &range);
        kept.push(Extent { offset, len, allocated: len, address });
        let new = extents::joined(kept);
        self.check_quotas(&file, extents::growth(&old, &new), 0)?;

        let before = file.stamp();
        self.space.free(&self.db, freed)?;
        self.replace_and_charge(&mut file, &old, &new)?;
        file.size = file.size.max(range.end);
        self.touch_data(caller, &mut file);
        self.store(&file)?;
        Ok(Progress::Done(self.reply_after(before, &file)))
    }

    /// Makes garbage of what a check has found without an owner. Each range is an address and a length.
    pub(crate) fn free_leaked(
        &mut self,
        caller: &Credentials,
        generation: u64,
        ranges: &[(u64, u64)],
    ) -> Outcome<Body> {
        require(is_root(caller), Error::NotPermitted)?;
        require(generation == self.identity.generation, Error::Stale)?;
        let reserved_end = Space::end(&self.db)?;
        require(ranges.len() as u64 <= STEP_ROWS, Error::Invalid)?;

        let mut leaked = Vec::new();
        for (address, len) in ranges {
            let range = *address..address.saturating_add(*len);
            let is_aligned = blocks(range.clone()) == range;
            require(is_aligned && DATA_AT <= range.start && range.end <= reserved_end, Error::Invalid)?;
            leaked.push(range);
        }

        self.space.free(&self.db, leaked)?;
        Ok(Body::None)
    }
}
