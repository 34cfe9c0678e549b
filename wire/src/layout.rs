//! Named fields of fixed layouts, on disks and on the wire. Each is declared once, for reading and for writing.
//!
//! Numbers are little-endian. A field that lies outside the bytes reads as zero and is not written: callers check lengths
//! first, and damaged bytes can never cause a panic here.

use crate::{Epoch, Version};
use std::marker::PhantomData;
use std::ops::Range;

/// A value that is stored in a fixed number of bytes.
pub trait Fixed: Copy {
    /// Its stored size.
    const BYTES: usize;

    /// Reads it from the start of `bytes`. It is zero if they are too few.
    fn read(bytes: &[u8]) -> Self;

    /// Writes it to the start of `bytes`, unless they are too few.
    fn write(self, bytes: &mut [u8]);
}

impl<const N: usize> Fixed for [u8; N] {
    const BYTES: usize = N;

    #[inline(always)]
    fn read(bytes: &[u8]) -> Self {
        bytes.first_chunk().copied().unwrap_or([0; N])
    }

    #[inline(always)]
    fn write(self, bytes: &mut [u8]) {
        if let Some(target) = bytes.first_chunk_mut() {
            *target = self;
        }
    }
}

macro_rules! fixed_numbers {
    ($($number:ty),+) => {$(
        impl Fixed for $number {
            const BYTES: usize = size_of::<Self>();

            #[inline(always)]
            fn read(bytes: &[u8]) -> Self {
                bytes.first_chunk().map_or(0, |chunk| Self::from_le_bytes(*chunk))
            }

            #[inline(always)]
            fn write(self, bytes: &mut [u8]) {
                self.to_le_bytes().write(bytes);
            }
        }
    )+};
}

fixed_numbers!(u8, u16, u32, u64, u128);

const VERSION_EPOCH: Field<u64> = Field::at(0);
const VERSION_COUNTER: Field<u64> = Field::at(8);

impl Fixed for Version {
    const BYTES: usize = VERSION_COUNTER.end();

    #[inline(always)]
    fn read(bytes: &[u8]) -> Self {
        let bytes = bytes.get(..Self::BYTES).unwrap_or_default();
        Self { epoch: Epoch(VERSION_EPOCH.get(bytes)), counter: VERSION_COUNTER.get(bytes) }
    }

    #[inline(always)]
    fn write(self, bytes: &mut [u8]) {
        let bytes = bytes.get_mut(..Self::BYTES).unwrap_or_default();
        VERSION_EPOCH.put(bytes, self.epoch.0);
        VERSION_COUNTER.put(bytes, self.counter);
    }
}

/// A value of type `T` at a fixed offset.
#[derive(Clone, Copy, Debug)]
pub struct Field<T> {
    offset: usize,
    value: PhantomData<T>,
}

impl<T: Fixed> Field<T> {
    /// The field that begins at this byte.
    #[inline(always)]
    pub const fn at(offset: usize) -> Self {
        Self { offset, value: PhantomData }
    }

    /// The same field of a record that begins at the byte `start`.
    #[inline(always)]
    pub const fn in_record(self, start: usize) -> Self {
        Self::at(self.offset.saturating_add(start))
    }

    /// An element of the array that begins with this field.
    #[inline(always)]
    pub const fn element(self, index: usize) -> Self {
        self.in_record(index.saturating_mul(T::BYTES))
    }

    /// The offset of the first byte after it.
    #[inline(always)]
    pub const fn end(self) -> usize {
        self.offset.saturating_add(T::BYTES)
    }

    /// Its bytes.
    #[inline(always)]
    pub const fn range(self) -> Range<usize> {
        self.offset..self.end()
    }

    /// Reads it.
    #[inline(always)]
    pub fn get(self, bytes: &[u8]) -> T {
        T::read(bytes.get(self.offset..).unwrap_or_default())
    }

    /// Writes it.
    #[inline(always)]
    pub fn put(self, bytes: &mut [u8], value: T) {
        value.write(bytes.get_mut(self.offset..).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNT: Field<u16> = Field::at(1);

    #[test]
    fn fields_are_little_endian_at_their_offsets() {
        let mut bytes = [0; 8];
        COUNT.put(&mut bytes, 0x0201);
        COUNT.element(1).put(&mut bytes, 0x0403);
        COUNT.in_record(5).put(&mut bytes, 0x0605);

        assert_eq!(bytes, [0, 1, 2, 3, 4, 0, 5, 6]);
        assert_eq!(COUNT.element(1).get(&bytes), 0x0403);
    }

    #[test]
    fn a_field_outside_the_bytes_reads_as_zero_and_is_not_written() {
        for field in [COUNT, COUNT.in_record(2), COUNT.element(usize::MAX)] {
            let mut bytes = [7; 2];
            field.put(&mut bytes, 1);

            assert_eq!(bytes, [7; 2]);
            assert_eq!(field.get(&bytes), 0);
        }
    }
}
