//! Nodes with many cores, and their clients. The limits on open files are scaled down with the number of cores.

#![allow(clippy::disallowed_methods, reason = "these tests take ports and descriptors")]

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use testbed_system::fio::engine;
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::wait_until;

const CLUSTER: &str = "127.0.0.1:7700";
const CORES: u64 = 16;
const READS: [&str; 7] =
    ["--thread", "--image=i", "--bs=4k", "--iodepth=8", "--rw=randread", "--norandommap", "--number_ios=300"];

/// For this process and its further children.
fn set_soft_limit(files: u64) {
    setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..getrlimit(Resource::Nofile) }).unwrap();
}

fn start_host(cores: u64) -> Host {
    let mut host = Host::new(1);
    host.blank("a", 8192);
    host.blank("b", 8192);
    host.create(&format!("--disk a --disk b --slices {} --set spin_us=0", cores.next_power_of_two() / 2));
    host.edit("cores = 1", &format!("cores = {cores}"));
    host.edit("buffer_bytes = '16M'", "buffer_bytes = '8M'");
    host.start();
    host
}

fn host_with_image() -> Host {
    let host = start_host(CORES);
    host.ok("pool create p --copies 2 --failure-domain disk --pgs 32");
    host.ok("status --wait-clean 60");
    host.ok("image create i --size 100G --pool p");
    host
}

#[test]
fn a_node_raises_its_limit_on_open_files() {
    isolated(|| {
        set_soft_limit(4 * CORES);
        assert!(!host_with_image().text("log").contains("open files"));
    });
}

#[test]
fn the_library_raises_the_soft_limit_and_names_the_hard_one() {
    isolated(|| {
        let host = host_with_image();
        let fio = |limits: &str| {
            let mut command = std::process::Command::new("prlimit");
            command.arg(format!("--nofile={limits}")).args(["fio", "--name=t"]);
            command
                .arg(format!("--ioengine=external:{}", engine().display()))
                .arg(format!("--cluster={CLUSTER}"));
            command.args(READS);
            command
                .stderr(std::fs::File::options().create(true).append(true).open(host.path("said")).unwrap());
            command.spawn().unwrap()
        };

        let mut raising = fio("16:");
        wait_until("the reads to end", || raising.try_wait().unwrap().is_some());
        assert!(raising.wait().unwrap().success(), "{}", host.text("said"));
        assert!(!host.text("said").contains("open files"));

        let mut limited = fio("16:16");
        wait_until("fio to name the limit", || host.text("said").contains("limit of 16 open files"));
        limited.kill().unwrap();
        limited.wait().unwrap();
    });
}

#[test]
fn the_library_leaves_its_program_the_descriptors_that_select_can_take() {
    isolated(|| {
        set_soft_limit(1024);
        let open = || {
            let socket = || Ok(std::net::UdpSocket::bind("127.0.0.1:0").unwrap().into());
            reactor::backend::open_files::open_socket(socket).unwrap()
        };

        let _few = Vec::from_iter((0..100).map(|_| open()));
        assert_eq!(getrlimit(Resource::Nofile).current, Some(1024));

        let _many = Vec::from_iter((0..1500).map(|_| open()));
        assert_eq!(TcpListener::bind("127.0.0.1:0").unwrap().as_raw_fd(), 512);
    });
}

#[test]
fn a_node_with_72_cores_starts_beside_the_hosts_other_services() {
    isolated(|| {
        let _services = [7781, 7782, 7783, 7784].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
        assert_says(&start_host(72).ok("meta get /nodes/"), "127.0.0.1:7901");
    });
}
