//! The ciphertext of an object or a part: packages of 64 KiB, each of which can be read and verified alone.
//!
//! A package is a nonce of 12 bytes, the ciphertext, and a tag of 16 bytes. The nonces count up from a random start, because a part
//! may be uploaded again under the same key. The associated data is the part's number in 4 bytes, which is 0 for an object without
//! parts, and the package's index in 8 bytes, both big-endian. So no package is valid in another place.

use crate::secret::random;
use crate::{DataKey, Error};
use ring::aead::{Aad, NONCE_LEN, Nonce};
use s3_protocol::{NONCE_BYTES, PACKAGE_BYTES, PACKAGE_DATA_BYTES, encrypted_size};
use std::ops::Range;

const _: () = assert!(NONCE_BYTES as usize == NONCE_LEN);

fn associated_data(part: u32, index: u64) -> Aad<Vec<u8>> {
    Aad::from([part.to_be_bytes().as_slice(), &index.to_be_bytes()].concat())
}

/// Turns the data of one object or part into packages.
pub struct PackageSealer {
    key: DataKey,
    part: u32,
    first_nonce: u128,
    index: u64,
    /// Room for the nonce, and the data so far.
    package: Vec<u8>,
}

impl PackageSealer {
    pub fn new(key: DataKey, part: u32) -> Result<Self, Error> {
        let first_nonce = u128::from_le_bytes(random()?);
        Ok(Self { key, part, first_nonce, index: 0, package: vec![0; NONCE_LEN] })
    }

    fn data_bytes(&self) -> usize {
        self.package.len() - NONCE_LEN
    }

    /// Takes as many bytes as the present package has room for, and returns the rest.
    pub fn append<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let (taken, rest) = bytes.split_at(bytes.len().min(PACKAGE_DATA_BYTES as usize - self.data_bytes()));
        self.package.extend_from_slice(taken);
        rest
    }

    pub fn is_full(&self) -> bool {
        self.data_bytes() == PACKAGE_DATA_BYTES as usize
    }

    /// Ends the present package and returns it. Without data it is empty. Only the last may be ended before it is full.
    pub fn seal(&mut self) -> Result<Vec<u8>, Error> {
        if self.data_bytes() == 0 {
            return Ok(Vec::new());
        }

        // Only a full package can have a successor.
        let capacity = if self.is_full() { PACKAGE_BYTES as usize } else { NONCE_LEN };
        let mut package = std::mem::replace(&mut self.package, Vec::with_capacity(capacity));
        self.package.resize(NONCE_LEN, 0);

        let counter = self.first_nonce.wrapping_add(self.index.into()).to_le_bytes();
        let (nonce, data) = package.split_at_mut(NONCE_LEN);
        nonce.copy_from_slice(&counter[..NONCE_LEN]);

        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| Error::NotAuthentic)?;
        let tag = self
            .key
            .cipher
            .seal_in_place_separate_tag(nonce, associated_data(self.part, self.index), data)
            .map_err(|_| Error::NotAuthentic)?;
        self.index += 1;

        package.extend_from_slice(tag.as_ref());
        Ok(package)
    }
}

/// The packages that hold a range of an object or a part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PackageSpan {
    pub part: u32,
    /// The size of all of the object's or the part's data.
    pub size: u64,
    /// The data that is wanted. It is not empty.
    pub wanted: Range<u64>,
}

impl PackageSpan {
    fn first_index(&self) -> u64 {
        self.wanted.start / PACKAGE_DATA_BYTES
    }

    /// Where these packages lie, counted from the start of the first that the object or the part has.
    pub fn stored_range(&self) -> Range<u64> {
        let end = self.wanted.end.div_ceil(PACKAGE_DATA_BYTES) * PACKAGE_BYTES;
        self.first_index() * PACKAGE_BYTES..end.min(encrypted_size(self.size))
    }

    /// Takes up to this many packages off the front.
    pub fn split_off_front(&mut self, packages: u64) -> Self {
        let end = self.wanted.end.min((self.first_index() + packages) * PACKAGE_DATA_BYTES);
        let front = Self { wanted: self.wanted.start..end, ..*self };
        self.wanted.start = end;
        front
    }

    /// Verifies and decrypts the bytes of `stored_range` in place. Returns where the wanted data is in the buffer then.
    pub fn open(&self, key: &DataKey, stored: &mut [u8]) -> Result<Range<usize>, Error> {
        let mut data_bytes = 0;
        for (index, start) in (self.first_index()..).zip((0..stored.len()).step_by(PACKAGE_BYTES as usize)) {
            let end = stored.len().min(start + PACKAGE_BYTES as usize);
            let nonce =
                Nonce::assume_unique_for_key(*stored[start..end].first_chunk().ok_or(Error::NotAuthentic)?);

            // The data moves up to that of the package before while it is decrypted.
            let ciphertext = start + NONCE_LEN - data_bytes..;
            data_bytes += key
                .cipher
                .open_within(
                    nonce,
                    associated_data(self.part, index),
                    &mut stored[data_bytes..end],
                    ciphertext,
                )
                .map_err(|_| Error::NotAuthentic)?
                .len();
        }

        let skipped = self.first_index() * PACKAGE_DATA_BYTES;
        let wanted = (self.wanted.start - skipped) as usize..(self.wanted.end - skipped) as usize;
        if wanted.end > data_bytes {
            return Err(Error::NotAuthentic);
        }
        Ok(wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: u64 = PACKAGE_DATA_BYTES;
    const PACKAGE: usize = PACKAGE_BYTES as usize;

    fn encrypt(key: &DataKey, part: u32, mut data: &[u8]) -> Vec<u8> {
        let mut sealer = PackageSealer::new(key.clone(), part).unwrap();
        let mut stored = Vec::new();
        while !data.is_empty() {
            data = sealer.append(data);
            stored.extend(sealer.seal().unwrap());
        }
        stored
    }

    fn decrypt(key: &DataKey, stored: &[u8], mut span: PackageSpan) -> Result<Vec<u8>, Error> {
        let mut data = Vec::new();
        while !span.wanted.is_empty() {
            let front = span.split_off_front(2);
            let range = front.stored_range();
            let mut bytes = stored[range.start as usize..range.end as usize].to_vec();
            let wanted = front.open(key, &mut bytes)?;
            data.extend(&bytes[wanted]);
        }
        Ok(data)
    }

    #[test]
    fn every_range_around_the_borders_of_packages_comes_back() {
        let key = DataKey::generate().unwrap();
        let borders = [0, 1, DATA - 1, DATA, DATA + 1, 2 * DATA, 2 * DATA + 1, 3 * DATA, 3 * DATA + 7];
        let all: Vec<u8> = (0..4 * DATA).map(|index| (index % 251) as u8).collect();

        for size in borders {
            let stored = encrypt(&key, 3, &all[..size as usize]);
            assert_eq!(stored.len() as u64, encrypted_size(size));

            for end in borders.into_iter().filter(|end| *end <= size) {
                for start in borders.into_iter().filter(|start| *start < end) {
                    let data =
                        decrypt(&key, &stored, PackageSpan { part: 3, size, wanted: start..end }).unwrap();
                    assert!(data == all[start as usize..end as usize], "{start}..{end} of {size}");
                }
            }
        }
    }

    #[test]
    fn a_package_is_valid_only_unaltered_and_in_its_place() {
        let key = DataKey::generate().unwrap();
        let data = vec![7; 2 * DATA as usize];
        let stored = encrypt(&key, 1, &data);
        let span = PackageSpan { part: 1, size: 2 * DATA, wanted: 0..2 * DATA };
        let fails =
            |stored: &[u8], span: PackageSpan| decrypt(&key, stored, span) == Err(Error::NotAuthentic);

        assert!(!fails(&stored, span.clone()));
        assert!(fails(&stored, PackageSpan { part: 2, ..span.clone() }));
        assert!(fails(&[&stored[PACKAGE..], &stored[..PACKAGE]].concat(), span.clone()));
        for index in [0, NONCE_LEN, PACKAGE - 1, PACKAGE, stored.len() - 1] {
            let mut altered = stored.clone();
            altered[index] ^= 1;
            assert!(fails(&altered, span.clone()), "byte {index}");
        }

        // The same data under the same key never repeats a nonce.
        assert_ne!(stored[..NONCE_LEN], stored[PACKAGE..PACKAGE + NONCE_LEN]);
        assert_ne!(stored[..NONCE_LEN], encrypt(&key, 1, &data)[..NONCE_LEN]);
    }
}
