//! Addresses: those that gateways have reserved, and garbage. Reservations outlive leaders, and end when nobody renews them.

use crate::Bug;
use crate::rows::Table;
use crate::state::{Kept, Outcome, State, int, require};
use placement::files::{DATA_AT, VOLUME_BYTES};
use s3_protocol::*;
use volume::{Owner, Range, Space};

/// Reservations of one store.
const RESERVATIONS_MAX: usize = 1 << 16;
const BLOCK: u64 = wire::BLOCK_BYTES as u64;

/// Refuses all but whole blocks of data.
fn blocks(address: u64, len: u64) -> Result<Range, Error> {
    let is_inside = address >= DATA_AT && address.saturating_add(len) <= VOLUME_BYTES;
    require(is_inside && address.is_multiple_of(BLOCK) && len.is_multiple_of(BLOCK), Error::Invalid)?;
    Ok(address..address + len)
}

impl State {
    pub(crate) fn mark(&self) -> Mark {
        make!(Mark { generation: self.place.generation, hold: self.place.hold, garbage: self.space.mark() })
    }

    /// Makes garbage of the blocks of these addresses and sizes.
    pub(crate) fn free(&mut self, all: impl IntoIterator<Item = (u64, u64)>) -> Kept {
        let ranges = all.into_iter().map(|(address, size)| address..address + size.next_multiple_of(BLOCK));
        self.space.free(&self.db, ranges.collect())
    }

    pub(crate) fn load_leases(&mut self) -> Kept {
        let owners = self.db.all("SELECT DISTINCT owner FROM reserved", [], |row| row.get(0))?;
        self.leases =
            owners.into_iter().map(|owner| (Reservation(owner), self.now.mono.plus_ms(LEASE_MS))).collect();
        Ok(())
    }

    /// Ends all reservations, or those whose lease is over.
    pub(crate) fn end_leases(&mut self, all: bool) -> Kept {
        let ended =
            self.leases.iter().filter(|(_, until)| all || **until <= self.now.mono).map(|(it, _)| *it);
        for reservation in ended.collect::<Vec<_>>() {
            self.leases.remove(&reservation);
            self.space.revoke(&self.db, Owner(reservation.0))?;
        }
        Ok(())
    }

    pub(crate) fn reserve(&mut self, reservation: Reservation, len: u64) -> Outcome<u64> {
        require(
            (1..1 << 63).contains(&reservation.0) && (1..=2 * PART_BYTES_MAX).contains(&len),
            Error::Invalid,
        )?;
        require(self.leases.len() < RESERVATIONS_MAX, Error::SlowDown)?;
        // The same call again.
        let known = self.db.number("SELECT address FROM reserved WHERE owner = ?", [reservation.0])?;
        self.leases.insert(reservation, self.now.mono.plus_ms(LEASE_MS));
        let len = len.next_multiple_of(wire::OBJECT_BYTES as u64);
        match known
            .map_or_else(|| Space::reserve_bytes(&self.db, Owner(reservation.0), len).map(|it| it.start), Ok)
        {
            Err(volume::Error::Exhausted) => Err(Error::NoSpace.into()),
            other => Ok(other?),
        }
    }

    /// Returns those that are gone.
    pub(crate) fn renew(&mut self, reservations: &[Reservation]) -> Vec<Reservation> {
        let until = self.now.mono.plus_ms(LEASE_MS);
        let is_lost = |it: &Reservation| self.leases.get_mut(it).map(|lease| *lease = until).is_none();
        reservations.iter().copied().filter(is_lost).collect()
    }

    /// Takes addresses out of their reservation. It is an operation's last check.
    pub(crate) fn adopt(&mut self, extent: Extent) -> Outcome {
        require(extent.size <= extent.span && extent.address <= VOLUME_BYTES, Error::Invalid)?;
        let is_taken = extent.span == 0
            || Space::take(&self.db, Owner(extent.reservation.0), blocks(extent.address, extent.span)?)?;
        Ok(require(is_taken || self.bug(Bug::AdoptUnreserved), Error::ReservationLost)?)
    }

    pub(crate) fn abandon(&mut self, extent: Extent) -> Outcome {
        if Space::take(&self.db, Owner(extent.reservation.0), blocks(extent.address, extent.span)?)? {
            self.free([(extent.address, extent.size.min(extent.span))])?;
        }
        Ok(())
    }

    pub(crate) fn free_leaked(&mut self, generation: u64, ranges: &[(u64, u64)]) -> Outcome {
        require(generation == self.place.generation, Error::Changed)?;
        let end = Space::end(&self.db)?;
        for (address, len) in ranges {
            require(blocks(*address, *len)?.end <= end && ranges.len() <= PAGE_MAX as usize, Error::Invalid)?;
        }
        Ok(self.free(ranges.iter().copied())?)
    }

    pub(crate) fn require_intact(&self, name: &Name, number: u64, mark: Mark) -> Outcome {
        require(mark.generation == self.place.generation, Error::Freed)?;
        // If it has been deleted since, its garbage came after the mark.
        let mut is_intact = mark.hold == self.place.hold && !self.space.has_reached(mark.garbage);
        for table in [Table::Objects, Table::History] {
            is_intact = is_intact || self.ranked(table, name, -int(number))?.is_some();
        }
        Ok(require(is_intact || self.bug(Bug::AlwaysIntact), Error::Freed)?)
    }
}
