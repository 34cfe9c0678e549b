//! Hosts on one switch, each in a network namespace of its own. The harness is a further host, at the switch itself.
//!
//! The switch is a bridge in the caller's namespace, which must not be the machine's. The addresses are set aside for documentation,
//! so that a packet which escaped would reach nobody.

use crate::Namespace;
use std::net::Ipv4Addr;
use std::process::Command;
use support_os::Error;
use support_os::process::run_to_end;

/// The bridge's device, and the harness's addresses on it.
pub const SWITCH: &str = "switch";
pub const SWITCH_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
pub const SWITCH_MAC: &str = "02:00:00:00:00:fe";

fn ip(words: &str) -> Result<(), Error> {
    run_to_end(Command::new("ip").args(words.split(' '))).map(drop)
}

/// Creates the switch in the namespace of the calling thread.
pub fn create_switch() -> Result<(), Error> {
    ip("link set lo up")?;
    // Without a MAC address of its own, a bridge takes that of a port, and changes it as ports come and go.
    ip(&format!("link add {SWITCH} address {SWITCH_MAC} up type bridge"))?;
    ip(&format!("address add {SWITCH_ADDRESS}/24 dev {SWITCH}"))
}

/// The address of the host with this index. The first has 192.0.2.1.
pub fn address(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, index as u8 + 1)
}

/// The MAC address of the host with this index.
pub fn mac(index: usize) -> String {
    format!("02:00:00:00:00:{:02x}", index + 1)
}

/// A host whose device `eth0` has a cable to the switch. The kernel removes both when this is dropped and nothing runs there.
pub struct LanHost {
    pub namespace: Namespace,
    /// The device at the switch's end of the cable.
    pub port: String,
}

impl LanHost {
    /// Creates the host with this index. The calling thread must be at the switch.
    pub fn plug_in(index: usize, port: String) -> Result<Self, Error> {
        let namespace = Namespace::create()?;
        let far_end = format!("name eth0 address {} netns {}", mac(index), namespace.path());
        ip(&format!("link add {port} up master {SWITCH} type veth peer {far_end}"))?;

        let host = Self { namespace, port };
        host.ip("link set lo up")?;
        host.ip(&format!("address add {}/24 dev eth0", address(index)))?;
        host.ip("link set eth0 up")?;
        Ok(host)
    }

    /// Runs `ip` on this host.
    pub fn ip(&self, words: &str) -> Result<(), Error> {
        self.namespace.inside(|| ip(words))?
    }

    /// Pulls the cable with `down`, and plugs it in again with `up`. The calling thread must be at the switch.
    pub fn set_link(&self, state: &str) -> Result<(), Error> {
        ip(&format!("link set {} {state}", self.port))
    }
}
