//! A directory with its own user and clients, and the judge of their answers.
//!
//! A group has one *batch* in flight: any one request, or several for one file. The leader keeps the changes of a file's data in
//! order, so the tree is always in one of the states that the batch passes through, however often that is sent.

use crate::Checked;
use crate::image::{Blocks, Image, numbers, overlap};
use crate::model::{NEW, Tree};
use files_protocol::*;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use volume::Range;

pub struct Step {
    pub call: Call,
    /// What a gateway has written for it.
    direct: Vec<u8>,
    expected: Result<(), Error>,
    /// Its answer, as soon as it has one.
    pub outcome: Option<Result<(), Error>>,
}

#[derive(Default)]
pub struct Batch {
    pub steps: Vec<Step>,
    /// The tree after each step.
    states: Vec<Tree>,
    /// Its steps build on each other, so none may lack space.
    pub is_strict: bool,
    /// The pool was full at some time.
    pub met_full_pool: bool,
    /// It removes the file that it writes.
    pub is_race: bool,
    /// It reads what failed writes have left: any of these bytes.
    blur: Option<Tree>,
    pub sent_ms: u64,
}

pub struct Group {
    pub who: Credentials,
    pub top: Handle,
    /// The group's tree before the batch.
    pub tree: Tree,
    pub batch: Batch,
    /// Its quota, and more than it can have used of that.
    pub bytes_max: Option<u64>,
    pub spent_bytes: u64,
    /// Files that were ever open. One without a name may outlast the model's, since closing is not durable at once.
    pub opened: BTreeSet<Handle>,
    /// Files that are surely gone.
    pub gone: Vec<Handle>,
    /// The file that was written last.
    pub favourite: Option<Inode>,
    /// What its gateway may write, and under which hold.
    pub reserved: (Range, u64),
    /// The version of a file at each ctime that was seen.
    versions: BTreeMap<(Inode, Time), u64>,
}

/// Who owns which addresses, as far as answers have told.
#[derive(Default)]
pub struct Owners {
    files: BTreeMap<u64, Inode>,
    reservations: Vec<Range>,
}

/// The bytes that a map of a whole file leads to.
pub fn fetch(blocks: &Blocks, len: u32, pieces: &[MappedExtent]) -> Checked<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    for piece in pieces {
        let into = bytes.get_mut(piece.offset as usize..(piece.offset + piece.len) as usize);
        into.ok_or("a piece lies outside its map")?
            .copy_from_slice(&blocks.read(piece.address, piece.len as usize));
    }
    Ok(bytes)
}

impl Group {
    pub fn new(who: Credentials, top: Handle, tree: Tree, bytes_max: Option<u64>) -> Self {
        Self {
            who,
            top,
            tree,
            batch: Batch::default(),
            bytes_max,
            spent_bytes: 0,
            opened: BTreeSet::new(),
            gone: Vec::new(),
            favourite: None,
            reserved: Default::default(),
            versions: BTreeMap::new(),
        }
    }

    /// Two take locks and open files, and the third is a gateway.
    pub fn clients(&self) -> [ClientId; 3] {
        [0, 1, 2].map(|it| ClientId(u64::from(self.who.uid) * 10 + it))
    }

    /// The tree after the batch so far.
    pub fn latest(&self) -> &Tree {
        self.batch.states.last().unwrap_or(&self.tree)
    }

    pub fn push(&mut self, call: Call, direct: Vec<u8>) {
        let after = self.latest().after(&call, &direct);
        let expected = after.as_ref().map(drop).map_err(|error| *error);
        self.batch.states.push(after.unwrap_or_else(|_| self.latest().clone()));
        self.batch.steps.push(Step { call, direct, expected, outcome: None });
    }

    /// The states that the tree may be in.
    pub fn possible(&self) -> impl Iterator<Item = &Tree> + Clone {
        let done = self.batch.steps.iter().take_while(|step| step.outcome == Some(Ok(()))).count();
        std::iter::once(&self.tree).chain(&self.batch.states).skip(done)
    }

    /// Each byte has to be that of a possible state.
    pub fn judge_bytes(&self, inode: Inode, found: &[u8]) -> Checked {
        let states = self.possible().chain(&self.batch.blur);
        let all: Vec<&[u8]> = states.filter_map(|tree| Some(&tree.files.get(&inode)?.bytes[..])).collect();
        if all.contains(&found) {
            return Ok(());
        }
        // A write that is refused leaves a hole before the next.
        let may_lack = self.batch.met_full_pool || self.bytes_max.is_some() && !self.batch.is_strict;
        let holes_from = all.first().filter(|_| may_lack).map_or(usize::MAX, |it| it.len());
        for (at, byte) in found.iter().enumerate() {
            let is_known = all.iter().any(|it| it.get(at) == Some(byte)) || *byte == 0 && at >= holes_from;
            ensure!(
                is_known,
                "byte {at} of {inode:?} is {byte}, not one of {:?}",
                Vec::from_iter(all.iter().map(|it| it.get(at)))
            );
        }
        Ok(())
    }

    fn may_refuse(&self, step: &Step, error: Error) -> bool {
        let op = &step.call.op;
        let lingering = self.opened.iter().filter(|it| !self.tree.files.contains_key(&it.inode));
        match (error, op) {
            (Error::Stale, _) => self.batch.is_race && !matches!(op, Op::Remove { .. }),
            (
                Error::NoSpace,
                Op::Write { .. }
                | Op::Create(_)
                | Op::Link { .. }
                | Op::SetXattr { .. }
                | Op::Rename { .. }
                | Op::SetQuota { .. }
                | Op::Lock { .. },
            ) => self.batch.met_full_pool,
            (Error::Quota, Op::Write { .. } | Op::Adopt { .. } | Op::Punch { .. }) => {
                self.bytes_max.is_some_and(|most| self.spent_bytes > most)
            }
            (Error::Quota, Op::Create(_)) => self
                .tree
                .files_max
                .is_some_and(|most| (self.tree.files.len() + lingering.count()) as u64 >= most),
            _ => false,
        }
    }

    /// Judges the answer to a step. Returns whether that has begun another batch.
    pub fn judge(
        &mut self,
        index: usize,
        answer: &Answer,
        image: &mut Image,
        owners: &mut Owners,
    ) -> Checked<bool> {
        let step =
            self.batch.steps.get(index).filter(|it| it.outcome.is_none()).ok_or("an answer to nothing")?;
        let outcome = answer.as_ref().map(drop).map_err(|error| *error);
        let is_allowed = outcome == step.expected || outcome.is_err_and(|error| self.may_refuse(step, error));
        ensure!(is_allowed, "the answer is {outcome:?}, not {:?}", step.expected);
        if let Ok(reply) = answer {
            self.judge_reply(index, reply, image, owners)?;
        }
        self.batch.steps[index].outcome = Some(outcome);
        Ok(self.batch.steps.iter().all(|it| it.outcome.is_some()) && self.end_batch())
    }

    fn judge_reply(
        &mut self,
        index: usize,
        reply: &Reply,
        image: &mut Image,
        owners: &mut Owners,
    ) -> Checked {
        let Call { credentials: who, handle: at, op } = self.batch.steps[index].call.clone();
        let at = at.inode;
        let is_new = self.latest().files.contains_key(&NEW);
        if let Some(child) = reply.child.filter(|_| is_new) {
            let is_known = self.versions.keys().any(|(inode, _)| *inode == child.handle.inode);
            ensure!(!is_known, "{:?} is given out again", child.handle.inode);
            self.batch.states[index].christen(child.handle);
        }
        let after = &self.batch.states[index];
        let mut attrs = vec![(at, reply.attr)];
        let before = self.tree.files.get(&at).ok_or("an answer for a file that is gone")?;
        match (&op, &reply.body) {
            (Op::Close, _) => attrs.clear(),
            (Op::Lookup { name } | Op::Link { name, .. } | Op::Create(Create { name, .. }), body) => {
                ensure!(
                    *body == if let Op::Create(_) = op { Body::Applied(is_new) } else { Body::None },
                    "{body:?} is wrong"
                );
                attrs.push(after.child(at, name)?.zip(reply.child).ok_or("the answer has no child")?);
            }
            (Op::Rename { to, .. }, _) => {
                attrs.push((to.inode, reply.target.ok_or("the answer has no target")?.1))
            }
            (Op::List { .. }, Body::Entries { entries, is_end }) => {
                ensure!(
                    *is_end && entries.len() == before.entries.len(),
                    "the listing has {} entries",
                    entries.len()
                );
                for entry in entries {
                    attrs.push((
                        *before.entries.get(&entry.name).ok_or("a strange name is listed")?,
                        entry.attr,
                    ));
                }
            }
            (Op::AddShare(share), body) => {
                let is_denied = *body == Body::ShareConflict;
                ensure!(is_denied == before.denies(who.client, *share), "a share reservation gets {body:?}");
                image.count(if is_denied {
                    "share reservations: denied"
                } else {
                    "share reservations: granted"
                });
            }
            (Op::Lock { lock, .. }, body) => {
                ensure!(
                    matches!(body, Body::Conflict(_)) == before.conflicts(who.client, lock),
                    "a lock gets {body:?}"
                );
            }
            (Op::Map { .. }, Body::Map { len, pieces }) => {
                ensure!(u64::from(*len) == reply.attr.size, "a map of {len} bytes is too short");
                for blocks in pieces.iter().map(|piece| numbers(piece.address, piece.len)) {
                    let is_own = blocks.clone().all(|number| *owners.files.entry(number).or_insert(at) == at);
                    ensure!(is_own, "{at:?} has blocks of another file");
                    image.mapped.push((blocks, self.batch.sent_ms + MAP_VALID_MS));
                }
                let found = fetch(&image.blocks, *len, pieces)?;
                self.judge_bytes(at, &found)?;
                if self.batch.blur.is_some() {
                    self.tree.files.entry(at).and_modify(|file| file.bytes = Rc::new(found));
                }
            }
            (Op::Reserve, Body::Reserved { address, len, hold }) => {
                let blocks = numbers(*address, *len);
                let is_used = image.was_written(blocks.clone())
                    || owners.reservations.iter().any(|it| overlap(it, &blocks));
                ensure!(!is_used, "blocks {blocks:?} are reserved for a second owner");
                owners.reservations.push(blocks);
                self.reserved = (*address..address + len, hold.0);
            }
            (Op::List { .. } | Op::Map { .. } | Op::Reserve, body) => ensure!(false, "{body:?} is wrong"),
            _ => {}
        }
        // A step that is sent again has the attributes of a later one.
        let is_exact = index + 1 == self.batch.steps.len();
        let has_failed = self.batch.steps.iter().take(index).any(|it| it.outcome != Some(Ok(())));
        for (inode, attr) in attrs.into_iter().filter(|_| !has_failed) {
            let is_later = |tree: &Tree| tree.fits(inode, &attr);
            ensure!(self.batch.states[index..].iter().any(is_later), "{inode:?} should not have {attr:?}");
            if let Some(file) = after.files.get(&inode).filter(|_| is_exact) {
                let seen = *self.versions.entry((inode, attr.ctime)).or_insert(file.version);
                ensure!(
                    seen == file.version,
                    "{inode:?} has other contents than it had at the same {:?}",
                    attr.ctime
                );
            }
        }
        Ok(())
    }

    fn end_batch(&mut self) -> bool {
        let Batch { steps, mut states, blur, .. } = std::mem::take(&mut self.batch);
        let before = Vec::from_iter(self.tree.files.values().map(|file| file.handle));
        let failed = steps.iter().find(|it| it.outcome != Some(it.expected));
        let last = states.pop().filter(|_| blur.is_none());
        let Some(failed) = failed else {
            self.tree = last.unwrap_or_else(|| self.tree.clone());
            self.opened
                .extend(self.tree.files.values().filter(|it| !it.opens.is_empty()).map(|it| it.handle));
            let is_gone = |it: &Handle| !self.tree.files.contains_key(&it.inode) && !self.opened.contains(it);
            self.gone.extend(before.into_iter().filter(is_gone));
            return false;
        };
        for step in steps.iter().filter(|it| it.outcome == Some(Ok(()))) {
            self.tree = self.tree.after(&step.call, &step.direct).unwrap_or_else(|_| self.tree.clone());
        }
        let is_blurred = matches!(failed.call.op, Op::Write { .. })
            && self.tree.files.contains_key(&failed.call.handle.inode);
        if is_blurred {
            self.push(Call { op: crate::work::READ, ..failed.call.clone() }, Vec::new());
            self.batch.blur = last;
        }
        is_blurred
    }
}
