//! How the two ends of an encrypted connection get the keys of a queue pair.
//!
//! Each side draws the keys for what it sends, and puts them behind its offer. That travels over TCP, where it is encrypted and
//! authenticated already. So no key depends on the peer's honesty or on a count of negotiations, and the ciphers of TCP continue
//! untouched if the connection stays there.

use super::RdmaTransport;
use crate::link::{KEYS_BYTES, Link, LinkCipher, LinkKeys};
use crate::{Offer, OfferError};
use reactor::invariant::OrBug;
use reactor::{ConnId, Frame};

/// What the other side has said of its queue pair.
pub(super) struct PeerOffer {
    pub(super) offer: Offer,
    /// For what it sends, if the connection is encrypted.
    pub(super) cipher: Option<Box<LinkCipher>>,
}

/// Has a link encrypt with new keys, and returns them. `None` if the system gives no random bytes.
#[allow(clippy::disallowed_methods, reason = "a transport lies below the seam, and no simulation runs it")]
fn draw_keys(link: &mut Link) -> Option<LinkKeys> {
    let mut keys = LinkKeys([0; KEYS_BYTES]);
    getrandom::fill(&mut keys.0).ok()?;

    link.encrypt(LinkCipher::new(&keys).or_bug()?);
    Some(keys)
}

impl RdmaTransport {
    /// The payload of our offer for an entry's queue pair. It is made once for each.
    pub(super) fn write_offer(&mut self, slot: u16) -> Option<Vec<u8>> {
        let entry = self.conns.get_mut(slot).or_bug()?;
        let path = entry.path.as_mut().or_bug()?;

        let mut payload = path.pair.offer().encode().to_vec();
        if self.offers.is_encrypted(entry.conn) {
            payload.extend(draw_keys(&mut path.link)?.0);
        }
        Some(payload)
    }

    /// Reads the peer's offer. On an encrypted connection, one without keys is refused.
    pub(super) fn read_offer(&self, conn: ConnId, frame: &Frame) -> Result<PeerOffer, OfferError> {
        let payload = frame.payload.as_ref().map_or(&[][..], |payload| payload.as_slice());
        if !self.offers.is_encrypted(conn) {
            return Ok(PeerOffer { offer: Offer::decode(payload, &frame.crcs)?, cipher: None });
        }

        let (offer, keys) = Offer::decode_with_keys(payload, &frame.crcs)?;
        let cipher = LinkCipher::new(&keys).or_bug().ok_or(OfferError::Malformed)?;
        Ok(PeerOffer { offer, cipher: Some(cipher) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_link_gets_keys_of_its_own() {
        let drawn = [(); 2].map(|()| draw_keys(&mut Link::new(64)).unwrap().0);
        let keys = std::collections::BTreeSet::from_iter(drawn.as_flattened().chunks(32));
        assert_eq!(keys.len(), 6);
    }
}
