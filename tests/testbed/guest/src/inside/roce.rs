//! RoCE between two devices, as a switch sees it: which device sends, in which traffic class, and what happens when packets are dropped.

use super::cluster::IMAGE;
use super::fabric::{BREAKS, Fabric, SWITCHES};
use super::load::Load;
use super::rdma::{self, INTERFACES};
use super::system::{LIMIT, module, tool, wait_until};
use super::{Context, say};
use crate::error::{GuestError, demand};
use demo::fio::{FioJob, Target};
use std::path::Path;
use support_os::deadline::Deadline;

/// DSCP 26 with ECN.
const TRAFFIC_CLASS: &str = "106";
const REFUSALS: &str = "drystone_rdma_refusals_total";
const DROPPED: &str = "drystone_out_of_sync_total";
/// Selectors of `tc-u32`.
const ROCE: &str = "match ip protocol 17 0xff match ip dport 4791 0xffff";
const IN_CLASS: &str = "match ip tos 0x68 0xfc";

fn tc(words: &str) -> Result<String, GuestError> {
    tool("tc", &words.split(' ').collect::<Vec<_>>())
}

fn enable_filters() -> Result<(), GuestError> {
    ["sch_ingress", "cls_u32", "act_gact"].into_iter().try_for_each(|name| module(name, &[]))?;
    INTERFACES.into_iter().try_for_each(|end| tc(&format!("qdisc add dev {end} clsact")).map(drop))
}

/// Adds a filter for what arrives at either end.
fn filter(priority: u32, selector: &str, action: &str) -> Result<(), GuestError> {
    for end in INTERFACES {
        tc(&format!(
            "filter add dev {end} ingress protocol ip prio {priority} u32 {selector} action {action}"
        ))?;
    }
    Ok(())
}

/// Packets that the filters of this priority have matched.
fn matched(priority: u32) -> Result<u64, GuestError> {
    let at = |end| {
        let shown = tc(&format!("-s filter show dev {end} ingress prio {priority}"))?;
        let count = shown.split_whitespace().skip_while(|word| *word != "bytes").nth(1);
        count.and_then(|count| count.parse::<u64>().ok()).ok_or_else(|| GuestError::Demand(shown.clone()))
    };
    INTERFACES.into_iter().map(at).sum()
}

/// Nodes have a traffic class, and clients none.
pub fn rdma_follows_the_route_and_the_traffic_class(context: &Context) -> Result<(), GuestError> {
    const READ_PACKETS_MIN: u64 = 2_000;
    /// So many that each node is the primary of some.
    const BLOCKS: u64 = 1 << 15;
    let (devices, addresses) = rdma::make_both()?;
    enable_filters()?;
    filter(1, &format!("{ROCE} {IN_CLASS}"), "pass")?;
    filter(2, ROCE, "pass")?;
    let fabric = Fabric::start_at(context, &["--rdma-traffic-class", TRAFFIC_CLASS], &addresses)?;
    fabric.nodes.make_image_of(BLOCKS * wire::BLOCK_BYTES as u64, "32")?;
    let mut load = Load::open(&fabric.nodes, BLOCKS)?;

    // The client's one thread reaches each node from that node's own address, and so uses both devices.
    wait_until("the client to use both devices", || {
        load.more()?;
        let regions = tool("rdma", &["resource", "show", "mr", "pid", &std::process::id().to_string()])?;
        Ok(devices.iter().all(|device| regions.contains(&device.name)))
    })?;

    // So its reads cross the link only if a setting names one device.
    let before = matched(1)?;
    let engine = context.manifest.engine.clone();
    let target = Target::Image { engine, cluster: fabric.nodes.cluster_flag(), image: IMAGE.into() };
    let job = FioJob {
        name: "route".into(),
        rw: "randread",
        bs: "4k",
        depth: 1,
        extra: vec!["--number_ios=1000".into()],
    };
    for device in &devices {
        let selector = format!("{}:1:{}", device.name, device.gid_index);
        let mut fio =
            job.spawn_with(&target, Path::new("/dev/shm"), &[("DRYSTONE_RDMA_DEVICE", &selector)])?;
        demand(fio.wait_until(Deadline::after(LIMIT))?.is_some(), || "fio does not end".into())?;
    }
    let crossed = matched(1)? - before;
    demand(crossed >= READ_PACKETS_MIN, || format!("{crossed} packets have crossed the link"))?;

    let strays = matched(2)?;
    demand(strays == 0, || format!("{strays} packets had another traffic class"))?;
    fabric.end(&devices)
}

/// A switch drops RoCE and nothing else, and the ports stay up.
pub fn tcp_takes_over_from_rdma_before_a_member_is_dropped(context: &Context) -> Result<(), GuestError> {
    let (_devices, addresses) = rdma::make_both()?;
    enable_filters()?;
    let (fabric, mut load) = Fabric::start_at(context, &["--spin-us", "0"], &addresses)?.loaded()?;
    wait_until("nodes to use RDMA", || Ok(fabric.sum(SWITCHES)? >= 6.0))?;
    let silences = fabric.nodes.said("the peer is silent");
    let dropped = fabric.sum(DROPPED)?;
    let refusals = fabric.sum(REFUSALS)?;

    load.through(|| {
        filter(1, ROCE, "drop")?;
        wait_until("a new offer to fail", || Ok(fabric.sum(REFUSALS)? > refusals))
    })?;
    say(&context.share, &format!("figure connections that fell back to TCP: {}", fabric.sum(BREAKS)?))?;

    // The device gives up later, as a card's firmware does.
    let breaks = fabric.nodes.said("an RDMA connection broke");
    demand(breaks.contains("nothing is acknowledged"), || {
        format!("the transport has not noticed:\n{breaks}")
    })?;
    demand(fabric.nodes.said("the peer is silent") == silences, || "a member was out of reach".into())?;
    demand(fabric.sum(DROPPED)? == dropped, || "a member was dropped".into())?;
    load.verify()?;
    fabric.nodes.end(&[])
}
