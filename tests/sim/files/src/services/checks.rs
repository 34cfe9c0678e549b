//! Liveness: what must hold some time after the last fault. It is judged by the hosts' true state, and not by their records.

use super::machine::{FIRST_RELEASE, Machine, NEIGHBOUR, OWN, Shared};
use super::mounts::{Mount, leader_of};
use crate::Checked;
use placement::files::{ADDRESS_HOLDER, Kind, leader_key, service_key};
use placement::key;
use serve_election::{RETRY_MS, Record};
use std::collections::BTreeMap;
use std::net::IpAddr;
use wire::ImageId;

/// How long a service may take to act on what it has seen, in milliseconds.
const REACTION_MS: u64 = 1_500;

/// The services that know a volume's format, and have the right to lead.
fn able_to_lead<'a>(shared: &Shared, running: &[&'a Machine], image: ImageId) -> Vec<&'a Machine> {
    running.iter().copied().filter(|it| it.may_lead && it.release >= shared.formats[&image]).collect()
}

fn has_full_cache(machine: &Machine) -> bool {
    machine.leaders.len() >= machine.bounds.warm_max
}

/// Whether leaders that are in use have left a slot free, for long enough to try a volume again.
fn has_free_slot(shared: &Shared, machine: &Machine) -> bool {
    machine.saturated_at.is_none_or(|at| at.plus_ms(RETRY_MS + REACTION_MS) < shared.now)
}

fn is_sound(machine: &Machine, mounts: &[Mount]) -> bool {
    !machine.is_excluded && mounts.iter().all(|mount| !mount.unreachable.contains(&machine.index))
}

/// Whether some service has to lead a volume: with any free slot if that is needed, and otherwise with room in its cache.
fn must_be_led(shared: &Shared, running: &[&Machine], mounts: &[Mount], image: ImageId) -> bool {
    let able = able_to_lead(shared, running, image);
    let is_abandoned = shared.metadata.view.hold(image).is_some_and(|(_, is_free)| !is_free)
        && shared.metadata.lease_of(&key::holder_alive(image)).is_none();
    if shared.users.uses.contains_key(&image) || is_abandoned {
        return able.iter().any(|it| has_free_slot(shared, it));
    }

    // A faulty host leaves the volume to a better one, even if that waits for demand.
    let is_any_full = running.iter().any(|it| it.may_lead && has_full_cache(it));
    able.iter().any(|it| !has_full_cache(it) && (is_sound(it, mounts) || !is_any_full))
}

/// Each volume has a leader if it is to have one and some service can lead it, and none has two.
pub fn leaders(shared: &Shared, running: &[&Machine], mounts: &[Mount]) -> Checked {
    for (image, volume) in &shared.volumes {
        let must_be_led = must_be_led(shared, running, mounts, *image);
        let is_led = shared.metadata.lease_of(&leader_key(*image)).is_some();
        ensure!(is_led || !must_be_led || volume.options.stopped, "volume {image} has no leader");
        ensure!(!is_led || !volume.options.stopped, "volume {image} is stopped, and has a leader");

        let threads = running.iter().filter_map(|it| it.leaders.get(image));
        let serving = threads.filter(|thread| thread.activity.is_some()).count();
        ensure!(serving <= 1, "volume {image} has {serving} leaders");
    }
    Ok(())
}

/// Each volume that is in use has a leader, if all services know its format and one has a free slot.
pub fn wanted_leaders(shared: &Shared, running: &[&Machine]) -> Checked {
    for image in shared.users.uses.keys().filter(|image| !shared.volumes[*image].options.stopped) {
        // A service that is too old takes the hold for a moment, and so may delay the others.
        let is_contested = running.iter().any(|it| it.may_lead && it.release < shared.formats[image]);
        let is_led = leader_of(&shared.metadata, *image).is_some();
        ensure!(
            is_led || is_contested || !must_be_led(shared, running, &[], *image),
            "the users of volume {image} wait for a leader"
        );
    }
    Ok(())
}

/// No service keeps more idle leaders than its cache holds.
pub fn retirement(shared: &Shared, running: &[&Machine]) -> Checked {
    for machine in running {
        let idle_since = machine.leaders.values().filter_map(|thread| thread.idle_since);
        let idle = idle_since.filter(|since| since.plus_ms(REACTION_MS) < shared.now).count();
        ensure!(idle <= machine.bounds.warm_max, "host {} keeps {idle} idle leaders", machine.index);
    }
    Ok(())
}

/// Each store has done its own work, if a service had a slot for it.
pub fn background_work(shared: &Shared, running: &[&Machine]) -> Checked {
    for image in shared.users.work_due.keys().filter(|image| !shared.volumes[*image].options.stopped) {
        let has_slot = able_to_lead(shared, running, *image).iter().any(|it| has_free_slot(shared, it));
        ensure!(!has_slot, "store {image} has not done its own work");
    }
    Ok(())
}

/// `status` calls a volume idle, and not unserved, if it lacks a leader only because nobody uses it.
pub fn status(shared: &Shared, running: &[&Machine]) -> Checked {
    let leading = running.iter().filter(|it| it.may_lead).count();
    let newest_format = shared.formats.values().max().copied().unwrap_or(FIRST_RELEASE);
    if leading == 0 || running.iter().any(|it| it.may_lead && it.release < newest_format) {
        return Ok(());
    }

    let view = &shared.metadata.view;
    let has_slots = running.iter().all(|it| has_free_slot(shared, it));
    for (image, _) in shared.volumes.iter().filter(|(_, volume)| !volume.options.stopped) {
        let is_served = view.files.leaders.contains_key(image) || view.is_idle(*image);
        ensure!(is_served || !has_slots, "status calls volume {image} unserved");
    }
    Ok(())
}

/// No service has tried a volume without the pause after a failure, in a time of this length.
pub fn retries(running: &[&Machine], duration_ms: u64) -> Checked {
    for machine in running {
        let most = machine.failures.values().max().copied().unwrap_or(0);
        ensure!(
            most <= duration_ms / RETRY_MS + 1,
            "host {} fails with a volume {most} times",
            machine.index
        );
    }
    Ok(())
}

/// No leader stays on a faulty host if a sound one could lead, and no mount has lost its leader to a move that was for another's sake.
pub fn reach(
    shared: &Shared,
    running: &[&Machine],
    mounts: &[Mount],
    before: &BTreeMap<ImageId, usize>,
) -> Checked {
    let is_sound = |it: &Machine| is_sound(it, mounts);
    let has_sound_host = running.iter().any(|it| it.may_lead && is_sound(it));

    for (image, former) in before {
        let Some(host) = leader_of(&shared.metadata, *image) else {
            ensure!(!must_be_led(shared, running, mounts, *image), "volume {image} has lost its leader");
            continue;
        };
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
        let least = counted.map(|it| it.release).min().unwrap_or(FIRST_RELEASE);
        let is_led = leader_of(&shared.metadata, *image).is_some();
        ensure!(!is_led || *format >= least, "volume {image} is not migrated");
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
    let gateways = running.iter().filter(|it| it.nfs.is_some() || it.s3.is_some());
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

    ensure!(holder.has_carrier, "the address stays on a link without a carrier");
    ensure!(Some(loss(shared, holder, address)) == least_loss, "another host would answer more");
    ensure!(shared.cached == Some(holder.index), "a client sends to a host without the address");
    Ok(())
}
