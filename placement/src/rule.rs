//! What a pool asks of placement, and why it cannot have it.

use crate::rails;
use crate::records::layout::Spread;
use crate::records::map::{FailureDomain, PG_COUNT_MAX};
use crate::topology::Topology;
use std::collections::BTreeSet;
use thiserror::Error;
use wire::shard::{Code, WIDTH_MAX};

/// Most copies or shards of an object: those of the widest code.
pub const COPIES_MAX: u8 = WIDTH_MAX as u8;

/// What a pool asks of placement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rule {
    /// Copies of each object.
    pub copies: u8,
    /// Placement groups.
    pub pg_count: u32,
    /// What copies may not share.
    pub failure_domain: FailureDomain,
    /// Makes pools with the same shape differ; the pool's number.
    pub seed: u64,
    /// Which disks it takes, and how far apart.
    pub spread: Spread,
}

/// Why a pool cannot be placed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum PlacementError {
    /// Copies must lie on different domains and there are too few of them.
    #[error(
        "{needed} copies need {needed} different {kind}s with usable slices, the cluster has {have}: \
         add {kind}s, or ask for fewer copies{hint}"
    )]
    NotEnoughDomains {
        /// `host` or `disk`.
        kind: &'static str,
        /// Domains that exist.
        have: usize,
        /// Domains that are needed.
        needed: usize,
        /// More advice.
        hint: &'static str,
    },
    /// The same for the shards of a pool that exists.
    #[error("{code} shards need {} different {kind}s with usable slices, the cluster has {have}: add {kind}s{hint}", code.width())]
    TooFewForCode {
        /// The pool's code.
        code: Code,
        /// `host` or `disk`.
        kind: &'static str,
        /// Domains that exist.
        have: usize,
        /// More advice.
        hint: &'static str,
    },
    /// The nodes on which a pool's single copy stays can take no data.
    #[error(
        "its single copy stays on its former nodes: give it more copies, or let it move with `drystone pool set --spread-single-copy`"
    )]
    Confined,
    /// No disk that may take data has any of the pool's classes.
    #[error("no usable disk has the class {class}: {advice}")]
    NoClass {
        /// The pool's classes.
        class: String,
        /// What would work.
        advice: String,
    },
    /// There are enough domains, but not with disks of the pool's classes.
    #[error(
        "the pool needs {needed} different {kind}s with usable disks of the class {class}, the cluster has {have}: \
         add such disks, or give the pool a further class"
    )]
    TooFewInClass {
        /// The pool's classes.
        class: String,
        /// `host` or `disk`.
        kind: &'static str,
        /// Domains that have such disks.
        have: usize,
        /// Domains that are needed.
        needed: usize,
    },
    /// The domains of the pool's level do not take all members of a PG.
    #[error(
        "the pool needs {needed} places with at most {most} in one {level}, and the cluster has {places} in {have} \
         {level}{}: {advice}", if *have == 1 { "" } else { "s" }
    )]
    TooFewPlaces {
        /// `host`, `rack`, `room` or `site`.
        level: &'static str,
        /// Such domains that have usable disks.
        have: usize,
        /// Most members in one of them.
        most: u8,
        /// Members that they take together.
        places: usize,
        /// Members of a PG.
        needed: u8,
        /// What would work.
        advice: String,
    },
    /// The number of copies makes no sense.
    #[error("{0} copies asked for, from 1 to {COPIES_MAX} are possible")]
    Copies(u8),
    /// The number of PGs makes no sense.
    #[error("{0} placement groups asked for, from 1 to {PG_COUNT_MAX} are possible")]
    PgCount(u32),
}

impl Rule {
    /// The pool's rails; 1 if it has none.
    pub fn rails(&self) -> u32 {
        self.spread.rails.unwrap_or(1).clamp(1, rails::most_for(self.pg_count)).into()
    }

    /// The slices that a pool with this rule takes, if they are enough.
    pub fn room(&self, all: &Topology) -> Result<Topology, PlacementError> {
        if self.copies == 0 || self.copies > COPIES_MAX {
            return Err(PlacementError::Copies(self.copies));
        }
        if self.pg_count == 0 || self.pg_count > PG_COUNT_MAX {
            return Err(PlacementError::PgCount(self.pg_count));
        }
        let room = all.for_pool(&self.spread);
        if room.places(self.failure_domain, &self.spread) >= self.copies.into() {
            Ok(room)
        } else {
            Err(self.why_not(&all.for_pool(&Spread::default()), &room))
        }
    }

    fn why_not(&self, usable: &Topology, room: &Topology) -> PlacementError {
        if !self.spread.nodes.is_empty()
            && !usable.spots().iter().any(|spot| self.spread.nodes.contains(&spot.node))
        {
            return PlacementError::Confined;
        }

        let (needed, class) = (usize::from(self.copies), self.spread.classes.join(" or "));
        let kind = if self.failure_domain == FailureDomain::Host { "host" } else { "disk" };
        let of_class = usable.only(|spot| self.spread.takes(usable.class(spot)));
        if of_class.spots().is_empty() && !class.is_empty() {
            let known: Vec<&str> = usable.classes().into_iter().collect();
            let advice = match known.is_empty() {
                true => "add such disks, or give disks that class".to_owned(),
                false => format!("choose {}, or give disks that class", known.join(" or ")),
            };
            return PlacementError::NoClass { class, advice };
        }
        let have = usable.domains(self.failure_domain);
        // The stored failure domain of such a pool is not the one that its user has named.
        if have < needed && self.spread.most(self.failure_domain).is_some() {
            return self.too_few_places(&of_class, room, kind);
        }
        if have < needed {
            let hint = match self.failure_domain {
                FailureDomain::Host if usable.domains(FailureDomain::Disk) >= needed => {
                    ", or let copies share a host (failure domain disk)"
                }
                kind => usable.hint_of_ssds(kind),
            };
            return PlacementError::NotEnoughDomains { kind, have, needed, hint };
        }
        let have = of_class.domains(self.failure_domain);
        if have < needed {
            return PlacementError::TooFewInClass { class, kind, have, needed };
        }
        self.too_few_places(&of_class, room, kind)
    }

    fn too_few_places(&self, of_class: &Topology, room: &Topology, kind: &str) -> PlacementError {
        let level = self.spread.level.map_or("host", |level| level.word());
        let most = self.spread.most(self.failure_domain).unwrap_or(self.copies);
        let have = room.spots().iter().map(|spot| spot.group(&self.spread)).collect::<BTreeSet<_>>().len();
        let places = |most| {
            room.places(self.failure_domain, &Spread { per_domain: Some(most), ..self.spread.clone() })
        };
        let mut ways = Vec::new();
        let unlabelled =
            of_class.only(|spot| spot.group(&self.spread).is_none()).domains(FailureDomain::Host);
        if unlabelled > 0 {
            ways.push(format!(
                "say in which {level} each host stands ({unlabelled} without one take nothing)"
            ));
        }
        ways.push(match have * usize::from(most) >= self.copies.into() {
            true => format!("add {kind}s to the small {level}s"),
            false => format!("add {level}s"),
        });
        let enough = (most..self.copies).find(|most| places(*most) >= self.copies.into());
        ways.extend(enough.map(|most| format!("allow {most} in one {level}")));
        let advice = ways.join(", or ");
        PlacementError::TooFewPlaces { level, have, most, places: places(most), needed: self.copies, advice }
    }
}
