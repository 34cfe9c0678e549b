//! What the programs of one host ask for. Names are few, so that hosts meet.

use super::handle_of;
use super::tree::FIRST_MODE;
use crate::model::{XATTR, pattern};
use files_protocol::*;
use sim_env::rng::Stream;
use std::collections::VecDeque;

const NAMES: u8 = 4;
/// How many of the files that they have met last the programs work on.
const KNOWN_MAX: usize = 4;

/// All that a cache may know of a file.
pub fn reads(is_dir: bool) -> Vec<Op> {
    let mut ops = vec![Op::GetAttr, Op::GetXattr { name: XATTR.to_vec() }];
    if is_dir {
        ops.extend((1..=NAMES).map(|name| Op::Lookup { name: vec![name] }));
        ops.extend([1, ENTRIES_MAX].map(|limit| Op::List { cookie: 0, limit }));
    }
    ops
}

pub struct Programs {
    /// The directories that are never removed. Only they get directories, so no rename makes a loop.
    tops: Vec<Inode>,
    home: Inode,
    known: VecDeque<(Inode, FileKind)>,
    /// Out of ten requests.
    changes: u64,
}

impl Programs {
    pub fn new(tops: &[Inode]) -> Self {
        Self { tops: tops.to_vec(), home: tops[0], known: VecDeque::new(), changes: 0 }
    }

    pub fn begin_job(&mut self, rng: &mut Stream) {
        self.home = *rng.pick(&self.tops).unwrap_or(&self.home);
        self.changes = rng.weighted((1, 0), &[(1, 4), (2, 8)]);
    }

    pub fn note_answer(&mut self, inode: Inode, op: &Op, answer: &Answer) {
        match (op, answer) {
            (_, Err(Error::Stale)) => self.known.retain(|(known, _)| *known != inode),
            (Op::Lookup { .. } | Op::Create(_), Ok(Reply { child: Some(child), .. })) => {
                self.known.push_front((child.handle.inode, child.kind));
                self.known.truncate(KNOWN_MAX);
            }
            _ => {}
        }
    }

    pub fn draw(&mut self, rng: &mut Stream) -> (Inode, Op) {
        let known = rng.pick(self.known.make_contiguous()).copied();
        let (inode, kind) = known.filter(|_| rng.coin()).unwrap_or((self.home, FileKind::Directory));
        let is_dir = kind == FileKind::Directory;

        if rng.below(10) >= self.changes {
            let mut reads = reads(is_dir);
            reads.extend((!is_dir).then_some(Op::Map { offset: 0, len: u32::MAX }));
            return (inode, reads.swap_remove(rng.below(reads.len() as u64) as usize));
        }

        let set_attr = |mode, size| Op::SetAttr {
            changes: AttrChanges { mode, size, ..AttrChanges::default() },
            ctime: None,
        };
        let op = match rng.below(16) {
            0 => set_attr(Some(rng.below(0o1000) as u32), None),
            1 => Op::SetXattr { name: XATTR.to_vec(), value: vec![rng.bits() as u8], mode: XattrMode::Any },
            2 => Op::RemoveXattr { name: XATTR.to_vec() },
            _ if is_dir => self.change_name(inode, rng),
            3 | 4 => set_attr(None, Some(rng.below(60))),
            5 => Op::Punch { offset: rng.below(30), len: 5 },
            6 | 7 => return (self.home, Op::Link { name: draw_name(rng), file: handle_of(inode) }),
            _ => Op::Write {
                offset: rng.coin().then(|| rng.below(10)),
                bytes: pattern(inode, rng.bits(), rng.between(1, 30)),
            },
        };
        (inode, op)
    }

    fn change_name(&self, dir: Inode, rng: &mut Stream) -> Op {
        let name = draw_name(rng);
        let is_top = self.tops.contains(&dir);
        match rng.below(12) {
            0..3 => Op::Remove { name, mode: RemoveMode::Any },
            3..6 => {
                let to = rng.pick(&self.tops).filter(|_| is_top && rng.coin()).unwrap_or(&dir);
                let mode = rng.weighted((3, RenameMode::Replace), &[(1, RenameMode::Exchange)]);
                Op::Rename { name, to: handle_of(*to), to_name: draw_name(rng), mode }
            }
            6 if is_top => Op::Create(Create::new(&name, FileKind::Directory, FIRST_MODE)),
            _ => Op::Create(Create::new(&name, FileKind::File, FIRST_MODE)),
        }
    }
}

fn draw_name(rng: &mut Stream) -> Vec<u8> {
    vec![1 + rng.below(NAMES.into()) as u8]
}
