//! Bytes from a socket: a header and its checksums, as the transport treats them, and what payloads are lists of.
use wire::shard::{ShardNote, Stripe};
use wire::{Header, ListEntry, LookupEntry, OriginEntry, VerifyEntry};

/// Takes one input.
pub fn run(bytes: &[u8]) {
    if let Ok(lengths) = Header::peek(bytes) {
        assert!(
            lengths.total() <= wire::HEADER_BYTES + 128 + (1 << 20),
            "a length beyond every bound was believed"
        );
    }
    if let Ok((header, crcs)) = Header::decode(bytes) {
        let mut again = Vec::new();
        header.encode_into(&crcs, &mut again);
        assert_eq!(Header::decode(&again), Ok((header, crcs)), "decoding is not stable");
    }
    if let Some(entries) = ListEntry::decode_all(bytes) {
        let mut again = Vec::new();
        entries.for_each(|entry| entry.encode(&mut again));
        assert_eq!(again.len(), bytes.len());
    }
    if let Some(entries) = OriginEntry::decode_all(bytes) {
        let mut again = Vec::new();
        entries.for_each(|entry| entry.encode(&mut again));
        assert_eq!(again, bytes);
    }
    if let Some(entries) = LookupEntry::decode_all(bytes) {
        let mut again = Vec::new();
        entries.for_each(|entry| entry.encode(&mut again));
        assert_eq!(again, bytes);
    }
    let words: Vec<u32> = bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
    // The checksum area of a shard, in a frame and by itself.
    let area = Header::decode(bytes).map(|(_, crcs)| crcs).unwrap_or_default();
    for area in [area.as_slice(), &words[..words.len().min(wire::OBJECT_BLOCKS)]] {
        if let Some((crcs, note)) = ShardNote::split(area) {
            let again = note.after(crcs.iter().copied());
            assert_eq!(ShardNote::split(again.as_slice()), Some((crcs, note)), "decoding is not stable");
            let stored = note.shard.part_of(note.marks.unwrap_or_default().data);
            assert!(
                stored.count_ones() <= note.shard.code().rows(),
                "a shard is larger than its code allows"
            );
        }
    }
    if let Some(stripe) = words.first_chunk().copied().map(Stripe::from_words) {
        assert_eq!(Stripe::from_words(stripe.to_words()), stripe, "decoding is not stable");
    }
    if let Some(digests) = engine::decode_digests(bytes) {
        assert_eq!(engine::encode_digests(&digests), bytes);
    }
    if let Some(entry) = VerifyEntry::decode(bytes) {
        let mut again = Vec::new();
        entry.encode(&mut again);
        assert_eq!(VerifyEntry::decode(&again), Some(entry), "decoding is not stable");
    }
}
