//! What two sides tell each other over TCP before they use RDMA: the payload of `Link` and `LinkReply`.
//!
//! Numbers are little-endian. On an encrypted connection, and only there, the offer is followed by its maker's `LinkKeys`.

use crate::Gid;
use crate::link::{CREDITS_MAX, KEYS_BYTES, LinkKeys};
use std::ops::RangeInclusive;
use thiserror::Error;
use wire::layout::Field;
use wire::{BlockCrcs, block_crc};

/// Bytes of an offer.
pub const OFFER_BYTES: usize = GID.end();

const VERSION: Field<u8> = Field::at(0);
const MTU: Field<u8> = Field::at(1);
const READS: Field<u8> = Field::at(2);
const FLAGS: Field<u8> = Field::at(3);
const RECEIVES: Field<u16> = Field::at(4);
const TRAFFIC_CLASS: Field<u8> = Field::at(6);
const QPN: Field<u32> = Field::at(8);
const PSN: Field<u32> = Field::at(12);
const GID: Field<[u8; 16]> = Field::at(16);

const _: () = assert!(OFFER_BYTES + KEYS_BYTES <= wire::frame::LINK_PAYLOAD_BYTES_MAX);

/// Version 2 has messages with several headers.
const OFFER_VERSION: u8 = 2;
/// Every offer has both flags, and nobody here reads them. Without them, 0.14.0 takes this side for one that needs memory windows
/// and gives up on a receiver that is not ready. Drop in 0.16.0.
const FLAG_SEGMENTS: u8 = 1;
const FLAG_RETRIES_RNR: u8 = 2;
/// Verbs number MTUs from 256 bytes (1) to 4096 (5).
const MTUS: RangeInclusive<u8> = 1..=5;
/// Fewer receives than this cannot keep a connection going: two are kept for what frees something.
const RECEIVES_MIN: u16 = 4;
/// Queue pair numbers and packet sequence numbers have 24 bits.
const BITS_24: u32 = (1 << 24) - 1;

/// One side's queue pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Offer {
    /// Largest packet's payload, as verbs number it.
    pub mtu: u8,
    /// RDMA READs that it answers at once.
    pub reads: u8,
    /// Messages that it has receives for.
    pub receives: u16,
    /// Its number.
    pub qpn: u32,
    /// Number of the first packet that it sends.
    pub psn: u32,
    /// Where it is.
    pub gid: Gid,
    /// The traffic class of its packets.
    pub traffic_class: u8,
}

/// Why an offer is declined.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum OfferError {
    /// Another length, or damaged.
    #[error("not an offer")]
    Malformed,
    /// Another version of it.
    #[error("version {0} of the offer, this side speaks {OFFER_VERSION}")]
    Version(u8),
    /// A number out of its range.
    #[error("{what} {value} is out of range")]
    Range {
        /// The field's name.
        what: &'static str,
        /// The value that was received.
        value: u32,
    },
    /// The all-zero GID.
    #[error("no GID")]
    NoGid,
}

impl Offer {
    /// Its bytes.
    pub fn encode(&self) -> [u8; OFFER_BYTES] {
        let mut bytes = [0; OFFER_BYTES];
        VERSION.put(&mut bytes, OFFER_VERSION);
        MTU.put(&mut bytes, self.mtu);
        READS.put(&mut bytes, self.reads);
        FLAGS.put(&mut bytes, FLAG_SEGMENTS | FLAG_RETRIES_RNR);
        RECEIVES.put(&mut bytes, self.receives);
        TRAFFIC_CLASS.put(&mut bytes, self.traffic_class);
        QPN.put(&mut bytes, self.qpn);
        PSN.put(&mut bytes, self.psn);
        GID.put(&mut bytes, self.gid.0);
        bytes
    }

    /// Checks and reads what a peer sent.
    pub fn decode(bytes: &[u8], crcs: &BlockCrcs) -> Result<Self, OfferError> {
        check_payload(bytes, crcs, OFFER_BYTES)?;
        Self::read(bytes)
    }

    /// The same on an encrypted connection.
    #[cfg_attr(not(feature = "rdma"), allow(dead_code, reason = "used by the verbs transport only"))]
    pub(crate) fn decode_with_keys(bytes: &[u8], crcs: &BlockCrcs) -> Result<(Self, LinkKeys), OfferError> {
        check_payload(bytes, crcs, OFFER_BYTES + KEYS_BYTES)?;
        let keys = bytes.last_chunk().ok_or(OfferError::Malformed)?;
        Ok((Self::read(bytes)?, LinkKeys(*keys)))
    }

    fn read(bytes: &[u8]) -> Result<Self, OfferError> {
        let version = VERSION.get(bytes);
        if version != OFFER_VERSION {
            return Err(OfferError::Version(version));
        }

        let offer = Self {
            mtu: MTU.get(bytes),
            reads: READS.get(bytes),
            receives: RECEIVES.get(bytes),
            qpn: QPN.get(bytes),
            psn: PSN.get(bytes),
            gid: Gid(GID.get(bytes)),
            traffic_class: TRAFFIC_CLASS.get(bytes),
        };
        offer.validate()?;
        Ok(offer)
    }

    fn validate(&self) -> Result<(), OfferError> {
        check_range("MTU", self.mtu, MTUS)?;
        check_range("count of reads", self.reads, 1..=u8::MAX)?;
        check_range("count of receives", self.receives, RECEIVES_MIN..=CREDITS_MAX)?;
        check_range("queue pair number", self.qpn, 1..=BITS_24)?;
        check_range("packet sequence number", self.psn, 0..=BITS_24)?;
        if self.gid.is_zero() { Err(OfferError::NoGid) } else { Ok(()) }
    }
}

fn check_payload(bytes: &[u8], crcs: &BlockCrcs, len: usize) -> Result<(), OfferError> {
    if bytes.len() == len && crcs.as_slice() == [block_crc(bytes)] {
        Ok(())
    } else {
        Err(OfferError::Malformed)
    }
}

fn check_range<T: PartialOrd + Into<u32>>(
    what: &'static str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), OfferError> {
    if range.contains(&value) { Ok(()) } else { Err(OfferError::Range { what, value: value.into() }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn crcs(payload: &[u8]) -> BlockCrcs {
        let mut crcs = BlockCrcs::default();
        crcs.push(block_crc(payload));
        crcs
    }

    fn offer() -> Offer {
        Offer {
            mtu: 3,
            reads: 16,
            receives: 64,
            qpn: 17,
            psn: 0x0012_3456,
            gid: Gid([7; 16]),
            traffic_class: 106,
        }
    }

    #[test]
    fn an_offer_comes_back() {
        let bytes = offer().encode();
        assert_eq!(Offer::decode(&bytes, &crcs(&bytes)), Ok(offer()));
    }

    #[test]
    fn an_offer_has_keys_exactly_if_its_connection_is_encrypted() {
        let plain = offer().encode();
        let with_keys = [&plain[..], &[9; KEYS_BYTES]].concat();

        let (read, keys) = Offer::decode_with_keys(&with_keys, &crcs(&with_keys)).unwrap();
        assert_eq!((read, keys.0), (offer(), [9; KEYS_BYTES]));
        assert_eq!(Offer::decode_with_keys(&plain, &crcs(&plain)).err(), Some(OfferError::Malformed));
        assert_eq!(Offer::decode(&with_keys, &crcs(&with_keys)), Err(OfferError::Malformed));
    }

    #[test]
    fn an_offer_has_the_bytes_that_0_14_sends() {
        let bytes = [[2, 3, 16, 3, 64, 0, 106, 0, 17, 0, 0, 0, 0x56, 0x34, 0x12, 0], [7; 16]].concat();
        assert_eq!(offer().encode()[..], bytes);
    }

    #[test]
    fn offers_that_cannot_be_meant_are_refused() {
        type Change = fn(&mut Offer);
        let changes: [Change; 8] = [
            |o| o.mtu = 0,
            |o| o.mtu = 6,
            |o| o.reads = 0,
            |o| o.receives = 3,
            |o| o.receives = 5000,
            |o| o.qpn = 1 << 24,
            |o| o.psn = 1 << 24,
            |o| o.gid = Gid([0; 16]),
        ];
        for change in changes {
            let mut bad = offer();
            change(&mut bad);
            let bytes = bad.encode();
            assert!(Offer::decode(&bytes, &crcs(&bytes)).is_err(), "{bad:?}");
        }
        let bytes = offer().encode();
        assert_eq!(Offer::decode(&bytes, &crcs(&[1])), Err(OfferError::Malformed));
        assert_eq!(Offer::decode(&bytes[1..], &crcs(&bytes[1..])), Err(OfferError::Malformed));
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = Offer::decode(&bytes, &crcs(&bytes));
        }
    }
}
