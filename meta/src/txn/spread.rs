//! What people ask of a pool's disks and failure domains, and how that is stored.
//!
//! A pool's own record says only `host` or `disk`. The rest is in its [`Spread`].

use super::layout::{ANY_CLASS, HARD_DISKS, LayoutRefusal, check_word};
use super::{AdminError, codes, put};
use crate::placing::fits_with;
use crate::view::View;
use placement::layout::{self, Level, Spread};
use placement::rails::{self, RAILS_DEFAULT};
use placement::{FailureDomain, Pool, Spot, Topology};
use serde::{Serialize, Serializer};
use wire::control::Write;

/// Any kind of failure domain, the smallest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Domain {
    /// A disk, or all those behind one SSD.
    Disk,
    Host,
    /// A rack, a room or a site.
    Above(Level),
}

/// Tells the domains of one kind apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DomainId<'a> {
    Number(u32),
    /// All hosts without a label count as one domain.
    Label(Option<&'a str>),
}

impl Domain {
    /// The domain of this kind that a slice lies in.
    pub(crate) fn id_of<'a>(self, topology: &'a Topology, spot: &Spot) -> DomainId<'a> {
        match self {
            Self::Disk => DomainId::Number(spot.domain(FailureDomain::Disk)),
            Self::Host => DomainId::Number(spot.domain(FailureDomain::Host)),
            Self::Above(level) => DomainId::Label(topology.label(spot, level)),
        }
    }

    /// Its name in messages and JSON.
    pub fn word(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Host => "host",
            Self::Above(level) => level.word(),
        }
    }

    /// A pool's domain, and the most members of a PG in one.
    pub fn of(pool: &Pool, spread: &Spread) -> (Self, u8) {
        match (spread.level, spread.most(pool.failure_domain), pool.failure_domain) {
            (Some(level), limit, _) => (Self::Above(level), limit.unwrap_or(1)),
            (None, Some(limit), _) => (Self::Host, limit),
            (None, None, FailureDomain::Host) => (Self::Host, 1),
            (None, None, FailureDomain::Disk) => (Self::Disk, 1),
        }
    }
}

impl Serialize for Domain {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.word())
    }
}

/// A change of a pool's classes or failure domain; `None` leaves a setting as it is.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SpreadChange {
    /// The classes of its disks. `any` stands for all that there are now.
    pub classes: Option<Vec<String>>,
    /// The class of its primaries; `any` for no preference.
    pub primary_class: Option<String>,
    /// Its failure domain.
    pub domain: Option<Domain>,
    /// Most members of a PG in one domain. 1 when only the domain changes.
    pub per_domain: Option<u8>,
    /// Its rails; 1 for none.
    pub rails: Option<u8>,
}

impl SpreadChange {
    /// Sets the pool's `failure_domain`, and returns its new spread.
    pub(super) fn apply(&self, view: &View, pool: &mut Pool, before: &Spread) -> Result<Spread, AdminError> {
        let mut spread = before.clone();
        self.apply_domain(pool, &mut spread)?;
        self.apply_classes(view, &mut spread)?;
        Ok(spread)
    }

    /// Sets the rails that are asked for, once the pool's number of PGs is known.
    pub(super) fn apply_rails(&self, pool: &Pool, spread: &mut Spread) -> Result<(), AdminError> {
        let Some(asked) = self.rails else { return Ok(()) };
        let limit = rails::most_for(pool.pg_count);
        if !asked.is_power_of_two() || asked > limit {
            return Err(LayoutRefusal::Rails { asked, limit, pg_count: pool.pg_count }.into());
        }

        spread.rails = (asked > 1).then_some(asked);
        Ok(())
    }

    fn apply_domain(&self, pool: &mut Pool, spread: &mut Spread) -> Result<(), LayoutRefusal> {
        let (old_domain, old_per_domain) = Domain::of(pool, spread);
        let domain = self.domain.unwrap_or(old_domain);
        let asked = self.per_domain.unwrap_or(if domain == old_domain { old_per_domain } else { 1 });

        let limit = if domain == Domain::Disk { 1 } else { pool.copies.saturating_sub(1).max(1) };
        if !(1..=limit).contains(&asked) {
            return Err(LayoutRefusal::PerDomain { asked, limit, kept: pool.kept(), domain: domain.word() });
        }

        spread.per_domain = (asked > 1).then_some(asked);
        spread.level = match domain {
            Domain::Above(level) => Some(level),
            Domain::Host | Domain::Disk => None,
        };
        // Members that may share a host still need different disks.
        pool.failure_domain = match domain {
            Domain::Above(_) => FailureDomain::Host,
            Domain::Host if asked == 1 => FailureDomain::Host,
            Domain::Host | Domain::Disk => FailureDomain::Disk,
        };
        Ok(())
    }

    fn apply_classes(&self, view: &View, spread: &mut Spread) -> Result<(), LayoutRefusal> {
        let known: Vec<String> = view.topology().classes().into_iter().map(str::to_owned).collect();
        for class in self.classes.iter().flatten().chain(&self.primary_class) {
            check_word("class", class)?;
            let is_named = spread.classes.contains(class) || spread.primary_class.as_ref() == Some(class);
            if class != ANY_CLASS && !known.contains(class) && !is_named {
                return Err(LayoutRefusal::NoSuchClass { class: class.clone(), known });
            }
        }

        if let Some(classes) = &self.classes {
            spread.classes =
                if classes.iter().any(|class| class == ANY_CLASS) { known } else { classes.clone() };
            spread.classes.sort();
            spread.classes.dedup();
        }
        if let Some(class) = &self.primary_class {
            spread.primary_class = if class == ANY_CLASS { None } else { Some(class.clone()) };
        }

        match &spread.primary_class {
            Some(class) if !spread.takes(Some(class)) => Err(LayoutRefusal::PrimaryClass(class.clone())),
            _ => Ok(()),
        }
    }
}

/// Keeps a new pool for which no class is named from lying on hard disks and others at once: it takes the others, if they are enough.
pub(super) fn avoid_mixed_classes(
    room: &Topology,
    pool: &Pool,
    spread: Spread,
) -> Result<Spread, LayoutRefusal> {
    let (hard, others): (Vec<String>, Vec<String>) =
        room.classes().into_iter().map(str::to_owned).partition(|class| class == HARD_DISKS);
    if hard.is_empty() || others.is_empty() || fits_with(room, pool, &spread).is_err() {
        return Ok(spread);
    }

    for classes in [others, hard] {
        let mut narrower = spread.clone();
        narrower.classes = classes;

        let takes_primaries =
            narrower.primary_class.as_deref().is_none_or(|class| narrower.takes(Some(class)));
        if takes_primaries && fits_with(room, pool, &narrower).is_ok() {
            return Ok(narrower);
        }
    }
    Err(LayoutRefusal::WouldMix)
}

/// The rails of a new pool unless others are asked for.
pub(super) fn default_rails(pool: &Pool) -> Option<u8> {
    let rails = rails::most_for(pool.pg_count).min(RAILS_DEFAULT);
    (rails > 1).then_some(rails)
}

/// The minimum unless another one is asked for. It lets one domain fail, unless a single disk could then acknowledge a write, or too
/// few shards would be left.
pub(super) fn default_min_copies(pool: &Pool, spread: &Spread) -> u8 {
    let usual = pool.code.map_or(Pool::majority(pool.copies), Pool::usual_minimum);
    let (_, per_domain) = Domain::of(pool, spread);
    let left = pool.copies.saturating_sub(per_domain);
    if usize::from(left) >= pool.scheme().needed().max(2) { usual.min(left) } else { usual }
}

/// Refuses a pool that could not be placed.
pub(super) fn check_room(room: &Topology, pool: &Pool, spread: &Spread) -> Result<(), AdminError> {
    let takes_all = room.for_pool(spread).spots().len() == room.spots().len();
    if takes_all && spread.most(pool.failure_domain).is_none() {
        codes::check_width(room, pool)?;
    }
    Ok(fits_with(room, pool, spread)?)
}

/// The write that stores a pool's spread, unless it is stored so already.
pub(super) fn write_if_changed(
    view: &View,
    pool: &Pool,
    spread: &Spread,
) -> Result<Option<Write>, AdminError> {
    let stored = view.layout.pools.get(&pool.id).cloned().unwrap_or_default();
    if stored == *spread {
        return Ok(None);
    }
    Ok(Some(put(layout::pool_key(pool.id), spread)?))
}
