//! Erasure-coded pools: node n holds position n, unless a test says otherwise.

mod backfill;
mod changes;
mod divergences;
mod full;
mod shards;

use super::cluster::*;
use crate::PgState;
use crate::planted::Planted;
use reactor::ConnId;
use wire::shard::Code;
use wire::*;

/// What fills each block of an object.
type Fills = [u8; OBJECT_BLOCKS];

/// Blocks that differ from each other, and from those of other seeds, and whose parity is none of them.
fn pattern(seed: u8) -> Fills {
    std::array::from_fn(|block| {
        (block as u8 * 7).wrapping_mul(block as u8 | 1).wrapping_add(seed.wrapping_mul(59)) % 251 + 1
    })
}

fn bytes_of(fills: &[u8]) -> Vec<u8> {
    fills.iter().flat_map(|fill| [*fill; BLOCK_BYTES]).collect()
}

/// The sets of `count` of these nodes.
fn subsets(nodes: &[usize], count: usize) -> Vec<Vec<usize>> {
    let of = |bits: u32| wire::layers::blocks(bits).map(|at| nodes[at]).collect();
    (0..1u32 << nodes.len()).filter(|bits| bits.count_ones() as usize == count).map(of).collect()
}

impl Cluster {
    /// A clean PG led by node 0, and a connection to that.
    pub(super) fn coded(data: u8, parity: u8, planted: Planted) -> (Self, ConnId) {
        let mut c = Cluster::on_disks(u64::from(data + parity), planted, 32 << 20);
        (c.code, c.copies, c.min_copies) = (Some(Code::new(data, parity).unwrap()), data + parity, data);
        c.positions = (0..3).collect();
        (3..data + parity).for_each(|position| c.add(position));
        let conn = c.lead(&c.all());
        c.wait_state(0, PgState::Clean);
        (c, conn)
    }

    /// A further node, for this position.
    fn add(&mut self, position: u8) {
        self.prepare(self.positions.len());
        self.start(self.positions.len());
        self.positions.push(position);
    }

    fn all(&self) -> Vec<usize> {
        (0..self.positions.len()).collect()
    }

    fn connect(&mut self, node: usize) -> ConnId {
        let now = self.world.borrow().now;
        self.dial(node, now)
    }

    /// A new epoch with just these members, all in sync, the first one leading.
    fn lead(&mut self, members: &[usize]) -> ConnId {
        self.decide(members[0], members, members);
        self.connect(members[0])
    }

    fn send(&mut self, conn: ConnId, index: u64, block: u32, fills: &[u8], origin: u64, flags: u8) -> u64 {
        let (object, blocks) = (object(index), fills.len() as u16);
        let header =
            Header { object, block, blocks, flags, ..Header::new(FrameKind::Write, 0) }.with_origin(origin);
        self.request(conn, header, Some(bytes_of(fills)))
    }

    fn store(&mut self, conn: ConnId, index: u64, block: u32, fills: &[u8]) {
        let write = self.send(conn, index, block, fills, 0, 0);
        assert_eq!(self.status(write), Status::Ok);
    }

    /// Reads some blocks, again and again while a client would.
    fn fetch(&mut self, conn: ConnId, index: u64, block: u32, blocks: u16) -> Result<Vec<u8>, Status> {
        for _ in 0..50 {
            let header = Header { object: object(index), block, blocks, ..Header::new(FrameKind::Read, 0) };
            let read = self.request(conn, header, None);
            if self.finds_only_holes(read) {
                return Ok(vec![0; blocks.into()]);
            }
            match self.status(read) {
                Status::Ok => {
                    let bytes = self.replies.remove(&read).unwrap().payload.unwrap();
                    let fills: Vec<u8> = bytes.as_slice().iter().step_by(BLOCK_BYTES).copied().collect();
                    assert!(bytes.as_slice() == bytes_of(&fills), "a block is of one write");
                    return Ok(fills);
                }
                status if status.is_retryable() => self.pass(20),
                status => return Err(status),
            }
        }
        Err(Status::NotActive)
    }

    fn whole(&mut self, conn: ConnId, index: u64) -> Fills {
        self.fetch(conn, index, 0, OBJECT_BLOCKS as u16).unwrap().try_into().unwrap()
    }

    /// Every N of these members, each led by another, give these objects back. Returns a connection to the first, which leads all
    /// of them again.
    fn assert_decodes(&mut self, members: &[usize], objects: &[(u64, Fills)]) -> ConnId {
        let all = subsets(members, self.code.unwrap().data().into());
        for (nth, mut some) in all.into_iter().enumerate() {
            let turn = nth % some.len();
            some.rotate_left(turn);
            let conn = self.lead(&some);
            objects
                .iter()
                .for_each(|(index, fills)| assert_eq!(&self.whole(conn, *index), fills, "from {some:?}"));
        }
        self.lead(members)
    }

    fn tentative(&self, node: usize) -> usize {
        self.nodes[&node].core.shared.store_ref(0).unwrap().tentative().count()
    }

    fn metrics(&self, node: usize) -> &crate::metrics::CoreMetrics {
        &self.nodes[&node].core.shared.metrics
    }
}

#[cfg(feature = "planted")]
#[test]
fn each_planted_bug_is_seen_by_its_case() {
    use crate::planted::Bug::*;
    let cases: [(_, fn(Planted)); 20] = [
        (StableAtOnce, divergences::primary_dies),
        (StableWithEnough, divergences::primary_dies),
        (TwoInFlight, divergences::primary_dies),
        (NoDivergenceWhenNewest, divergences::primary_dies),
        (StableWhileDivergent, divergences::primary_dies),
        (OriginsSurviveUndo, divergences::primary_dies),
        (StampBeforeCompleting, divergences::next_primary_dies),
        (CompletingDropsBase, divergences::holders_die_while_completing),
        (RollBackUnlessAllHaveIt, divergences::disk_goes_back),
        (UndoneWithoutStamp, divergences::loser_returns),
        (RowsOfAnotherVersion, changes::one_row_from_two_writers),
        (AbsentShardIsZeroes, changes::degraded),
        (TrimLeavesParity, changes::all_kinds_of_change),
        (PayloadUnchecked, changes::damaged_payload),
        (NoCheckAfterRows, changes::snapshot_between),
        (StableBehindParked, changes::stable_beside_parked),
        (StraysCount, shards::another_position),
        (ShardReadsTentative, shards::direct_reads),
        (MarksFromBytes, shards::whiteouts_recovered),
        (LostBecomesZeroes, shards::too_many_bad_blocks),
    ];
    let is_missed =
        |(bug, case): &&(_, fn(Planted))| std::panic::catch_unwind(|| case(Planted::with(*bug))).is_ok();
    let missed: Vec<_> = cases.iter().filter(is_missed).map(|(bug, _)| bug.name()).collect();
    assert!(missed.is_empty(), "{missed:?}");
}
