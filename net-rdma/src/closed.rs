//! The devices that do not stay open, on a host with many cards or virtual functions.
//!
//! Each open device costs every thread descriptors and a context of the card. Which one a connection needs is known only with its local
//! address, so the others are searched for that address then. The search reads the kernel's tables in sysfs: unlike opening a device that
//! takes no command to the firmware, and it also finds an address that was assigned after the process started.

use crate::gid::{Gid, SourceAddresses};
use crate::settings::DeviceSelector;
use crate::{Device, DeviceOptions};
use reactor::Mono;
use reactor::backend::whole_files::read_system_text;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

/// For how many milliseconds an address that no device had is not searched again. Thousands of connections may ask for it at once.
const SEARCH_PAUSE_MS: u64 = 10_000;
/// The empty entries after which a table is not read further. It has hundreds, but the kernel always fills the first free one.
const EMPTY_GIDS_MAX: usize = 16;

/// Devices that would serve, but are not open.
#[derive(Debug, Default)]
pub(crate) struct ClosedDevices {
    selectors: Vec<DeviceSelector>,
    options: DeviceOptions,
    /// The host's own addresses that were searched in vain lately, each with the end of its pause.
    missed: BTreeMap<IpAddr, Mono>,
}

impl ClosedDevices {
    pub(crate) fn new(selectors: Vec<DeviceSelector>, options: DeviceOptions) -> Self {
        Self { selectors, options, missed: BTreeMap::new() }
    }

    /// Opens the device that has the local address of this connection, if it is one of these.
    pub(crate) fn open_for(
        &mut self,
        now: Mono,
        local: Option<IpAddr>,
        remote: Option<IpAddr>,
    ) -> Option<Device> {
        let address = SourceAddresses::of(local, remote, self.options.address).routed?.to_canonical();
        self.missed.retain(|_, until| now < *until);
        if self.selectors.is_empty() || address.is_loopback() || self.missed.contains_key(&address) {
            return None;
        }

        let device = self.open_with(address);
        if device.is_none() {
            self.missed.insert(address, now.plus_ms(SEARCH_PAUSE_MS));
        }
        device
    }

    fn open_with(&mut self, address: IpAddr) -> Option<Device> {
        let index = self.selectors.iter().position(|selector| has_address(selector, address))?;
        match Device::open_selected(self.selectors.get(index)?.clone(), &self.options) {
            Ok(device) => {
                self.selectors.remove(index);
                Some(device)
            }
            Err(error) => {
                tracing::warn!(%error, %address, "the RDMA device with a connection's address does not open");
                None
            }
        }
    }
}

fn has_address(selector: &DeviceSelector, address: IpAddr) -> bool {
    let mut empty = 0;
    for index in (0..=u8::MAX).filter(|index| selector.gid_index.is_none_or(|wanted| wanted == *index)) {
        match listed_gid(selector, index) {
            Some(gid) if gid.ip() == address => return true,
            Some(_) => {}
            None if empty == EMPTY_GIDS_MAX => break,
            None => empty += 1,
        }
    }
    false
}

/// An entry of a port's table. `None` if it is empty or beyond the end, or the device is gone.
fn listed_gid(DeviceSelector { name, port, .. }: &DeviceSelector, index: u8) -> Option<Gid> {
    let text = read_system_text(format!("/sys/class/infiniband/{name}/ports/{port}/gids/{index}")).ok()?;
    let gid = Gid(text.trim().parse::<Ipv6Addr>().ok()?.octets());
    (!gid.is_zero()).then_some(gid)
}
