//! Hosts on one switch, each with a network of its own, a node and a service. The test and its mounts are a further host there.

use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::process::Stdio;
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;
use testbed_rig::Service;
use testbed_system::files::mounted::Mounted;
use testbed_system::hosts::{Host, create_lan, in_network, lan_host, run};
use testbed_system::{LIMIT, wait_until};

pub const SERVICE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 50)), 2049);

pub fn let_pass(time: Duration) {
    let deadline = Deadline::after(time);
    while !deadline.passed() {
        std::thread::park_timeout(deadline.remaining());
    }
}

pub struct Network {
    /// They end before their hosts' directories go.
    services: Vec<Option<Service>>,
    pub hosts: Vec<Host>,
}

impl Network {
    /// The switch alone. Only inside `isolated`.
    pub fn without_hosts() -> Self {
        create_lan();
        Self { hosts: Vec::new(), services: Vec::new() }
    }

    /// Connects a further host, on which nothing runs yet.
    pub fn plug_in(&mut self) -> &mut Host {
        self.services.push(None);
        self.hosts.push_mut(Host::plugged_in())
    }

    /// Three hosts whose nodes are voters, without a pool or a service. `equip` comes before a host's setup. Only inside `isolated`.
    pub fn found_cluster(equip: impl Fn(&mut Host)) -> Self {
        let mut network = Self::without_hosts();
        let mut token = String::new();
        for index in 0..3 {
            let host = network.plug_in();
            equip(host);
            in_network(index, || {
                match index {
                    0 => token = host.create("--disk a"),
                    _ => drop(host.ok(&host.setup(&format!("join 192.0.2.1 --token {token} --disk a")))),
                }
                host.start();
            });
        }

        wait_until("three voters", || network.hosts.iter().all(|host| host.voters() == [1, 2, 3]));
        network
    }

    /// Three hosts with the exported file system `home`. Only inside `isolated`.
    pub fn start() -> Self {
        let mut network = Self::found_cluster(|_| ());
        for line in [
            "pool create p --copies 3 --pgs 8",
            "status --wait-clean 60",
            "fs create home",
            "cluster service-address --yes 192.0.2.50/24",
            "fs export home --to 192.0.2.0/24 --any-port --no-root-squash",
        ] {
            network.hosts[0].ok(line);
        }
        (0..3).for_each(|index| network.start_service(index));
        network.leader();
        network
    }

    pub fn mount(&self) -> Mounted {
        let host = &self.hosts[0];
        Mounted::by(host.command(""), "home", host.path("mnt"), &[])
    }

    pub fn start_service(&mut self, index: usize) {
        let host = &self.hosts[index];
        let log = File::options().create(true).append(true).open(host.path("serve.log")).unwrap();
        let mut command = host.command(&format!("serve -v --host {}", host.name));
        command.stdout(Stdio::null()).stderr(log);
        self.services[index] = Some(in_network(index, || Service::start(command).unwrap()));
        let listed = format!("{}:2049", host.address);
        wait_until("the service", || host.ok("cluster service-address --json").contains(&listed));
    }

    pub fn end_service(&mut self, index: usize, signal: Signal) {
        let mut service = self.services[index].take().unwrap();
        kill_process(Pid::from_child(&service.child), signal).unwrap();
        let ended = wait_for_exit(&mut service.child, Deadline::after(LIMIT)).unwrap().unwrap();
        assert_eq!(ended.success(), signal == Signal::TERM);
        // The kernel gives the ports of a killed process back a moment later.
        let is_free = |port| node::check::port((Ipv4Addr::UNSPECIFIED, port).into()).is_ok();
        in_network(index, || {
            wait_until("free ports", || [111, SERVICE_ADDRESS.port()].into_iter().all(is_free))
        });
    }

    /// Waits until a service that runs leads.
    pub fn leader(&self) -> usize {
        self.wait_for_one("a leader", |index| {
            self.hosts[index].json("fs ls")[0]["leader"] == *self.hosts[index].name
        })
    }

    /// Waits until the host of a service that runs has the address.
    pub fn holder(&self) -> usize {
        self.wait_for_one("the address", |index| {
            in_network(index, || run("ip address")).contains("192.0.2.50/")
        })
    }

    fn wait_for_one(&self, what: &str, is_it: impl Fn(usize) -> bool) -> usize {
        let mut found = None;
        wait_until(what, || {
            found = (0..self.hosts.len()).find(|index| self.services[*index].is_some() && is_it(*index));
            found.is_some()
        });
        found.unwrap()
    }

    pub fn set_link(&self, index: usize, state: &str) {
        lan_host(index).set_link(state).unwrap();
    }

    /// As at a power cut, nobody is told that its connections have ended.
    pub fn cut(&mut self, index: usize) {
        self.set_link(index, "down");
        self.end_service(index, Signal::KILL);
        in_network(index, || self.hosts[index].kill());
    }

    /// These hosts die at once, and boot together after this time.
    pub fn cut_power(&mut self, hosts: Range<usize>, time: Duration) {
        // No host may hear of another's end.
        for index in hosts.clone() {
            self.set_link(index, "down");
        }
        for index in hosts.clone() {
            self.cut(index);
        }
        let_pass(time);

        // No node is ready before a majority runs.
        for index in hosts.clone() {
            self.set_link(index, "up");
            in_network(index, || self.hosts[index].spawn());
        }
        for index in hosts {
            self.hosts[index].wait_for_log("ready {");
            self.start_service(index);
        }
    }

    pub fn boot(&mut self, index: usize) {
        self.set_link(index, "up");
        in_network(index, || self.hosts[index].start());
        self.start_service(index);
        self.hosts[index].ok("status --wait-clean 60");
    }
}
