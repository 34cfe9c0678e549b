//! A page of a volume's database, as a repair reads it.

use volume::repair::page::{BtreePage, Trunk, Value, decode_record};

const PAGE_COUNT: u32 = 1 << 20;

/// Takes one input.
pub fn run(bytes: &[u8]) {
    if let Some(trunk) = Trunk::decode(bytes, PAGE_COUNT) {
        assert!(trunk.leaves.len() < bytes.len() / 4);
    }

    for number in [1, 2] {
        let Some(page) = BtreePage::decode(number, bytes) else { continue };
        assert!(page.children.is_empty() || page.children.len() == page.cells.len() + 1);

        for payload in page.cells.into_iter().filter_map(|cell| cell.payload) {
            assert_eq!(payload.overflow.is_some(), payload.local.len() < payload.len);
            let Some(values) = decode_record(payload.local, payload.len) else { continue };
            assert_eq!(values.contains(&Value::Lost), payload.overflow.is_some());

            // Fewer bytes give fewer values, and never others.
            let half = &payload.local[..payload.local.len() / 2];
            for (short, whole) in decode_record(half, payload.len).iter().flatten().zip(&values) {
                assert!(*short == Value::Lost || short == whole);
            }
        }
    }
}
