//! Data that moves from node to node: what is left behind must not come back, and what has moved must all be there.

use super::membership::{wait_empty, wait_member, wait_share};
use super::{Scenario, usual};
use crate::error::ChaosError;
use crate::rig::POOL;
use crate::stage::{Form, Setting, Stage};
use demo::fio::FioJob;
use placement::{NodeStats, SliceCondition, key};
use wire::{NodeId, SliceId};

fn four_nodes(_: &Form) -> Setting {
    let mut setting = Setting::default();
    setting.rig.nodes = 4;
    setting
}

/// A node returns when its copies are elsewhere.
pub const MOVE_REAPPEAR: Scenario = Scenario {
    name: "move_reappear",
    about: "a node dies, its copies are moved off it and written to; it returns with its old data",
    needs_links: false,
    setting: four_nodes,
    run: move_reappear,
};

fn move_reappear(stage: &mut Stage) -> Result<(), ChaosError> {
    for _ in 0..stage.form.rounds() {
        let victim = stage.rng.below(stage.rig.nodes() as u64) as usize;
        let number = (victim + 1).to_string();
        stage.rig.wait_until("the node to have something to leave behind", |rig| {
            Ok(objects(rig, victim)?.is_some_and(|objects| objects > 0))
        })?;
        stage.say(&format!("node {number} is killed and taken out of service"));
        stage.rig.kill(victim)?;
        stage.rig.command(&["node", "drain", &number])?;
        wait_empty(stage, victim)?;
        stage.rig.wait_clean()?;
        stage.operations(600)?;
        stage.say("its copies are elsewhere and have changed; it returns with its old data");
        stage.rig.start_nodes(&[victim])?;
        stage.operations(200)?;
        stage
            .rig
            .wait_until("what it has left behind to be erased", |rig| Ok(objects(rig, victim)? == Some(0)))?;
        stage.say("it has erased everything; it is back in service");
        stage.rig.command(&["node", "undrain", &number])?;
        wait_member(stage, victim)?;
        stage.rig.wait_clean()?;
    }
    Ok(())
}

/// Objects on a node's slices; `None` as long as it has not said so of all of them since its start.
fn objects(rig: &mut crate::rig::Rig, index: usize) -> Result<Option<u64>, ChaosError> {
    let own = rig.slices(index)?;
    let Some((stats, _)) = rig.admin.get::<NodeStats>(&key::stats(NodeId(index as u64 + 1)))? else {
        return Ok(None);
    };
    let of = |slice: &SliceId| {
        stats.slices.get(&slice.to_string()).filter(|slice| slice.state() == SliceCondition::Open)
    };
    let objects: Vec<u64> = own.iter().filter_map(of).map(|slice| slice.objects).collect();
    Ok((objects.len() == own.len()).then(|| objects.iter().sum()))
}

/// fio's image that is written once and then only read.
const KEPT: &str = "kept";

/// Everything moves, and everything is read.
pub const REBALANCE_VERIFY: Scenario = Scenario {
    name: "rebalance_verify",
    about: "fio writes an image with checksums; a fourth node joins, others leave; fio reads all of it each time",
    needs_links: false,
    setting: usual,
    run: rebalance_verify,
};

fn rebalance_verify(stage: &mut Stage) -> Result<(), ChaosError> {
    let bytes: u64 = if stage.form.short { 64 << 20 } else { 512 << 20 };
    stage.rig.command(&["image", "create", KEPT, "--pool", POOL, "--size", &bytes.to_string()])?;
    fio(stage, "write", bytes)?;
    let fourth = stage.rig.add()?;
    stage.say(&format!("{} MiB are written; a fourth node joins", bytes >> 20));
    stage.rig.start_nodes(&[fourth])?;
    wait_share(stage, fourth)?;
    stage.rig.wait_clean()?;
    fio(stage, "read", bytes)?;
    let mut order: Vec<usize> = (0..stage.rig.nodes()).collect();
    stage.rng.shuffle(&mut order);
    // In the full form every node has given all it had away once.
    for victim in order.into_iter().take(if stage.form.short { 1 } else { 4 }) {
        let number = (victim + 1).to_string();
        stage.say(&format!("all of it was read; node {number} leaves"));
        stage.rig.command(&["node", "drain", &number])?;
        wait_empty(stage, victim)?;
        stage.rig.wait_clean()?;
        fio(stage, "read", bytes)?;
        stage.rig.command(&["node", "undrain", &number])?;
    }
    stage.rig.wait_clean()?;
    fio(stage, "read", bytes)
}

/// Writes the whole image with checksums, or reads the whole image and compares them.
fn fio(stage: &mut Stage, rw: &'static str, bytes: u64) -> Result<(), ChaosError> {
    let extra = vec![
        format!("--size={bytes}"),
        "--verify=crc32c".into(),
        "--verify_interval=4k".into(),
        // A pass that writes does not read as well.
        "--do_verify=0".into(),
        "--verify_state_save=0".into(),
    ];
    let done = stage.fio(KEPT, &FioJob { name: format!("{KEPT}-{rw}"), rw, bs: "64k", depth: 8, extra })?;
    if done.bytes == bytes {
        return Ok(());
    }
    Err(ChaosError::Demand(format!("fio's {rw} touched {} of {bytes} bytes", done.bytes)))
}
