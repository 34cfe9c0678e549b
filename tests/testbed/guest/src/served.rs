//! A cluster and two services on the host, for the guest's NFS client: in the guest they would be too slow for whole suites.

use crate::error::GuestError;
use crate::machine::{Running, start};
use crate::manifest::{ANSWER, ORDER};
use crate::program;
use admin_cluster::cluster::Cluster;
use demo::fleet::{Fleet, FleetPlan};
use placement::files::{Leader, image_name, leader_key};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use support_os::deadline::wait_for;
use support_os::ports::free_ports;

/// A service's host name is this and its number.
const HOST: &str = "service";
const LEADER_LIMIT: Duration = Duration::from_secs(60);
const LEADER_POLL: Duration = Duration::from_millis(100);
/// Time for requests to queue up at a stopped leader. It is too short for a takeover.
const LEADER_PAUSE: Duration = Duration::from_millis(500);

/// Dropping it kills everything.
pub struct Served {
    services: Vec<(SocketAddr, Option<Running>)>,
    fleet: Fleet,
    drystone: PathBuf,
    dir: PathBuf,
}

impl Served {
    /// With the file system `home`. The guest's connections come from the loopback address, and from any port.
    pub fn start(drystone: &Path, dir: &Path) -> Result<Self, GuestError> {
        let mut fleet = Fleet::prepare(FleetPlan {
            binary: drystone.into(),
            dir: dir.into(),
            nodes: 1,
            disks: 1,
            disk_bytes: 2 << 30,
            slices: 1,
            flags: ["--cores", "1", "--cpus", "none"].map(str::to_owned).into(),
            log: "info".into(),
        })?;
        fleet.start_all()?;
        let services = free_ports(2)?.into_iter().map(|address| (address, None)).collect();
        let mut served = Self { services, fleet, drystone: drystone.into(), dir: dir.into() };
        for words in [
            "pool create p --copies 1",
            "fs create home --pool p",
            "fs export home --to 127.0.0.1 --no-root-squash --any-port",
        ] {
            program::run(&mut served.command(words))?;
        }
        ["start 0", "start 1"].into_iter().try_for_each(|order| served.carry_out(order))?;
        Ok(served)
    }

    /// Where the services speak NFS.
    pub fn ports(&self) -> Vec<u16> {
        self.services.iter().map(|(address, _)| address.port()).collect()
    }

    /// Does what the guest has asked for, if anything.
    pub fn obey(&mut self, share: &Path) -> Result<(), GuestError> {
        let Ok(order) = std::fs::read_to_string(share.join(ORDER)) else { return Ok(()) };
        if order.starts_with("fs ") {
            let printed = program::run(&mut self.command(order.trim()))?;
            std::fs::write(share.join(ANSWER), printed).map_err(GuestError::io("answer an order"))?;
        } else {
            self.carry_out(order.trim())?;
        }
        std::fs::remove_file(share.join(ORDER)).map_err(GuestError::io("confirm an order"))
    }

    fn carry_out(&mut self, order: &str) -> Result<(), GuestError> {
        if order == "restart leader" {
            let leader = self.leader()?;
            return self.carry_out(&format!("start {leader}"));
        }
        if order == "lose replies" {
            return self.lose_replies();
        }

        let unknown = || GuestError::Missing(format!("the meaning of '{order}'"));
        let (verb, number) = order.split_once(' ').ok_or_else(unknown)?;
        let mut command =
            self.command(&format!("serve -v --host {HOST}{number} --portmap none --api none --nfs"));
        let service = number.parse().ok().and_then(|index: usize| self.services.get_mut(index));
        let (address, running) = service.ok_or_else(unknown)?;
        *running = None;
        if verb == "start" {
            let log =
                File::options().create(true).append(true).open(self.dir.join(format!("serve{number}.log")));
            let log = log.map_err(GuestError::io("open a log"))?;
            *running = Some(start(command.arg(address.to_string()).stdout(Stdio::null()).stderr(log))?);
        }
        Ok(())
    }

    /// Restarts the service that does not lead, so that the leader makes its changes and their clients get no reply.
    fn lose_replies(&mut self) -> Result<(), GuestError> {
        let leader = self.leader()?;
        let running = self.services.get(leader).and_then(|(_, running)| running.as_ref());
        let pid = Pid::from_child(&running.ok_or_else(|| GuestError::Missing("a running leader".into()))?.0);
        let send = |signal| {
            kill_process(pid, signal).map_err(|error| GuestError::io("signal the leader")(error.into()))
        };

        send(Signal::STOP)?;
        std::thread::park_timeout(LEADER_PAUSE);
        self.carry_out(&format!("start {}", 1 - leader))?;
        send(Signal::CONT)
    }

    /// The number of the service that leads the file system.
    fn leader(&self) -> Result<usize, GuestError> {
        let mut cluster = Cluster::at(&self.fleet.controls())?;
        let key = leader_key(cluster.image(&image_name("home"))?.id);

        // On a busy machine, the leader may just be changing by itself.
        let record = wait_for(LEADER_LIMIT, LEADER_POLL, |is_late| match cluster.get::<Leader>(&key) {
            Ok(None) if !is_late => None,
            result => Some(result),
        })?;
        let number = record.and_then(|(leader, _)| leader.host.strip_prefix(HOST)?.parse().ok());
        number.ok_or_else(|| GuestError::Missing("the file system's leader".into()))
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(&self.drystone);
        command.args(words.split(' ')).env("DRYSTONE_CLUSTER", self.fleet.cluster_flag());
        command
    }
}
