//! The differences of Ceph's `rbd export-diff`, which `drystone image import` reads.

use admin_rbd::{Change, DiffError, DiffReader, PIECE_BYTES, is_diff};

/// Reads a difference to its end. What is handed out has to lie within the image, and no data may be invented.
fn read(mut bytes: &[u8]) -> Result<(), DiffError> {
    let mut unread_bytes = bytes.len();
    let mut reader = DiffReader::new(&mut bytes)?;

    while let Some(change) = reader.next_change(&mut bytes)? {
        let (offset, len) = match change {
            Change::Zeroes { offset, len } => (offset, len),
            Change::Data { offset, data } => {
                assert!(offset % PIECE_BYTES + data.len() as u64 <= PIECE_BYTES);
                unread_bytes = unread_bytes.checked_sub(data.len()).unwrap();
                (offset, data.len() as u64)
            }
        };
        assert!(len > 0 && offset.checked_add(len).unwrap() <= reader.header.size_bytes);
    }
    Ok(())
}

/// Takes one input. One that is accepted has to be recognised, and to be refused if it is cut off or continued.
pub fn run(bytes: &[u8]) {
    if read(bytes).is_err() {
        return;
    }

    assert!(is_diff(bytes));
    for len in [bytes.len() / 2, bytes.len() - 1] {
        assert_eq!(read(&bytes[..len]), Err(DiffError::Truncated(len as u64)));
    }
    assert_eq!(read(&[bytes, b"e"].concat()), Err(DiffError::Trailing(bytes.len() as u64)));
}
