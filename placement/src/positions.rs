//! Which member of a coded PG holds which shard.
//!
//! A slice keeps its position while the record names it. A new one takes a position that nobody in its list has: that of a
//! slice in its own failure domain or rack if it can, so that no domain has two during the move. Otherwise positions are dealt so that
//! every slice gets its share of each, above all of parity, which takes more writes.

use crate::records::map::PgRecord;
use crate::records::map::mix;
use crate::rule::Rule;
use crate::topology::{Spot, Topology};
use std::collections::BTreeMap;
use wire::shard::{Code, Position, WIDTH_MAX};
use wire::{Epoch, SliceId};

/// The positions of one PG's slices.
pub type Positions = BTreeMap<SliceId, Position>;

/// A slice that a record names.
#[derive(Clone, Copy)]
struct Holder {
    slice: SliceId,
    position: Position,
    /// `None`: its disk is off the map.
    domain: Option<u32>,
    /// Its rack, or whatever else the pool limits.
    group: Option<u32>,
    in_sync: bool,
}

/// The positions of an assignment in the making. Members are indices into the topology's spots.
pub(crate) struct PositionAssigner {
    code: Code,
    rule: Rule,
    /// By PG.
    holders: Vec<Vec<Holder>>,
    dealt: Vec<Vec<(usize, Position)>>,
    /// How often each spot has each position.
    counts: Vec<[i64; WIDTH_MAX]>,
}

impl PositionAssigner {
    /// `all` has also the slices that may take nothing; `records` are in order of their PGs.
    pub(crate) fn new<'a>(
        code: Code,
        rule: Rule,
        spots: usize,
        all: &Topology,
        records: impl Iterator<Item = &'a PgRecord>,
    ) -> Self {
        let holders = |record: &PgRecord| {
            let holder = |(&slice, &position): (&SliceId, &Position)| Holder {
                slice,
                position,
                domain: all.spot(slice).map(|spot| spot.domain(rule.failure_domain)),
                group: rule
                    .spread
                    .most(rule.failure_domain)
                    .and_then(|_| all.spot(slice)?.group(&rule.spread)),
                in_sync: record.in_sync.contains(&slice),
            };
            record.positions.iter().map(holder).collect()
        };
        Self {
            code,
            holders: records.map(holders).collect(),
            dealt: vec![Vec::new(); rule.pg_count as usize],
            counts: vec![[0; WIDTH_MAX]; spots],
            rule,
        }
    }

    fn holders(&self, pg: u32) -> &[Holder] {
        self.holders.get(pg as usize).map_or(&[], Vec::as_slice)
    }

    fn held(&self, pg: u32, slice: SliceId) -> Option<Position> {
        self.holders(pg).iter().find(|holder| holder.slice == slice).map(|holder| holder.position)
    }

    fn position(&self, pg: u32, member: usize) -> Option<Position> {
        self.dealt.get(pg as usize)?.iter().find(|(spot, _)| *spot == member).map(|(_, position)| *position)
    }

    pub(crate) fn is_parity(&self, pg: u32, member: usize) -> bool {
        self.position(pg, member).is_some_and(|position| position.0 >= self.code.data())
    }

    /// By how much a spot has more of some positions than its share, in PGs times the code's width.
    fn excess(&self, spot: usize, positions: std::ops::Range<u8>) -> i64 {
        let Some(counts) = self.counts.get(spot) else { return 0 };
        let some: i64 = counts.iter().skip(positions.start.into()).take(positions.len()).sum();
        some * i64::from(self.code.width()) - counts.iter().sum::<i64>() * positions.len() as i64
    }

    fn parity_excess(&self, spot: usize) -> i64 {
        self.excess(spot, self.code.data()..self.code.width())
    }

    /// What speaks against moving this PG from one slice to another: the record names that with another position; parity
    /// would be spread less evenly.
    pub(crate) fn drawbacks(&self, pg: u32, from: usize, to: usize, slice: SliceId) -> (bool, bool) {
        let clashes = self.held(pg, slice).is_some_and(|held| Some(held) != self.position(pg, from));
        let tie = i64::from(self.code.data()) - i64::from(self.code.parity());
        let wants_parity = self.parity_excess(from) - self.parity_excess(to) > tie;
        (clashes, wants_parity != self.is_parity(pg, from))
    }

    fn count(&mut self, dealt: &[(usize, Position)], by: i64) {
        for (spot, position) in dealt {
            if let Some(count) = self.counts.get_mut(*spot).and_then(|of| of.get_mut(usize::from(position.0)))
            {
                *count += by;
            }
        }
    }

    /// Gives each of a PG's members a position, whatever it was given before.
    pub(crate) fn deal(&mut self, pg: u32, members: &[usize], spots: &[Spot]) {
        let before = self.dealt.get_mut(pg as usize).map(std::mem::take).unwrap_or_default();
        self.count(&before, -1);
        let holders = self.holders(pg);
        let mut left: Vec<(usize, &Spot)> =
            members.iter().filter_map(|&member| Some((member, spots.get(member)?))).collect();
        let mut vacant: Vec<Position> = (0..self.code.width()).rev().map(Position).collect();
        let mut dealt = Vec::new();
        let is_itself = |holder: &Holder, spot: &Spot| holder.slice == spot.slice;
        let is_near =
            |holder: &Holder, spot: &Spot| holder.domain == Some(spot.domain(self.rule.failure_domain));
        let is_beside = |holder: &Holder, spot: &Spot| {
            holder.group.is_some() && holder.group == spot.group(&self.rule.spread)
        };
        for inherits in [&is_itself as &dyn Fn(&Holder, &Spot) -> bool, &is_near, &is_beside] {
            left.retain(|(member, spot)| {
                let from =
                    holders.iter().find(|holder| inherits(holder, spot) && vacant.contains(&holder.position));
                vacant.retain(|position| from.is_none_or(|holder| holder.position != *position));
                dealt.extend(from.map(|holder| (*member, holder.position)));
                from.is_none()
            });
        }
        // Where there are too few members for all positions, those that are least likely to come back get one.
        vacant.sort_by_key(|position| {
            let known =
                holders.iter().filter(|holder| holder.position == *position && holder.domain.is_some());
            known.map(|holder| holder.in_sync).max()
        });
        for position in vacant {
            let need = |(member, spot): &(usize, &Spot)| {
                let parity = self.parity_excess(*member);
                let of_kind = if position.0 >= self.code.data() { parity } else { 0 };
                let order = mix(self.rule.seed ^ 3, pg.into(), spot.slice.0);
                (of_kind, self.excess(*member, position.0..position.0 + 1), order)
            };
            let Some((member, _)) = left.iter().copied().min_by_key(need) else { break };
            left.retain(|(other, _)| *other != member);
            dealt.push((member, position));
        }
        self.count(&dealt, 1);
        if let Some(own) = self.dealt.get_mut(pg as usize) {
            *own = dealt;
        }
    }

    /// By PG.
    pub(crate) fn positions(&self, spots: &[Spot]) -> Vec<Positions> {
        let named = |(member, position): &(usize, Position)| Some((spots.get(*member)?.slice, *position));
        self.dealt.iter().map(|dealt| dealt.iter().filter_map(named).collect()).collect()
    }
}

/// What placement wants of a PG, as far as its record allows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PgTarget {
    /// For `PgRecord::target`.
    pub target: Vec<SliceId>,
    /// For `PgRecord::positions`: the record's, and those of the new slices.
    pub positions: Positions,
    /// Placement wants both of these, and they have one position. The target stays until the record has forgotten one.
    pub clash: Option<[SliceId; 2]>,
}

impl PgTarget {
    /// The same without a slice, whose place stays vacant.
    pub fn without(mut self, slice: SliceId) -> Self {
        self.target.retain(|member| *member != slice);
        self
    }

    /// To stay as it is.
    pub fn of(record: &PgRecord) -> Self {
        Self { target: record.target.clone(), positions: record.positions.clone(), clash: None }
    }

    /// From one list of an assignment and the positions `dealt` to it. The record may have changed since, and goes first.
    /// Positions for which the list is too short stay where they are wanted now. If that is nowhere they stay vacant,
    /// but a PG is not made with a vacancy: then the result is `None`.
    pub fn new(code: Option<Code>, record: &PgRecord, wanted: &[SliceId], dealt: &Positions) -> Option<Self> {
        let mut aim = Self { target: wanted.to_vec(), positions: record.positions.clone(), clash: None };
        let Some(code) = code else { return Some(aim) };
        let is_made = record.epoch > Epoch(0);
        let mut taken: BTreeMap<Position, SliceId> = BTreeMap::new();
        let (staying, coming): (Vec<SliceId>, _) =
            wanted.iter().partition(|slice| record.target.contains(slice));
        for slice in staying.into_iter().chain(coming) {
            let Some(position) = record.positions.get(&slice) else { continue };
            match *taken.entry(*position).or_insert(slice) {
                other if other == slice => {}
                // What was only found on disks is not a record yet, and may have no whole target to stay with.
                _ if !is_made && record.target.len() < code.width().into() => {
                    aim.positions.remove(&slice);
                }
                other => return Some(Self { clash: Some([other, slice]), ..Self::of(record) }),
            }
        }
        let all = || (0..code.width()).map(Position);
        for slice in wanted {
            if aim.positions.contains_key(slice) {
                continue;
            }
            let mut choice = dealt.get(slice).copied().into_iter().chain(all());
            let position = choice.find(|position| !taken.contains_key(position))?;
            taken.insert(position, *slice);
            aim.positions.insert(*slice, position);
        }
        for position in all().filter(|position| !taken.contains_key(position)) {
            match record.target.iter().find(|slice| record.positions.get(slice) == Some(&position)) {
                Some(holder) => aim.target.push(*holder),
                None if is_made => {}
                None => return None,
            }
        }
        Some(aim)
    }
}
