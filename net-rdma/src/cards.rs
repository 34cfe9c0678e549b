//! A core's devices: which one a connection uses, and the host program's memory on each.
//!
//! An open device pins memory and takes buffers only from its first connection on. Where a host has more devices than stay open, one of
//! the others is opened when a connection has its address.

use crate::closed::ClosedDevices;
use crate::gid::{GidEntry, GidRank};
use crate::shared::DeviceQueues;
use crate::sizing::{ACTIVE_DEVICES_MAX, BUFFER_BYTES_MIN, DEVICES_MAX};
use crate::{Device, Devices, RdmaError};
use reactor::{Arena, Mono};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;

/// One device, as a core uses it.
pub(crate) struct Card {
    pub(crate) device: Rc<Device>,
    /// From its first connection on.
    pub(crate) shared: Option<Rc<DeviceQueues>>,
    /// Its queues could not be made, and never will be.
    has_failed: bool,
    /// The slots of connected entries, by the numbers of their queue pairs.
    pub(crate) slots: BTreeMap<u32, u16>,
    /// The ring watches its completion channel.
    pub(crate) watches_channel: bool,
    /// The ring watches its asynchronous events.
    pub(crate) watches_events: bool,
}

impl Card {
    fn new(device: Device) -> Self {
        Self {
            device: Rc::new(device),
            shared: None,
            has_failed: false,
            slots: BTreeMap::new(),
            watches_channel: false,
            watches_events: false,
        }
    }

    /// Registers exactly these ranges of the host program's memory, as far as it can.
    fn set_lent(&self, wanted: &[Range<u64>]) -> io::Result<()> {
        let registered = self.device.lent();
        for range in registered.iter().filter(|range| !wanted.contains(range)) {
            self.device.take_back(range.start);
        }

        let mut missing = wanted.iter().filter(|range| !registered.contains(range));
        let result = missing.try_for_each(|range| self.device.lend(range));
        if let Some(shared) = &self.shared {
            shared.staging.set_lent(self.device.lent());
        }
        result
    }
}

/// Where a connection's packets leave.
pub(crate) struct Route {
    pub(crate) card: usize,
    pub(crate) shared: Rc<DeviceQueues>,
    pub(crate) gid: GidEntry,
}

fn is_between_hosts(local: Option<IpAddr>, remote: Option<IpAddr>) -> bool {
    let local = local.map(|local| local.to_canonical());
    let remote = remote.map(|remote| remote.to_canonical());
    local != remote && !local.is_some_and(|local| local.is_loopback())
}

/// The devices, the best one first.
pub(crate) struct Cards {
    /// A device that is gone leaves a gap.
    cards: Vec<Option<Card>>,
    closed: ClosedDevices,
    /// The addresses of such devices. Their connections stay on TCP, and do not move into another network.
    lost: Vec<IpAddr>,
    /// Memory that the host program has lent.
    lent: Vec<Range<u64>>,
}

impl Cards {
    pub(crate) fn new(Devices { open, closed }: Devices) -> Self {
        let cards = open.into_iter().map(Card::new).map(Some).collect();
        Self { cards, closed, lost: Vec::new(), lent: Vec::new() }
    }

    pub(crate) fn indices(&self) -> Range<usize> {
        0..self.cards.len()
    }

    pub(crate) fn get(&self, index: usize) -> Option<&Card> {
        self.cards.get(index)?.as_ref()
    }

    pub(crate) fn get_mut(&mut self, index: usize) -> Option<&mut Card> {
        self.cards.get_mut(index)?.as_mut()
    }

    pub(crate) fn remove(&mut self, index: usize) -> Option<Card> {
        let card = self.cards.get_mut(index)?.take()?;
        self.lost.extend(card.device.addresses());
        Some(card)
    }

    /// Whether all devices are gone.
    pub(crate) fn is_empty(&self) -> bool {
        self.cards.iter().all(Option::is_none)
    }

    pub(crate) fn shared(&self, index: usize) -> Option<&DeviceQueues> {
        self.get(index)?.shared.as_deref()
    }

    /// The devices that have had a connection.
    pub(crate) fn active(&self) -> impl Iterator<Item = &DeviceQueues> {
        self.indices().filter_map(|index| self.shared(index))
    }

    /// Chooses device and GID for a connection between these addresses.
    pub(crate) fn route(
        &mut self,
        arena: &Arena,
        now: Mono,
        local: Option<IpAddr>,
        remote: Option<IpAddr>,
    ) -> Result<Route, RdmaError> {
        let is_lost = local.is_some_and(|local| self.lost.contains(&local.to_canonical()));
        if is_lost || self.is_empty() || arena.region().1 < BUFFER_BYTES_MIN {
            return Err(RdmaError::NoDevice);
        }

        let is_routed = self.best(local, remote).is_some_and(|(_, (rank, _))| rank.is_routed);
        if !is_routed && self.cards.len() < DEVICES_MAX {
            let device = self.closed.open_for(now, local, remote);
            self.cards.extend(device.map(Card::new).map(Some));
        }
        let (card, (rank, gid)) = self.best(local, remote).ok_or(RdmaError::PortDown)?;

        // A GID selects an interface whatever the routes say, so another one would move the data into another network, or out of a
        // tunnel. The right one may yet appear, when its port comes up.
        let is_named = self.get(card).is_some_and(|card| card.device.is_named());
        if !rank.is_routed && !is_named && is_between_hosts(local, remote) {
            return Err(RdmaError::PortDown);
        }
        Ok(Route { card, shared: self.activate(card, arena)?, gid })
    }

    /// The index of the open device with the best GID for a connection, and that GID.
    fn best(&self, local: Option<IpAddr>, remote: Option<IpAddr>) -> Option<(usize, (GidRank, GidEntry))> {
        let ranked = self
            .indices()
            .filter_map(|index| Some((index, self.get(index)?.device.select_gid(local, remote)?)));
        ranked.min_by_key(|(_, (rank, _))| Reverse(*rank))
    }

    fn activate(&mut self, index: usize, arena: &Arena) -> Result<Rc<DeviceQueues>, RdmaError> {
        let active = self.active().count();
        let card = self.get_mut(index).filter(|card| !card.has_failed).ok_or(RdmaError::NoDevice)?;
        if !card.device.is_usable() {
            return Err(RdmaError::PortDown);
        }
        if let Some(shared) = &card.shared {
            return Ok(shared.clone());
        }
        if active >= ACTIVE_DEVICES_MAX.min(arena.region().1 / BUFFER_BYTES_MIN) {
            return Err(RdmaError::TooManyDevices(active));
        }

        let device = card.device.name();
        let shared = match DeviceQueues::new(&card.device, arena) {
            Ok(shared) => Rc::new(shared),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => {
                tracing::warn!(device, %error, "RDMA cannot be used on this core; connections stay on TCP");
                card.has_failed = true;
                return Err(RdmaError::NoDevice);
            }
        };

        let limits = card.device.limits();
        tracing::info!(device, ?limits, connections_max = shared.connections_max, "RDMA device in use");
        card.shared = Some(shared.clone());

        self.update_lent();
        Ok(shared)
    }

    /// Registers memory of the host program's, also on devices that become active later.
    pub(crate) fn lend(&mut self, range: Range<u64>) -> io::Result<()> {
        self.lent.push(range);
        self.register_lent().inspect_err(|_| {
            self.lent.pop();
            self.update_lent();
        })
    }

    /// The lent memory that begins at `start`.
    pub(crate) fn lent_at(&self, start: u64) -> Option<Range<u64>> {
        self.lent.iter().find(|range| range.start == start).cloned()
    }

    /// Deregisters lent memory. No work request and no window may refer to it.
    pub(crate) fn take_back(&mut self, start: u64) {
        self.lent.retain(|range| range.start != start);
        self.update_lent();
    }

    fn update_lent(&self) {
        if let Err(error) = self.register_lent() {
            tracing::warn!(%error, "memory cannot be registered with every RDMA device, so its data is copied");
        }
    }

    /// Lent memory belongs on the active devices. Before there is one it goes to the best, so that its owner learns of a limit at once.
    fn register_lent(&self) -> io::Result<()> {
        let is_any_active = self.active().next().is_some();
        let mut result = Ok(());
        for (rank, card) in self.cards.iter().flatten().enumerate() {
            let is_wanted = if is_any_active { card.shared.is_some() } else { rank == 0 && !card.has_failed };
            result = result.and(card.set_lent(if is_wanted { &self.lent } else { &[] }));
        }
        result
    }
}
