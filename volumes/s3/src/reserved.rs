//! Addresses: those that gateways have reserved, and garbage. Reservations outlive leaders, and end when nobody renews them.

use crate::Bug;
use crate::extents::whole_blocks;
use crate::state::{Outcome, State};
use placement::files::{DATA_AT, VOLUME_BYTES};
use reactor::Mono;
use s3_protocol::{
    Error, Extent, GarbageMark, LEASE_MS, ObjectName, PAGE_MAX, PART_BYTES_MAX, Placement, ReservationId,
};
use volume::{Owner, Range, Result, Space, Steps, require};

/// The most reservations of one store.
const RESERVATIONS_MAX: usize = 1 << 16;
const RESERVATION_BYTES_MAX: u64 = 2 * PART_BYTES_MAX;
/// The owner 0 is the leader, and SQLite's integers are signed.
const RESERVATION_IDS: Range = 1..1 << 63;
const BLOCK: u64 = wire::BLOCK_BYTES as u64;

/// Refuses all but whole blocks within the volume's data.
fn checked_blocks(address: u64, len: u64) -> Outcome<Range> {
    let is_inside = address >= DATA_AT && address.saturating_add(len) <= VOLUME_BYTES;
    require(is_inside && address.is_multiple_of(BLOCK) && len.is_multiple_of(BLOCK), Error::Invalid)?;
    Ok(address..address + len)
}

impl State {
    /// The present moment, as `require_intact` takes it.
    pub(crate) fn mark(&self) -> GarbageMark {
        GarbageMark {
            generation: self.identity.generation,
            hold: self.identity.hold,
            garbage: self.space.next_garbage_id(),
        }
    }

    fn lease_end(&self) -> Mono {
        self.now.mono.plus_ms(LEASE_MS)
    }

    /// A new leader gives each reservation a whole lease.
    pub(crate) fn load_leases(&mut self) -> Result {
        for owner in self.db.query_all("SELECT DISTINCT owner FROM reserved", [], |row| row.get(0))? {
            self.leases.insert(ReservationId(owner), self.lease_end());
        }
        Ok(())
    }

    pub(crate) fn end_all_leases(&mut self) -> Result {
        // The takeover may have left some on a lost page, and none may stay valid.
        self.load_leases()?;
        while let Some(&reservation) = self.leases.keys().next() {
            self.leases.remove(&reservation);
            self.space.revoke(&self.db, Owner(reservation.0))?;
        }
        Ok(())
    }

    pub(crate) fn end_expired_leases(&mut self) -> Result {
        let expired: Vec<ReservationId> = self
            .leases
            .iter()
            .filter(|(_, expires)| **expires <= self.now.mono)
            .map(|(reservation, _)| *reservation)
            .collect();

        for reservation in expired {
            // Rows that cannot be revoked only keep their addresses.
            self.leases.remove(&reservation);
            self.step(|state| state.space.revoke(&state.db, Owner(reservation.0)))?;
        }
        Ok(())
    }

    /// Returns the first address of the reservation.
    pub(crate) fn reserve(&mut self, reservation: ReservationId, len: u64) -> Outcome<u64> {
        require(RESERVATION_IDS.contains(&reservation.0), Error::Invalid)?;
        require((1..=RESERVATION_BYTES_MAX).contains(&len), Error::Invalid)?;
        require(self.leases.len() < RESERVATIONS_MAX, Error::SlowDown)?;
        self.leases.insert(reservation, self.lease_end());

        // A call that comes again gets the same addresses.
        let sql = "SELECT address FROM reserved WHERE owner = ?";
        if let Some(address) = self.db.query_u64(sql, [reservation.0])? {
            return Ok(address);
        }

        let len = len.next_multiple_of(wire::OBJECT_BYTES as u64);
        match Space::reserve_bytes(&self.db, Owner(reservation.0), len) {
            Ok(range) => Ok(range.start),
            Err(volume::Error::Exhausted) => Err(Error::NoSpace.into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Renews leases, and returns the reservations that have none any more.
    pub(crate) fn renew(&mut self, reservations: &[ReservationId]) -> Vec<ReservationId> {
        let lease_end = self.lease_end();
        let mut lost = Vec::new();
        for reservation in reservations {
            match self.leases.untracked().get_mut(reservation) {
                Some(expires) => *expires = lease_end,
                None => lost.push(*reservation),
            }
        }
        lost
    }

    /// Takes an extent's addresses out of their reservation. Returns whether that still had them.
    fn take_reserved(&mut self, extent: Extent) -> Outcome<bool> {
        let range = checked_blocks(extent.address, extent.span)?;
        Ok(Space::take(&self.db, Owner(extent.reservation.0), range)?)
    }

    /// Takes over the data that a gateway has written. This writes if it succeeds, so it must be an operation's last check.
    pub(crate) fn adopt(&mut self, extent: Extent) -> Outcome {
        let placement = Placement::of(extent.address);
        let stored = placement.stored_range(extent.size);
        require(!matches!(placement, Placement::Pieces(_)), Error::Invalid)?;
        require(stored.end - stored.start <= extent.span, Error::Invalid)?;
        if extent.span == 0 {
            return Ok(());
        }

        let was_reserved = self.take_reserved(Extent { address: stored.start, ..extent })?;
        if self.config.planted.has(Bug::AdoptUnreserved) {
            return Ok(());
        }
        require(was_reserved, Error::ReservationLost)
    }

    pub(crate) fn abandon(&mut self, extent: Extent) -> Outcome {
        if self.take_reserved(extent)? {
            let written = extent.address..extent.address + extent.size.min(extent.span);
            self.space.free(&self.db, vec![whole_blocks(written)])?;
        }
        Ok(())
    }

    /// Makes garbage of what a check has found without an owner. Each range is an address and a length.
    pub(crate) fn free_leaked(&mut self, generation: u64, ranges: &[(u64, u64)]) -> Outcome {
        require(generation == self.identity.generation, Error::Changed)?;
        let reserved_end = Space::end(&self.db)?;
        require(ranges.len() <= PAGE_MAX as usize, Error::Invalid)?;

        let mut leaked = Vec::with_capacity(ranges.len());
        for (address, len) in ranges {
            let range = checked_blocks(*address, *len)?;
            require(range.end <= reserved_end, Error::Invalid)?;
            leaked.push(range);
        }
        Ok(self.space.free(&self.db, leaked)?)
    }

    /// Refuses if the data of a version, which a reader found at the time of `mark`, may have been discarded since, or is lost.
    pub(crate) fn require_intact(&self, name: &ObjectName, number: u64, mark: GarbageMark) -> Outcome {
        require(mark.generation == self.identity.generation, Error::Freed)?;

        // If the version has been deleted since, its garbage came after the mark.
        if self.losses.is_empty()
            && mark.hold == self.identity.hold
            && !self.space.may_have_discarded(mark.garbage)
        {
            return Ok(());
        }
        if let Some(row) = self.find_by_number(name, number)? {
            return require(!self.has_marked_data(&row.object)?, Error::Io);
        }

        if self.config.planted.has(Bug::AlwaysIntact) {
            return Ok(());
        }
        Err(Error::Freed.into())
    }
}
