//! A node behind a bond of two links, one of which fails.

use super::Context;
use super::fabric::Fabric;
use super::system::{module, text, tool, wait_until};
use crate::error::GuestError;
use std::net::Ipv4Addr;
use testbed_rig::Namespace;

const BONDED_NODE: usize = 2;
/// The address of the other nodes and the client, and that of the bonded node.
const NEAR: Ipv4Addr = Ipv4Addr::new(198, 18, 7, 1);
const FAR: Ipv4Addr = Ipv4Addr::new(198, 18, 7, 2);
/// Both ends of a link have the same name.
const LINKS: [&str; 2] = ["link0", "link1"];
/// Connections spread over the links, as with the settings that the manual recommends.
const BOND: &str = "type bond mode balance-xor xmit_hash_policy layer3+4 miimon 100";

fn run(program: &str, words: &str) -> Result<(), GuestError> {
    tool(program, &words.split_whitespace().collect::<Vec<_>>()).map(drop)
}

/// Two bonds, back to back. They are removed when this is dropped.
struct Bonds {
    /// The namespace of the bonded node.
    far: Namespace,
}

impl Bonds {
    fn make() -> Result<Self, GuestError> {
        module("bonding", &["max_bonds=0"])?;
        module("veth", &[])?;
        module("sch_netem", &[])?;
        let bonds = Self { far: Namespace::create()? };

        bonds.run_at_both_ends("ip", &format!("link add bond0 {BOND}"))?;
        for link in LINKS {
            run(
                "ip",
                &format!("link add name {link} type veth peer name {link} netns {}", bonds.far.path()),
            )?;
            bonds.run_at_both_ends("ip", &format!("link set dev {link} master bond0"))?;
        }

        bonds.run_at_both_ends("ip", "link set lo up")?;
        bonds.run_at_both_ends("ip", "link set bond0 up")?;
        run("ip", &format!("address add {NEAR}/24 dev bond0"))?;
        bonds.far.inside(|| run("ip", &format!("address add {FAR}/24 dev bond0")))??;
        Ok(bonds)
    }

    fn run_at_both_ends(&self, program: &str, words: &str) -> Result<(), GuestError> {
        run(program, words)?;
        self.far.inside(|| run(program, words))?
    }
}

impl Drop for Bonds {
    fn drop(&mut self) {
        let _ = run("ip", "link delete bond0");
    }
}

/// Founds the cluster in this namespace, and then restarts one node behind the bond.
fn start_cluster(context: &Context, bonds: &Bonds) -> Result<Fabric, GuestError> {
    run("ip", &format!("address add {FAR}/32 dev lo"))?;
    let mut fabric = Fabric::start_at(context, &["--transport", "tcp"], &[NEAR, NEAR, FAR])?;
    fabric.nodes.kill(BONDED_NODE)?;
    run("ip", &format!("address delete {FAR}/32 dev lo"))?;

    bonds.far.inside(|| fabric.nodes.start(BONDED_NODE))??;
    fabric.nodes.wait_ready(BONDED_NODE)?;
    Ok(fabric)
}

pub fn a_bond_loses_a_link(context: &Context) -> Result<(), GuestError> {
    let bonds = Bonds::make()?;
    let (fabric, mut load) = start_cluster(context, &bonds)?.loaded()?;
    let [first, second] = LINKS;

    // The bond notices a lost carrier, and the cluster is whole on the other link.
    load.through(|| run("ip", &format!("link set dev {first} down")))?;
    fabric.nodes.wait_clean()?;

    run("ip", &format!("link set dev {first} up"))?;
    let state = format!("/sys/class/net/{first}/bonding_slave/mii_status");
    wait_until("the link to rejoin its bond", || Ok(text(&state)? == "up"))?;

    // It does not notice a link that only drops packets, so half of the node's connections hang.
    load.through(|| bonds.run_at_both_ends("tc", &format!("qdisc add dev {second} root netem loss 100%")))?;
    load.verify()?;

    load.through(|| bonds.run_at_both_ends("tc", &format!("qdisc delete dev {second} root")))?;
    fabric.nodes.wait_clean()?;
    load.verify()?;
    fabric.end(&[])
}
