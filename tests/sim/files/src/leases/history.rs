//! The changes that count, and the verdicts on answers and caches. Hosts are indexes into the mounts.

use super::host::Host;
use super::programs;
use super::tree::Tree;
use crate::Checked;
use crate::image::Blocks;
use files_protocol::*;
use std::collections::{BTreeMap, BTreeSet};

struct MadeChange {
    host: usize,
    key: IdempotencyKey,
    inode: Inode,
    op: Op,
    created: Inode,
    touched: Vec<Inode>,
    /// What the mount was told. Cached pages depend on it.
    ctime: Time,
    is_volatile: bool,
    /// It has been synced, or another host has had an answer that depends on it.
    is_relied_on: bool,
}

#[derive(Default)]
pub struct History {
    first_tree: Tree,
    pub tree: Tree,
    made: Vec<MadeChange>,
    /// How many of them were made before the last commit.
    committed: usize,
    /// The answered changes that a leader has taken with it, until their replay.
    owed: BTreeMap<IdempotencyKey, MadeChange>,
    /// The changes whose mounts have missed a grace period. Their replays may be refused.
    late: BTreeSet<IdempotencyKey>,
    /// Those of them that have been refused, or would overwrite what another host has written since.
    superseded: BTreeSet<IdempotencyKey>,
    /// The files with an overwrite that has no known outcome.
    blurred: BTreeSet<Inode>,
}

/// These reach the image before their commit.
fn is_overwrite(op: &Op) -> bool {
    matches!(op, Op::Write { offset: Some(_), .. })
}

fn has_key(call: &Call, key: IdempotencyKey) -> bool {
    call.credentials.idempotency_key == Some(key)
}

impl History {
    pub fn add_top(&mut self, inode: Inode) {
        self.first_tree.add(inode, true);
        self.tree.add(inode, true);
    }

    pub fn note_abandoned(&mut self, inode: Inode, op: &Op) {
        if is_overwrite(op) {
            self.blurred.insert(inode);
        }
    }

    pub fn owed_count(&self) -> usize {
        self.owed.len()
    }

    pub fn end_grace(&mut self) {
        self.late.extend(self.owed.keys());
    }

    /// The replays of an evicted mount may be refused.
    pub fn note_eviction(&mut self, host: usize) {
        self.late.extend(self.owed.values().filter(|change| change.host == host).map(|change| change.key));
    }

    /// Judges what would be lost if the leader died now.
    pub fn end_turn(&mut self, has_committed: bool) -> Checked {
        if has_committed {
            self.committed = self.made.len();
        }
        for change in self.made[self.committed..].iter().filter(|change| change.is_volatile) {
            ensure!(!change.is_relied_on, "{:?} is synced or seen before its commit", change.op);
        }
        Ok(())
    }

    /// Takes back the changes whose replies a new leader does not find.
    pub fn take_over(&mut self, stored: &BTreeSet<IdempotencyKey>, mounts: &[Host]) -> Checked {
        self.tree = self.first_tree.clone();
        for change in std::mem::take(&mut self.made) {
            let MadeChange { host, key, inode, ref op, .. } = change;
            let is_answered = mounts[host].hears_of(key);
            let needs_no_commit = is_overwrite(op) && !change.is_volatile;
            if stored.contains(&key) || (needs_no_commit && is_answered) {
                ensure!(
                    self.tree.apply(inode, op, change.created).is_some(),
                    "{op:?} has built on a lost change"
                );
                self.made.push(change);
                continue;
            }

            ensure!(
                needs_no_commit || !change.is_relied_on,
                "{op:?} of {inode:?} was synced or seen, and is lost"
            );
            if is_answered {
                self.owed.insert(key, change);
            }
        }
        self.committed = self.made.len();
        Ok(())
    }

    /// A mount that connects has to have all that it owes.
    pub fn judge_log(&self, host: usize, mount: &Host) -> Checked {
        for MadeChange { key, op, inode, .. } in self.owed.values().filter(|change| change.host == host) {
            ensure!(
                mount.replays().iter().any(|call| has_key(call, *key)),
                "{op:?} of {inode:?} was answered, and is lost"
            );
        }
        Ok(())
    }

    /// Judges an answer at the moment at which the leader gives it. `leaves` is false if the leader dies first.
    pub fn judge(
        &mut self,
        host: usize,
        call: &Call,
        answer: &Answer,
        leaves: bool,
        mounts: &[Host],
    ) -> Checked {
        let key = call.credentials.idempotency_key.ok_or("a call has no key")?;
        let inode = call.handle.inode;
        let is_replay = matches!(call.op, Op::Replay { .. });
        if leaves && call.op == Op::Sync {
            self.made[self.committed..]
                .iter_mut()
                .for_each(|change| change.is_relied_on |= change.host == host);
        }
        if !is_replay && !call.op.uses_leases() {
            ensure!(
                matches!((&call.op, answer), (_, Ok(_)) | (Op::AwaitRecalls, Err(Error::NotHeld))),
                "{:?} fails",
                call.op
            );
            return Ok(());
        }

        if self.made.iter().any(|change| change.key == key) {
            match answer {
                Ok(reply) => ensure!(reply.before.is_none(), "{:?} is made twice", call.op),
                Err(error) => {
                    ensure!(*error == Error::Stale && !is_replay, "{:?} was made, and fails", call.op)
                }
            }
            return Ok(());
        }
        if is_replay {
            return self.judge_replay(host, key, call, answer, leaves, mounts);
        }

        let is_overtaken = |change: &MadeChange| change.host == host || !self.late.contains(&change.key);
        ensure!(!self.owed.values().any(is_overtaken), "{:?} is answered before a replay", call.op);
        if leaves && *answer != Err(Error::Stale) {
            let child = answer
                .as_ref()
                .ok()
                .and_then(|reply| reply.child)
                .filter(|_| matches!(call.op, Op::Lookup { .. }));
            for seen in child.map(|child| child.handle.inode).into_iter().chain([inode]) {
                self.note_seen(host, seen, mounts)?;
            }
        }

        if !call.op.changes_files() {
            return self.tree.judge_read(inode, &call.op, answer);
        }
        let Ok(reply) = answer else {
            self.note_abandoned(inode, &call.op);
            ensure!(
                self.tree.apply(inode, &call.op, Inode(0)).is_none(),
                "{:?} fails without a reason",
                call.op
            );
            return Ok(());
        };
        self.make(MadeChange::new(host, key, call.op.clone(), reply), reply, mounts)
    }

    fn judge_replay(
        &mut self,
        host: usize,
        key: IdempotencyKey,
        call: &Call,
        answer: &Answer,
        leaves: bool,
        mounts: &[Host],
    ) -> Checked {
        let Op::Replay { receipt, op } = &call.op else { return Ok(()) };
        let op: Op = volume::codec::decode(op).ok_or("a replay is malformed")?;
        self.owed.remove(&key);

        let Ok(reply) = answer else {
            ensure!(self.late.contains(&key), "the timely replay of {op:?} fails");
            self.note_abandoned(call.handle.inode, &op);
            self.superseded.extend(leaves.then_some(key));
            return Ok(());
        };
        ensure!(
            reply.child.map(|child| child.handle) == receipt.created,
            "a replay gives its file another handle"
        );

        let change =
            MadeChange { is_volatile: true, ctime: Time(0), ..MadeChange::new(host, key, op, reply) };
        self.make(change, reply, mounts)
    }

    fn make(&mut self, mut change: MadeChange, reply: &Reply, mounts: &[Host]) -> Checked {
        let touched = self.tree.apply(change.inode, &change.op, change.created);
        change.touched = touched.ok_or_else(|| format!("{:?} should have failed", change.op))?;
        self.tree.judge_attr(&reply.attr)?;

        for (other, mount) in mounts.iter().enumerate().filter(|(other, _)| *other != change.host) {
            for inode in &change.touched {
                ensure!(
                    mount.lease(*inode).is_none(),
                    "{inode:?} changes while host {other} trusts its cache"
                );
            }
        }

        ensure!(!self.superseded.contains(&change.key), "a replay is made after other hosts have continued");
        if matches!(change.op, Op::Write { .. }) && !change.is_volatile {
            let older =
                self.owed.values().filter(|owed| owed.host != change.host && owed.inode == change.inode);
            self.superseded.extend(older.filter(|owed| is_overwrite(&owed.op)).map(|owed| owed.key));
        }
        self.made.push(change);
        Ok(())
    }

    fn note_seen(&mut self, host: usize, inode: Inode, mounts: &[Host]) -> Checked {
        for (other, mount) in mounts.iter().enumerate().filter(|(other, _)| *other != host) {
            let Some((_, grant)) = mount.lease(inode) else { continue };
            ensure!(!grant.is_exclusive, "{inode:?} is read while host {other} may buffer writes");
            ensure!(
                !self.is_changing(other, mount, inode),
                "{inode:?} is read while host {other} shows its state before"
            );
        }

        if let Some(last) = self.made.iter_mut().rfind(|change| change.touched.contains(&inode)) {
            last.is_relied_on |= last.host != host;
        }
        Ok(())
    }

    /// Whether a mount may differ from the leader on a file, because its own change is on the way between them.
    fn is_changing(&self, host: usize, mount: &Host, inode: Inode) -> bool {
        let is_own = |change: &&MadeChange| change.host == host && change.touched.contains(&inode);
        let mut awaited = mount.awaited().into_iter().filter(|call| call.op.changes_files());
        self.owed.values().any(|change| is_own(&change))
            || awaited.any(|call| self.made.iter().filter(is_own).any(|change| has_key(&call, change.key)))
    }

    /// Judges every answer that a cache would give now, and returns their number.
    pub fn judge_cache(&self, host: usize, mount: &Host, inodes: &BTreeSet<Inode>) -> Checked<u64> {
        let mut count = 0;
        for &inode in inodes {
            let Some((attr, _)) = mount.lease(inode).filter(|_| !self.is_changing(host, mount, inode)) else {
                continue;
            };
            let last = self.made.iter().rfind(|change| change.inode == inode);
            ensure!(
                last.is_none_or(|last| last.ctime <= attr.ctime),
                "host {host} caches an old ctime of {inode:?}"
            );

            for op in programs::reads(attr.kind == FileKind::Directory) {
                let Some(answer) = mount.cached_answer(inode, &op) else { continue };
                self.tree
                    .judge_read(inode, &op, &answer)
                    .map_err(|wrong| format!("the cache of host {host} is stale: {wrong}"))?;
                count += 1;
            }
        }
        Ok(count)
    }

    pub fn judge_data(
        &self,
        inode: Inode,
        pieces: &[MappedExtent],
        blocks: &Blocks,
        mounts: &[Host],
    ) -> Checked {
        let calls = Vec::from_iter(mounts.iter().flat_map(Host::awaited));
        let awaited = calls.iter().map(|call| (call.handle.inode, &call.op));
        let mut unfinished = awaited.chain(self.owed.values().map(|change| (change.inode, &change.op)));
        if self.blurred.contains(&inode) || unfinished.any(|(other, op)| other == inode && is_overwrite(op)) {
            return Ok(());
        }

        let right = &self.tree.0[&inode].bytes;
        let mut bytes = vec![0; right.len()];
        for piece in pieces {
            bytes[piece.offset as usize..][..piece.len as usize]
                .copy_from_slice(&blocks.read(piece.address, piece.len as usize));
        }
        ensure!(bytes == *right, "{inode:?} has {bytes:?} for {right:?}");
        Ok(())
    }
}

impl MadeChange {
    fn new(host: usize, key: IdempotencyKey, op: Op, reply: &Reply) -> Self {
        Self {
            host,
            key,
            inode: reply.attr.handle.inode,
            op,
            created: reply.child.map_or(Inode(0), |child| child.handle.inode),
            touched: Vec::new(),
            ctime: reply.attr.ctime,
            is_volatile: matches!(reply.body, Body::Changed(Change { receipt: Some(_), .. })),
            is_relied_on: false,
        }
    }
}
