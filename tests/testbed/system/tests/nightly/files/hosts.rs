//! Hosts that die, and links that fail, under clients with locks.

use super::clients::Clients;
use crate::network::Network;
use rustix::process::Signal;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use testbed_system::files::mounted::Mounted;
use testbed_system::hosts::{isolated, run};
use testbed_system::{pattern, wait_until};

const DEATH_PAUSE_MAX: Duration = Duration::from_secs(5);
const UPGRADE_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Each host dies in its turn, so one of them leads the metadata too.
#[test]
#[ignore = "it measures time: `make nightly PARTS=files` runs it alone"]
fn clients_with_locks_pause_briefly_when_the_host_with_leader_and_address_dies() {
    isolated(|| {
        let mut network = Network::start();
        let mount = network.mount();
        let clients = Clients::start(&mount);
        let (mut deaths, mut upgrades) = (Vec::new(), Vec::new());
        for index in 0..3 {
            let others = [(index + 1) % 3, (index + 2) % 3];
            for other in others {
                network.end_service(other, Signal::TERM);
                upgrades.push(clients.go_on());
            }
            assert_eq!([network.leader(), network.holder()], [index; 2]);
            others.into_iter().for_each(|other| network.start_service(other));
            network.cut(index);
            deaths.push(clients.go_on());
            assert_ne!(network.holder(), index);
            network.boot(index);
            clients.go_on();
        }
        clients.end(&mount);
        network.hosts[0].ok("fs check home");
        println!("pauses by FUSE, NFS and NFS: {deaths:?} at a death, {upgrades:?} when a service stops");
        assert!(deaths.concat().iter().all(|pause| *pause <= DEATH_PAUSE_MAX));
        assert!(upgrades.concat().iter().all(|pause| *pause <= UPGRADE_PAUSE_MAX));
    });
}

/// fsx and the clients with locks see nothing wrong in any round.
fn endures(rounds: usize, harm: impl Fn(&mut Network, &Clients, usize)) {
    isolated(|| {
        let mut network = Network::start();
        let mount = network.mount();
        let (clients, file) = (Clients::start(&mount), mount.at("fsx"));
        let mut fsx = Command::new("fsx");
        let mut fsx = fsx
            .args(["-S", "1", "-P"])
            .arg(network.hosts[0].path(""))
            .arg(&file)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let changed = || std::fs::metadata(&file).and_then(|stat| stat.modified()).ok();
        for round in 0..rounds {
            harm(&mut network, &clients, round);
            clients.go_on();
            let before = changed();
            wait_until("fsx to continue", || {
                assert_eq!(fsx.try_wait().unwrap(), None, "fsx has ended in round {round}");
                changed() != before
            });
        }
        fsx.kill().and_then(|()| fsx.wait()).unwrap();
        clients.end(&mount);
        network.hosts[0].ok("fs check home");
    });
}

#[test]
fn fsx_and_locks_endure_a_hundred_failovers() {
    endures(100, |network, clients, round| {
        let leader = network.leader();
        network.end_service(leader, if round % 4 == 3 { Signal::TERM } else { Signal::KILL });
        clients.go_on();
        network.start_service(leader);
    });
}

/// For less than a lease, for about as long, and for longer.
#[test]
fn fsx_and_locks_endure_links_that_flap() {
    endures(12, |network, _, round| {
        let index = if round % 2 == 0 { network.leader() } else { network.holder() };
        for (state, ms) in [("down", [300, 1200, 1900, 2300, 3000, 5000][round / 2]), ("up", 400)].repeat(2) {
            network.set_link(index, state);
            std::thread::park_timeout(Duration::from_millis(ms));
        }
    });
}

/// The mount reaches the leader, but no node's data.
#[test]
fn a_mount_serves_names_while_its_data_waits() {
    isolated(|| {
        let network = Network::start();
        let (mount, bytes) = (network.mount(), &pattern(1, 1 << 20));
        let make = |mount: &Mounted, name: &str| {
            File::options().write(true).create(true).truncate(false).open(mount.at(name))
        };
        let files = Vec::from_iter((0..16).map(|number| make(&mount, &number.to_string()).unwrap()));
        run("ip rule add ipproto tcp dport 7710 blackhole");
        std::thread::scope(|scope| {
            let (tell, told) = std::sync::mpsc::channel();
            let writers = Vec::from_iter(files.iter().map(|file| {
                let tell = tell.clone();
                scope.spawn(move || {
                    tell.send(rustix::thread::gettid().as_raw_nonzero()).unwrap();
                    file.write_all_at(bytes, 0).unwrap();
                })
            }));
            for id in told.iter().take(files.len()) {
                let place = || std::fs::read_to_string(format!("/proc/{id}/wchan")).unwrap();
                wait_until("a write", || {
                    ["request_wait_answer", "fuse"].iter().any(|name| place().contains(name))
                });
            }
            let script = "mkdir dir; echo small > dir/a; mv dir/a dir/b; rm -r dir; ls -l | grep -c '^-'";
            let names =
                Command::new("timeout").args(["60", "sh", "-ec", script]).current_dir(&mount.path).output();
            let has_written = writers.iter().any(|writer| writer.is_finished());
            run("ip rule del ipproto tcp dport 7710 blackhole");
            assert_eq!((&names.unwrap().stdout[..], has_written), (&b"16\n"[..], false));
        });
        assert!((0..16).all(|number| std::fs::read(mount.at(number.to_string())).unwrap() == *bytes));
    });
}
