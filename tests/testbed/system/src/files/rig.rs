//! A cluster with a file system `home` in a pool `p`, and services.

use crate::disk_rig::log_file;
use crate::{LIMIT, TestCluster, wait_until};
use demo::fleet::send_signal;
use files_gateway::{ClientConfig, Gateway};
use files_protocol::Handle;
use placement::files::{Leader, SERVICES, image_name, leader_key};
use rustix::process::{Pid, Signal};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_rig::Service;

/// Where a `drystone serve` runs, from one start to the next.
pub struct ServiceHost {
    pub nfs: SocketAddr,
    pub portmap: SocketAddr,
    pub metrics: SocketAddr,
    /// Further flags of its next start.
    pub flags: Vec<String>,
    /// Each start has a name of its own, so that the records of a dead one are not taken for its.
    host: String,
    process: Option<Service>,
}

pub struct Rig {
    pub services: Vec<ServiceHost>,
    pub cluster: TestCluster,
    /// The services' key, if the cluster is closed.
    pub key_file: Option<std::path::PathBuf>,
    /// What services run as.
    pub program: std::path::PathBuf,
    starts: usize,
}

impl Rig {
    pub fn start(services: usize) -> Self {
        let cluster = TestCluster::start(3);
        cluster.ok(&["pool", "create", "p", "--copies", "3", "--pgs", "8"]);
        cluster.settle();
        cluster.ok(&["fs", "create", "home", "--pool", "p"]);
        Self::on(cluster, None, services)
    }

    /// With one node, for tests that are about services and their clients.
    pub fn small(services: usize) -> Self {
        let cluster = TestCluster::start(1);
        cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "2"]);
        cluster.settle();
        cluster.ok(&["fs", "create", "home", "--pool", "p"]);
        Self::on(cluster, None, services)
    }

    /// On a cluster that has its file systems.
    pub fn on(cluster: TestCluster, key_file: Option<std::path::PathBuf>, services: usize) -> Self {
        let mut rig = Self::unstarted(cluster, key_file, services);
        (0..services).for_each(|index| rig.start_service(index));
        if services > 0 && rig.key_file.is_none() {
            rig.leader("home");
        }
        rig
    }

    /// The same before any service runs.
    pub fn unstarted(cluster: TestCluster, key_file: Option<std::path::PathBuf>, services: usize) -> Self {
        let ports = support_os::ports::free_ports(3 * services).unwrap();
        let service = |at: &[SocketAddr]| ServiceHost {
            nfs: at[0],
            portmap: at[1],
            metrics: at[2],
            flags: Vec::new(),
            host: String::new(),
            process: None,
        };
        Self {
            services: ports.chunks(3).map(service).collect(),
            cluster,
            key_file,
            program: crate::binary(),
            starts: 0,
        }
    }

    pub fn start_service(&mut self, index: usize) {
        self.starts += 1;
        let service = &mut self.services[index];
        service.host = format!("service{index}-{}", self.starts);
        let mut command =
            self.cluster.command_of(&self.program, &["serve", "--host", &service.host, "--api", "none"]);
        for (flag, at) in
            [("--nfs", service.nfs), ("--portmap", service.portmap), ("--metrics", service.metrics)]
        {
            command.args([flag, &at.to_string()]);
        }
        command.args(&service.flags);
        command.envs(self.key_file.iter().map(|file| ("DRYSTONE_KEY_FILE", file))).env("RUST_LOG", "info");
        let log = log_file(&self.cluster.dir.path().join(format!("{}.log", service.host)));
        command.stdout(Stdio::null()).stderr(log);
        service.process = Some(Service::start(command).unwrap());
        if self.key_file.is_none() {
            let mut admin = self.cluster.admin();
            let is_it = |it: &placement::files::Service| it.host == service.host;
            wait_until("the service to run", || admin.list(SERVICES).unwrap().iter().any(is_it));
        }
    }

    pub fn kill(&mut self, index: usize) {
        self.services[index].process = None;
    }

    pub fn pid(&self, index: usize) -> u32 {
        self.services[index].process.as_ref().unwrap().child.id()
    }

    pub fn signal(&self, index: usize, signal: Signal) {
        let process = self.services[index].process.as_ref().unwrap();
        send_signal(Pid::from_child(&process.child), signal).unwrap();
    }

    /// It must end in order.
    pub fn stop(&mut self, index: usize) {
        self.signal(index, Signal::TERM);
        assert!(self.ends(index));
    }

    /// Waits for its end; whether that was without an error.
    pub fn ends(&mut self, index: usize) -> bool {
        let mut process = self.services[index].process.take().unwrap();
        let ended = wait_for_exit(&mut process.child, Deadline::after(LIMIT)).unwrap();
        ended.expect("the service to end").success()
    }

    /// Waits until a service that runs leads a file system.
    pub fn leader(&self, name: &str) -> usize {
        self.leader_of(&image_name(name))
    }

    /// The same for any volume, by the name of its image.
    pub fn leader_of(&self, image: &str) -> usize {
        let (mut admin, mut found) = (self.cluster.admin(), None);
        let key = leader_key(admin.image(image).unwrap().id);
        wait_until("a leader", || {
            let host = admin.get::<Leader>(&key).unwrap().map(|(leader, _)| leader.host);
            found =
                self.services.iter().position(|it| it.process.is_some() && host.as_ref() == Some(&it.host));
            found.is_some()
        });
        found.unwrap()
    }

    /// A metric of `home`, as its leader has last published it.
    pub fn counter(&self, family: &str) -> f64 {
        let prefix = format!("{family}{{fs=\"home\"}} ");
        let mut value = None;
        wait_until(family, || {
            let page = admin_cluster::scrape::scrape(self.services[self.leader("home")].metrics).unwrap();
            value = page.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
            value.is_some()
        });
        value.unwrap()
    }

    /// A gateway in this thread, and the root of `home`.
    pub fn gateway(&self) -> (Gateway, Handle) {
        let gateway = Gateway::start(&ClientConfig::new(self.cluster.fleet.controls(), "test")).unwrap();
        let root = gateway.block_on(LIMIT, gateway.open("home")).unwrap().unwrap();
        (gateway, root)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        // Removing the cluster's directory would wait for ever in a mount that is left there.
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let dirs = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        for dir in dirs.filter(|dir| std::path::Path::new(dir).starts_with(self.cluster.dir.path())) {
            let _ = Command::new("umount").args(["--lazy", "--no-canonicalize", dir]).output();
        }
    }
}
