//! The file systems that are partitioned. Each target serves one round.

use super::outage::{LeaderFault, Outage, Plan};
use super::scene::{HOSTS, SURVIVOR, Scene, Stake, VICTIM};
use super::{archive, evict, overwrite, reader};
use crate::files::admin::{Admin, shell};
use crate::files::promises::{POSIX, Promises};
use crate::files::targets::{FILE_SYSTEM, Given};
use crate::files::workload;
use crate::finding::{Anomaly, Checked};
use crate::history::Evidence;
use crate::runner::{Target, Workload};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use testbed_rig::Namespace;
use testbed_rig::lan::{self, LanHost, SWITCH_ADDRESS};
use testbed_system::TestCluster;
use testbed_system::files::mounted::{Mounted, WRITE_BACK};
use testbed_system::files::rig::Rig;

const CONTROL_PORT: u16 = 7700;

type Program = fn(&Scene<'_>) -> Checked<Evidence>;

const PROGRAMS: [(&str, Stake, Program); 5] = [
    ("archive", Stake::ContendedChanges, archive::run),
    ("evict", Stake::Lock, evict::run),
    ("overwrite", Stake::ContendedChanges, overwrite::run),
    ("quiet", Stake::OwnChanges, overwrite::run),
    ("reader", Stake::Reads, reader::run),
];

/// What both targets give their workloads.
struct Setting {
    outage: Arc<Outage>,
    admin: Admin,
    promises: Promises,
}

impl Setting {
    /// The victim has one mount for each workload, or one for all.
    fn workloads(&self, victims: &[PathBuf], survivor: &Path, seed: u64) -> Vec<Workload> {
        let promises = self.promises;
        let shares_mount = victims.len() < PROGRAMS.len();

        let mut all = Vec::new();
        for ((name, stake, program), victim) in PROGRAMS.into_iter().zip(victims.iter().cycle()) {
            if stake == Stake::Lock && !promises.locks {
                continue;
            }

            let mounts = [victim.clone(), survivor.to_owned()];
            let admin = self.admin.clone();
            let outage = self.outage.clone();
            let consents = [outage.join(), outage.join()];
            all.push(workload(name, &mounts, promises, seed, move |dir| {
                dir.stage.round.request_failover();
                program(&Scene { dir, admin, outage, consents, stake, shares_mount })
            }));
        }
        all
    }
}

/// A cluster in network namespaces of its own. The node and the survivor are on the near host, which has the switch.
pub struct PartitionedFuse {
    victims: Vec<Mounted>,
    survivor: Mounted,
    rig: Rig,
    near: Namespace,
    far: LanHost,
    setting: Setting,
}

impl PartitionedFuse {
    pub fn start(is_write_back: bool, seed: u64, length_s: Option<u64>) -> Checked<Self> {
        let plan = Plan::new(seed, length_s);

        // The calling thread stays on the near host for good.
        let near = Namespace::create()?;
        near.enter()?;
        lan::create_switch()?;
        let far = LanHost::plug_in(0, "port".to_owned())?;

        // Each service has the number of its host, and the first that starts leads.
        let mut rig = Rig::unstarted(start_cluster()?, None, HOSTS);
        if plan.leader == LeaderFault::CutOff {
            far.namespace.inside(|| rig.start_service(VICTIM))?;
            rig.leader(FILE_SYSTEM);
        }
        rig.start_service(SURVIVOR);
        rig.leader(FILE_SYSTEM);

        let flags = if is_write_back { WRITE_BACK } else { &[] };
        let mount = |dir: &str| Mounted::new(&rig.cluster, FILE_SYSTEM, dir, flags);
        let victims = far.namespace.inside(|| PROGRAMS.iter().map(|(name, ..)| mount(name)).collect())?;
        let survivor = mount("survivor");

        let setting = Setting {
            outage: Outage::new(plan),
            admin: Admin::of(&rig.cluster, FILE_SYSTEM),
            promises: Promises { write_through: !is_write_back, ..POSIX },
        };
        Ok(Self { victims, survivor, rig, near, far, setting })
    }
}

fn start_cluster() -> Checked<TestCluster> {
    let mut cluster = TestCluster::prepared(0);
    let disk = cluster.fleet.next_dir().join("disk");
    match cluster.fleet.add((SWITCH_ADDRESS, CONTROL_PORT).into(), disk, true) {
        Ok(index) => cluster.start_node(index),
        Err(error) => return Anomaly::Inconclusive.found(error.to_string()),
    }

    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "2"]);
    cluster.settle();
    cluster.ok(&["fs", "create", FILE_SYSTEM, "--pool", "p"]);
    Ok(cluster)
}

impl Target for PartitionedFuse {
    fn hosts(&self) -> usize {
        HOSTS
    }

    fn rounds(&self) -> u64 {
        1
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        let victims: Vec<_> = self.victims.iter().map(|mount| mount.path.clone()).collect();
        self.setting.workloads(&victims, &self.survivor.path, seed)
    }

    fn fail_over(&mut self, _seed: u64) -> Checked<bool> {
        let kill_leader = || {
            self.rig.kill(SURVIVOR);
            self.rig.start_service(SURVIVOR);
            Ok(())
        };
        // The switch is on the near host, and the restarted service belongs there too.
        self.near.enter()?;
        self.setting.outage.run(|state| Ok(self.far.set_link(state)?), kill_leader)?;
        Ok(self.setting.outage.plan.leader != LeaderFault::None)
    }

    fn check_volume(&self) {
        self.rig.cluster.ok(&["fs", "check", FILE_SYSTEM]);
    }
}

/// Mounts that the caller has made, of which the first is the victim.
pub struct PartitionedGiven {
    given: Given,
    /// For bash, which appends `down` or `up`.
    link_command: String,
    setting: Setting,
}

impl PartitionedGiven {
    pub fn new(given: Given, admin: Admin, link_command: &str, seed: u64, length_s: Option<u64>) -> Self {
        let mut plan = Plan::new(seed, length_s);
        plan.breaks_locks &= given.promises.locks;
        if plan.leader == LeaderFault::CutOff {
            plan.leader = LeaderFault::None;
        }

        let setting = Setting { outage: Outage::new(plan), admin, promises: given.promises };
        Self { given, link_command: link_command.to_owned(), setting }
    }
}

impl Target for PartitionedGiven {
    fn hosts(&self) -> usize {
        HOSTS
    }

    fn rounds(&self) -> u64 {
        1
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        self.setting.workloads(&self.given.mounts[..SURVIVOR], &self.given.mounts[SURVIVOR], seed)
    }

    fn fail_over(&mut self, seed: u64) -> Checked<bool> {
        let set_link = |state: &str| shell(&format!("{} {state}", self.link_command), &[]).map(drop);
        let kill_leader = || self.given.fail_over(seed).map(drop);
        self.setting.outage.run(set_link, kill_leader)?;
        Ok(self.setting.outage.plan.leader != LeaderFault::None)
    }
}
