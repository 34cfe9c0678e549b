//! Walks the trees of a sound database by SQLite's file format. It shares no code with the salvage, which it helps to judge.

use std::collections::BTreeMap;
use wire::BLOCK_BYTES;

const FILE_HEADER_BYTES: usize = 100;
const INTERIOR_INDEX: u8 = 2;
const INTERIOR_TABLE: u8 = 5;
const LEAF_TABLE: u8 = 13;
const LINK_BYTES: usize = 4;
// The bounds on the part of a payload that stays in its cell.
const TABLE_LOCAL_MAX: usize = BLOCK_BYTES - 35;
const INDEX_LOCAL_MAX: usize = (BLOCK_BYTES - 12) * 64 / 255 - 23;
const LOCAL_MIN: usize = (BLOCK_BYTES - 12) * 32 / 255 - 23;

pub struct Page {
    pub tree: String,
    /// `interior`, `leaf` or `overflow`.
    pub kind: &'static str,
    /// The cells that lead here from the root, as in `/01c/002/`. An overflow page has its cell's path and `+`.
    pub path: String,
    pub rows: usize,
}

pub struct Node {
    pub children: Vec<u64>,
    /// The first overflow page of each row, or 0.
    overflows: Vec<u64>,
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Returns the number and the bytes after it. No length or rowid here needs a ninth byte.
fn varint(bytes: &[u8]) -> (usize, &[u8]) {
    let (digits, rest) = bytes.split_at(1 + bytes.iter().take_while(|byte| **byte >= 0x80).count());
    (digits.iter().fold(0, |number, byte| number << 7 | usize::from(byte & 0x7f)), rest)
}

fn first_overflow(kind: u8, cell: &[u8]) -> u64 {
    let (len, rest) = varint(cell);
    let (payload, local_max) =
        if kind == LEAF_TABLE { (varint(rest).1, TABLE_LOCAL_MAX) } else { (rest, INDEX_LOCAL_MAX) };
    if len <= local_max {
        return 0;
    }

    let remainder = LOCAL_MIN + (len - LOCAL_MIN) % (BLOCK_BYTES - LINK_BYTES);
    let local = if remainder <= local_max { remainder } else { LOCAL_MIN };
    big_endian(&payload[local..][..LINK_BYTES])
}

impl Node {
    pub fn decode(number: u64, bytes: &[u8]) -> Self {
        let header = &bytes[if number == 1 { FILE_HEADER_BYTES } else { 0 }..];
        let kind = header[0];
        let cell_count = big_endian(&header[3..5]) as usize;
        let link_bytes = if matches!(kind, INTERIOR_INDEX | INTERIOR_TABLE) { LINK_BYTES } else { 0 };
        let (last_child, pointers) = header[8..].split_at(link_bytes);

        let mut node = Self { children: Vec::new(), overflows: Vec::new() };
        for pointer in pointers.chunks(2).take(cell_count) {
            let (child, cell) = bytes[big_endian(pointer) as usize..].split_at(link_bytes);
            node.children.extend(child.chunks(LINK_BYTES).map(big_endian));
            if kind != INTERIOR_TABLE {
                node.overflows.push(first_overflow(kind, cell));
            }
        }
        node.children.extend(last_child.chunks(LINK_BYTES).map(big_endian));
        node
    }
}

/// All pages of a tree, by their numbers.
pub fn walk(tree: &str, root: u64, read: impl Fn(u64) -> Option<Vec<u8>>) -> Option<BTreeMap<u64, Page>> {
    let mut pages = BTreeMap::new();
    let mut pending = vec![(root, "/".to_owned())];
    while let Some((number, path)) = pending.pop() {
        let Node { children, overflows } = Node::decode(number, &read(number)?);
        pending
            .extend(children.iter().enumerate().map(|(cell, child)| (*child, format!("{path}{cell:03x}/"))));

        for (cell, mut next) in overflows.iter().copied().enumerate() {
            while next != 0 {
                pages.insert(
                    next,
                    Page { tree: tree.into(), kind: "overflow", path: format!("{path}{cell:03x}+"), rows: 0 },
                );
                next = big_endian(&read(next)?[..LINK_BYTES]);
            }
        }

        let kind = if children.is_empty() { "leaf" } else { "interior" };
        pages.insert(number, Page { tree: tree.into(), kind, path, rows: overflows.len() });
    }
    Some(pages)
}
