//! What a new map means for open images, connections and operations.

use super::Io;
use super::step::Cancellation;
use crate::error::IoError;
use crate::index::{NIL, PartIndex};
use crate::map::{ClusterMap, MapChange};
use crate::options::OpenMode;
use crate::part::{IoKind, OpState};
use placement::Program;
use placement::pg_of;
use reactor::Env;
use reactor::OUTAGE_LOG;
use reactor::invariant::OrBug;

impl Io {
    pub(crate) fn on_map_change(&mut self, env: &mut dyn Env, map: &ClusterMap, changed: MapChange) {
        if changed.images {
            self.update_images(env, map);
            self.update_generations(env, map);
            self.update_fences(env, map);
        }
        if changed.nodes {
            self.peers.close_dead(env, |node| map.session_of(node));
            self.peers.sweep(env, |peer| map.refers_to(peer));
        }
        self.reroute_parked(map);
        self.reroute_waiting(map);
    }

    /// Follows splits of pools, and new limits, sizes and removals of images.
    fn update_images(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        let mut is_split = false;
        let mut with_new_limits = Vec::new();
        let mut removed = Vec::new();
        let mut past_the_end = Vec::new();
        for (index, image) in self.images.iter_mut() {
            let change = image.update(map);
            is_split |= change.has_new_pg_count;
            if change.has_new_limits {
                with_new_limits.push(index);
            }
            if image.is_removed {
                removed.push(index);
            }
            if change.has_shrunk && image.mode != OpenMode::Removal {
                let is_cut = |op: &OpState| {
                    op.image == index && op.kind.changes() && op.offset + op.len > image.size_bytes
                };
                past_the_end.extend(self.ops.iter().filter(|(_, op)| is_cut(op)).map(|(op, _)| op));
            }
        }

        if is_split {
            self.update_pgs(map);
        }
        if !with_new_limits.is_empty() {
            self.unpark_images(&with_new_limits);
        }
        if !past_the_end.is_empty() {
            self.cancel(env, &past_the_end, IoError::Invalid, Cancellation::AwaitReplies);
        }
        if !removed.is_empty() {
            let ops = self.ops_where(|op| removed.contains(&op.image));
            self.cancel(env, &ops, IoError::ImageRemoved, Cancellation::AwaitReplies);
        }
    }

    /// Finds the parts' PGs after a split. Parent reads find theirs with each try.
    fn update_pgs(&mut self, map: &ClusterMap) {
        for (_, part) in self.parts.iter_mut().filter(|(_, part)| part.parent_read.is_none()) {
            if let Some(pool) = map.pool(part.object.pool) {
                part.pg = pg_of(part.object, pool.pg_count);
            }
        }
    }

    /// Fails all operations of images whose contents were replaced. Snapshots stay what they are, and the commands that replace
    /// contents continue. A tenant's suspension ends handles in the same way, also those of snapshots.
    fn update_generations(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        let mut replaced = Vec::new();
        for (index, image) in self.images.iter_mut() {
            let is_exposed = image.snapshot.is_none() && !image.mode.is_administrative();
            let is_outdated = is_exposed && map.generation(image.id) > image.generation;
            let is_suspended = image.obeys_suspension && map.is_suspended(image.id);
            if (is_outdated || is_suspended) && !image.is_replaced {
                image.is_replaced = true;
                replaced.push(index);
            }
        }

        if !replaced.is_empty() {
            let ops = self.ops_where(|op| replaced.contains(&op.image) && op.kind != IoKind::Announce);
            self.cancel(env, &ops, IoError::FENCED, Cancellation::AwaitReplies);
        }
    }

    fn update_fences(&mut self, env: &mut dyn Env, map: &ClusterMap) {
        let mut fenced = Vec::new();
        for (index, image) in self.images.iter_mut() {
            let Some((hold, _)) = map.hold(image.id) else { continue };
            let was_held = image.fence.is_held();
            image.fence.update(Some(hold), image.mode);
            if was_held && !image.fence.is_held() {
                let Program { program, pid, host } = &hold.program;
                tracing::info!(
                    target: OUTAGE_LOG, image = %image.id, hold = %hold.number,
                    "this client is fenced: {program:?} (process {pid} on {host:?}) has taken or freed its image"
                );
            }

            if image.fence.is_fenced() {
                fenced.push(index);
            }
        }

        if !fenced.is_empty() {
            self.fail_fenced_changes(env, &fenced);
        }
    }

    /// Ends the pause of parts whose PG has a new epoch or primary.
    fn reroute_parked(&mut self, map: &ClusterMap) {
        let mut at = 0;
        while let Some(index) = self.parked.get(at).copied() {
            let has_new_route = self.parts.get(index).or_bug().is_none_or(|part| {
                let pg = map.pg(part.pg);
                pg.peer != NIL && (pg.epoch != part.epoch || pg.peer != part.peer)
            });
            if has_new_route {
                self.parked.swap_remove(at);
                self.make_ready(index);
            } else {
                at += 1;
            }
        }
    }

    /// Ends the wait for peers that are no longer the primary.
    fn reroute_waiting(&mut self, map: &ClusterMap) {
        for index in self.peers.indices() {
            let has_moved = |part: &PartIndex| {
                self.parts.get(*part).or_bug().is_none_or(|part| map.pg(part.pg).peer != index)
            };
            if self.peers.get(index).is_some_and(|peer| peer.waiting().iter().any(has_moved)) {
                self.requeue_waiting(index);
            }
        }
    }
}
