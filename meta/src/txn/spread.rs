//! What people ask of a pool's disks and failure domains, and how that is stored.
//!
//! A pool's own record says `host` or `disk`, which is all that older programs know. The rest is in its [`Spread`].

use super::layout::{ANY_CLASS, HARD_DISKS, LayoutRefusal, check_nodes, check_word};
use super::{AdminError, Keys, codes, put};
use crate::placing::fits_with;
use crate::view::View;
use placement::layout::{self, Level, Spread};
use placement::{FailureDomain, Pool, Topology};
use serde::{Serialize, Serializer};
use wire::control::{Compare, Write};

/// Any kind of failure domain, the smallest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Domain {
    /// A disk, or all those behind one SSD.
    Disk,
    /// A host.
    Host,
    /// A rack, a room or a site.
    Above(Level),
}

impl Domain {
    /// For people.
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
            (Some(level), most, _) => (Self::Above(level), most.unwrap_or(1)),
            (None, Some(most), _) => (Self::Host, most),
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

/// What is asked; `None` leaves a thing as it is.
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
}

impl SpreadChange {
    /// Whether it asks for more than older nodes know.
    fn is_new(&self) -> bool {
        let is_above = matches!(self.domain, Some(Domain::Above(_)));
        is_above || self.per_domain > Some(1) || self.classes.is_some() || self.primary_class.is_some()
    }

    /// Sets the pool's `failure_domain`, and returns the rest.
    pub(super) fn apply(
        &self,
        view: &View,
        pool: &mut Pool,
        before: &Spread,
    ) -> Result<Spread, LayoutRefusal> {
        if self.is_new() {
            check_nodes(view)?;
        }
        let (was, had) = Domain::of(pool, before);
        let domain = self.domain.unwrap_or(was);
        let asked = self.per_domain.unwrap_or(if domain == was { had } else { 1 });
        let most = if domain == Domain::Disk { 1 } else { pool.copies.saturating_sub(1).max(1) };
        if !(1..=most).contains(&asked) {
            return Err(LayoutRefusal::PerDomain { asked, most, kept: pool.kept(), domain: domain.word() });
        }
        let mut spread = before.clone();
        spread.per_domain = (asked > 1).then_some(asked);
        (pool.failure_domain, spread.level) = match (domain, asked) {
            (Domain::Above(level), _) => (FailureDomain::Host, Some(level)),
            (Domain::Host, 1) => (FailureDomain::Host, None),
            _ => (FailureDomain::Disk, None),
        };
        let known: Vec<String> = view.topology().classes().into_iter().map(str::to_owned).collect();
        for class in self.classes.iter().flatten().chain(&self.primary_class) {
            check_word("class", class)?;
            let is_named = before.classes.contains(class) || before.primary_class.as_ref() == Some(class);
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
            spread.primary_class = (class != ANY_CLASS).then(|| class.clone());
        }
        match &spread.primary_class {
            Some(class) if !spread.takes(Some(class)) => Err(LayoutRefusal::PrimaryClass(class.clone())),
            _ => Ok(spread),
        }
    }
}

/// Keeps a new pool for which no class is named from lying on hard disks and others at once: it takes the others, if they are enough.
pub(super) fn unmixed(room: &Topology, pool: &Pool, spread: Spread) -> Result<Spread, LayoutRefusal> {
    let (hard, others): (Vec<String>, Vec<String>) =
        room.classes().into_iter().map(str::to_owned).partition(|class| class == HARD_DISKS);
    if hard.is_empty() || others.is_empty() || fits_with(room, pool, &spread).is_err() {
        return Ok(spread);
    }
    let with = |classes| {
        let mut narrower = spread.clone();
        narrower.classes = classes;
        narrower
    };
    let suits = |spread: &Spread| {
        spread.primary_class.as_deref().is_none_or(|class| spread.takes(Some(class)))
            && fits_with(room, pool, spread).is_ok()
    };
    [with(others), with(hard)].into_iter().find(suits).ok_or(LayoutRefusal::WouldMix)
}

/// The minimum unless another one is asked for. It lets one domain fail, unless a single disk could then acknowledge a write, or too
/// few shards would be left.
pub(super) fn usual_minimum(pool: &Pool, spread: &Spread) -> u8 {
    let usual = pool.code.map_or(Pool::majority(pool.copies), Pool::usual_minimum);
    let left = pool.copies.saturating_sub(Domain::of(pool, spread).1);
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

/// What stores a pool's spread, unless it is stored so already.
pub(super) fn store(
    keys: &Keys,
    view: &View,
    pool: &Pool,
    spread: &Spread,
) -> Result<Option<(Compare, Write)>, AdminError> {
    if view.layout.pools.get(&pool.id).cloned().unwrap_or_default() == *spread {
        return Ok(None);
    }
    check_nodes(view)?;
    let key = layout::pool_key(pool.id);
    Ok(Some((keys.unchanged(key.clone()), put(key, spread)?)))
}
