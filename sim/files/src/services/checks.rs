//! Liveness: what must hold some time after the last fault. It is judged by the hosts' true state, and not by their records.

use super::machine::{LEGACY, Machine, NEIGHBOUR, OWN, Shared};
use super::mounts::{Mount, leader_of};
use crate::Checked;
use collections::SortedMap;
use placement::files::{ADDRESS_HOLDER, Kind, leader_key, service_key};
use serve_election::Record;
use std::net::IpAddr;
use wire::ImageId;

/// Each volume has a leader if it is to have one and some service can lead it.
pub fn leaders(shared: &Shared, running: &[&Machine]) -> Checked {
    for (image, volume) in &shared.volumes {
        let can_be_led = running.iter().any(|it| it.may_lead && it.release >= shared.formats[image]);
        let is_led = shared.metadata.lease_of(&leader_key(*image)).is_some();
        ensure!(is_led || !can_be_led || volume.options.stopped, "volume {image} has no leader");
        ensure!(!is_led || !volume.options.stopped, "volume {image} is stopped, and has a leader");
    }
    Ok(())
}

/// No leader stays on a faulty host if a sound one could lead, and no mount has lost its leader to a move that was for another's sake.
pub fn reach(
    shared: &Shared,
    running: &[&Machine],
    mounts: &[Mount],
    before: &SortedMap<ImageId, usize>,
) -> Checked {
    let is_sound =
        |it: &Machine| !it.is_excluded && mounts.iter().all(|mount| !mount.unreachable.contains(&it.index));
    let has_sound_host = running.iter().any(|it| it.may_lead && is_sound(it));

    for (image, former) in before {
        let host = leader_of(&shared.metadata, *image).ok_or("a volume has lost its leader")?;
        let is_on_sound_host = running.iter().any(|it| it.index == host && is_sound(it));
        ensure!(
            is_on_sound_host || !has_sound_host,
            "the leader of volume {image} stays on the faulty host {host}"
        );

        let has_lost =
            |mount: &Mount| mount.unreachable.contains(&host) && !mount.unreachable.contains(former);
        ensure!(!mounts.iter().any(has_lost), "a mount has lost volume {image} by its move to host {host}");
    }
    Ok(())
}

/// Each volume that is led has at least the format that all services know.
pub fn formats(shared: &Shared, running: &[&Machine]) -> Checked {
    if !running.iter().any(|it| it.may_lead) {
        return Ok(());
    }

    for (image, format) in &shared.formats {
        let is_file_system = shared.volumes[image].kind == Kind::FileSystem;
        let counted = running.iter().filter(|it| it.may_lead || (is_file_system && it.nfs.is_some()));
        let least = counted.map(|it| it.release).min().unwrap_or(LEGACY);
        ensure!(shared.volumes[image].options.stopped || *format >= least, "volume {image} is not migrated");
    }
    Ok(())
}

/// How much clients would miss at a host: an exclusion weighs more than all protocols, and a protocol more than a port.
fn loss(shared: &Shared, machine: &Machine, address: IpAddr) -> u32 {
    let listens =
        |bound: Option<IpAddr>| bound.is_some_and(|ip| ip != OWN && (ip.is_ipv6() || address.is_ipv4()));
    let uses_nfs = shared.volumes.values().any(|it| !it.options.exports.is_empty());
    let uses_s3 = shared.volumes.values().any(|it| it.options.port.is_some());

    let of_nfs = if listens(machine.nfs) { 0 } else { 2 };
    let of_s3 = if listens(machine.s3) { u32::from(machine.are_ports_taken) } else { 2 };
    u32::from(machine.is_excluded) * 5 + u32::from(uses_nfs) * of_nfs + u32::from(uses_s3) * of_s3
}

/// The address is at the best host that can have it, and clients know that. If none can, each says why.
pub fn address(shared: &Shared, running: &[&Machine]) -> Checked {
    let holders = Vec::from_iter(running.iter().filter(|it| it.added.is_some()));
    ensure!(holders.len() <= 1, "{} hosts have the address", holders.len());

    let Some(address) = shared.address else {
        ensure!(holders.is_empty(), "a removed address is still on a host");
        ensure!(shared.metadata.lease_of(ADDRESS_HOLDER).is_none(), "a removed address is still claimed");
        return Ok(());
    };
    let gateways = running.iter().filter(|it| it.release != LEGACY && (it.nfs.is_some() || it.s3.is_some()));
    let able = gateways.clone().filter(|it| it.has_carrier && it.may_add && address != NEIGHBOUR);
    let least_loss = able.map(|it| loss(shared, it, address)).min();

    let Some(holder) = holders.first() else {
        ensure!(least_loss.is_none(), "no host has the address, although one could");
        for machine in gateways {
            let item =
                shared.metadata.items.get(&service_key(machine.session)).ok_or("a record is missing")?;
            let record: Record = serde_json::from_str(&item.value)?;
            ensure!(record.service.address_failure.is_some(), "host {} reports no failure", machine.index);
        }
        return Ok(());
    };
    ensure!(holder.added.is_some_and(|(added, _)| added == address), "a former address is still on a host");

    if holder.release != LEGACY {
        ensure!(holder.has_carrier, "the address stays on a link without a carrier");
        ensure!(Some(loss(shared, holder, address)) == least_loss, "another host would answer more");
        ensure!(shared.cached == Some(holder.index), "a client sends to a host without the address");
    }
    Ok(())
}
