//! The drill of a lost site, by the manual's commands, between closed clusters of three hosts with the manual's addresses.
//!
//! `clients.sh` plays two tenants. The main site is erased while PostgreSQL commits to it. At the backup site the database must be
//! whole, and the same credentials must get the same answers and the same refusals. Then everything goes back to a new main site.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use testbed_system::hosts::{Host, assert_says, isolated, run};
use testbed_system::pages::{read, section};
use testbed_system::sites::{Place, commands_of};
use testbed_system::{binary, said, temp_dir, wait_until};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/nightly/sites/clients.sh");
const MAIN_NETWORK: &str = "10.0.0";
const BACKUP_NETWORK: &str = "10.0.1";
const DISK_MEBIBYTES: u64 = 2048;
/// The commits that PostgreSQL makes between two events.
const COMMITS: u64 = 200;

/// Dropping it kills its nodes and services, and removes their disks.
struct Site {
    hosts: [Host; 3],
    services: Vec<Child>,
}

impl Site {
    fn install(network: &str, master_key: &Path) -> Self {
        let mut token = String::new();
        let hosts = [1, 2, 3].map(|number| {
            let mut host = Host::new(number);
            host.address = format!("{network}.{number}");
            host.blank("a", DISK_MEBIBYTES);
            match number {
                1 => token = host.create("--disk a --closed"),
                _ => drop(host.ok(&host.setup(&format!("join {network}.1 --token {token} --disk a")))),
            }
            host.start();
            host
        });
        wait_until("three voters", || hosts.iter().all(|host| host.voters() == [1, 2, 3]));
        hosts[0].ok("pool create ssd --copies 3 --pgs 16");
        hosts[0].ok("status --wait-clean 2m");

        let serve = |host: &Host| {
            let Host { name, address, .. } = host;
            let places = format!("--nfs {address}:2049 --portmap {address}:111 --s3 {address} --api none");
            let mut command = host.command(&format!("serve -v --host {name} {places} --s3-master-key"));
            let log = File::create(host.path("serve.log")).unwrap();
            command.arg(master_key).stdout(Stdio::null()).stderr(log).spawn().unwrap()
        };
        Self { services: hosts.iter().map(serve).collect(), hosts }
    }

    fn await_health(&self) {
        wait_until("health ok", || self.hosts[0].json("status")["health"] == "ok");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let status = self.hosts[0].command("status").output().unwrap();
            eprintln!("{}", String::from_utf8_lossy(&status.stdout));
        }
        for service in &mut self.services {
            let _ = service.kill().and_then(|()| service.wait());
        }
    }
}

/// Calls a function of the script in `dir`, with the clients pointed at a site. Returns what it has printed.
#[track_caller]
fn clients(dir: &Path, site: &Site, step: &str) -> String {
    let host = &site.hosts[0];
    let programs = binary().with_file_name("");

    let mut command = Command::new("timeout");
    command.args(["300", "bash", SCRIPT]).args(step.split(' ')).current_dir(dir).stdin(Stdio::null());
    command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", programs.display()));
    command.env("ADDRESS", &host.address).env("ADMIN_CONFIG", host.path("node.toml"));

    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    assert!(output.status.success(), "{step}: {printed}\n{}", said(&output));
    printed
}

/// Runs the commands of a section of the manual in `dir`. `main` is `None` while that site is gone.
fn follow(page: &str, heading: &str, dir: &Path, main: Option<&Site>, backup: &Site) {
    for (place, line) in commands_of(section(&read(page), heading)) {
        let site = if place == Place::Main { main.unwrap() } else { backup };
        let output = site.hosts[0].command(&line).current_dir(dir).output().unwrap();
        eprintln!("{place:?}$ drystone {line}\n{}{}", String::from_utf8_lossy(&output.stdout), said(&output));
        assert!(output.status.success());
    }
}

#[test]
#[ignore = "it needs root, FUSE, loop devices and PostgreSQL"]
fn a_second_site_takes_over_from_an_erased_one_and_gives_everything_back() {
    const BACKUPS: &str = "docs/backup/jobs.md";
    const LOST_SITE: &str = "docs/backup/lost-site.md";

    isolated(|| {
        run("mount -t tmpfs none /run");
        run("ip address add 10.0.0.254/16 dev lo");
        let dir = temp_dir();
        let dir = dir.path();
        let master_key = dir.join("s3-master.key");
        run(&format!("{} s3 master-key create {}", binary().display(), master_key.display()));

        let commits = |site: &Site, step: &str| clients(dir, site, step).parse::<u64>().unwrap();
        let await_commits = |site: &Site| commits(site, &format!("await_commits {COMMITS}"));

        let main = Site::install(MAIN_NETWORK, &master_key);
        let backup = Site::install(BACKUP_NETWORK, &master_key);
        clients(dir, &main, "create_tenants");
        clients(dir, &main, "create_database");
        clients(dir, &main, "store first");
        let answers = clients(dir, &main, "ask first");
        eprintln!("{answers}");

        clients(dir, &main, "start_load");
        follow(BACKUPS, "Setting up", dir, Some(&main), &backup);
        let committed = await_commits(&main);
        backup.hosts[0].ok("backup run main");
        follow(BACKUPS, "Trying the backups", dir, Some(&main), &backup);
        for site in [&main, &backup] {
            site.await_health();
            assert_says(&site.hosts[0].ok("status"), "6 images, the oldest backup is");
        }

        await_commits(&main);
        drop(main);
        clients(dir, &backup, "crash_database");

        follow(LOST_SITE, "Taking over", dir, None, &backup);
        assert_eq!(clients(dir, &backup, "ask first"), answers);
        clients(dir, &backup, "start_database");
        let recovered = commits(&backup, "check_database");
        eprintln!("{committed} commits came before the last run, and {recovered} are at the backup site");
        assert!(recovered >= committed);

        clients(dir, &backup, "start_load");
        let main = Site::install(MAIN_NETWORK, &master_key);
        follow(LOST_SITE, "When the main site is gone for good", dir, Some(&main), &backup);
        await_commits(&backup);
        clients(dir, &backup, "store second");
        let committed = commits(&backup, "stop_database");

        follow(LOST_SITE, "Changing sites without a loss", dir, Some(&main), &backup);
        for generation in ["first", "second"] {
            assert_eq!(clients(dir, &main, &format!("ask {generation}")), answers);
        }
        clients(dir, &main, "start_database");
        assert_eq!(commits(&main, "check_database"), committed);
        eprintln!("all {committed} commits are back at the main site");

        clients(dir, &main, "stop_database");
        backup.hosts[0].ok("backup run main");
        for site in [&main, &backup] {
            site.await_health();
        }
    });
}
