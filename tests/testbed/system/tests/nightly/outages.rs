//! An outage makes programs wait, and nothing else. PostgreSQL runs on every way into a cluster at once, with the default settings and
//! the manual's commands, while the cluster loses its quorum, is switched off, and is cut off from the client's host.
//!
//! No statement may fail, no server or kernel may log an error, every server must commit again after each outage, and every
//! acknowledged row must be there after a crash and a new mount.
//!
//! `DRYSTONE_OUTAGE_SECONDS` sets the length of each outage, and `DRYSTONE_OUTAGES=quorum,cable` runs only those of these names.

mod client_host;
mod database;

use crate::network::{Network, let_pass};
use client_host::{ClientHost, WAYS};
use database::Database;
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_system::hosts::{in_network, isolated};

const LENGTH_VARIABLE: &str = "DRYSTONE_OUTAGE_SECONDS";
const OUTAGES_VARIABLE: &str = "DRYSTONE_OUTAGES";
const DEFAULT_SECONDS: u64 = 240;
/// How long after an outage the servers may take to commit again. TCP and NFS back off for minutes.
const RECOVERY_LIMIT: Duration = Duration::from_secs(300);
const CLUSTER_HOSTS: usize = 3;
const DISK_MEBIBYTES: u64 = 2048;

type Outage = fn(&mut Network, Duration);

const OUTAGES: [(&str, Outage); 3] = [("quorum", lose_quorum), ("power", cut_power), ("cable", pull_cable)];

/// Two of the three nodes are killed. All services run on.
fn lose_quorum(network: &mut Network, length: Duration) {
    for (index, host) in network.hosts.iter_mut().enumerate().take(CLUSTER_HOSTS).skip(1) {
        in_network(index, || host.kill());
    }
    let_pass(length);

    for (index, host) in network.hosts.iter_mut().enumerate().take(CLUSTER_HOSTS).skip(1) {
        in_network(index, || host.start());
    }
}

/// All nodes and services are killed. The client's host stays up.
fn cut_power(network: &mut Network, length: Duration) {
    network.cut_power(0..CLUSTER_HOSTS, length);
}

/// The client's host is cut off while the cluster runs.
fn pull_cable(network: &mut Network, length: Duration) {
    network.set_link(client_host::INDEX, "down");
    let_pass(length);
    network.set_link(client_host::INDEX, "up");
}

fn chosen_outages() -> Vec<(&'static str, Outage)> {
    let Ok(chosen) = std::env::var(OUTAGES_VARIABLE) else { return OUTAGES.to_vec() };

    let find = |wanted| {
        let outage = OUTAGES.into_iter().find(|(name, _)| *name == wanted);
        outage.unwrap_or_else(|| panic!("{OUTAGES_VARIABLE}: there is no outage '{wanted}'"))
    };
    chosen.split(',').map(find).collect()
}

fn chosen_length() -> Duration {
    let chosen = std::env::var(LENGTH_VARIABLE).map(|text| text.parse().expect(LENGTH_VARIABLE));
    Duration::from_secs(chosen.unwrap_or(DEFAULT_SECONDS))
}

fn install_cluster() -> Network {
    let mut network = Network::found_cluster(|host| {
        host.use_defaults();
        host.blank("a", DISK_MEBIBYTES);
    });

    for line in
        ["pool create ssd --copies 3", "cluster service-address 192.0.2.50/24", "status --wait-clean 2m"]
    {
        network.hosts[0].ok(line);
    }
    (0..CLUSTER_HOSTS).for_each(|index| network.start_service(index));
    network
}

/// Standard output is held back until the test has ended, so the table grows on standard error.
fn print_row(first: &str, cells: impl IntoIterator<Item = String>) {
    let cells = Vec::from_iter(cells.into_iter().map(|cell| format!("{cell:>11}")));
    eprintln!("{first:<8}{}", cells.concat());
}

/// Judges each server that has not failed yet, and prints a row. A failure stops no other server, so that one run shows all.
fn judge_all(
    row: &str,
    databases: &mut [Database<'_>],
    judge: impl Fn(&mut Database<'_>) -> Result<String, String>,
) {
    let cell_of = |database: &mut Database<'_>| {
        if database.failure.is_some() {
            return "-".to_owned();
        }

        judge(database).unwrap_or_else(|why| {
            database.failure = Some(format!("{}, in '{row}': {why}", database.way.name));
            "FAILED".to_owned()
        })
    };
    print_row(row, databases.iter_mut().map(cell_of));
}

/// The longest wait since the last call, which must be at least `least_wait`.
fn judge_recovery(
    database: &Database<'_>,
    deadline: Deadline,
    least_wait: Duration,
) -> Result<String, String> {
    database.wait_for_commits(deadline)?;
    database.checkpoint()?;
    database.check_log()?;

    let wait = database.take_longest_wait();
    if wait < least_wait {
        return Err(format!(
            "no commit has waited longer than {wait:?}, so the outage has missed this server"
        ));
    }
    Ok(format!("{:.1} s", wait.as_secs_f64()))
}

#[test]
#[ignore = "it takes a quarter of an hour, and boots the guest: `make nightly PARTS=outages` runs it"]
fn postgres_waits_out_each_outage_on_every_way_in() {
    isolated(|| {
        let outages = chosen_outages();
        let length = chosen_length();

        let mut network = install_cluster();
        let client = ClientHost::install(&mut network);
        let mut databases = WAYS.map(|way| Database::start(&client, way));

        eprintln!("The longest wait for a commit, in outages of {} s:", length.as_secs());
        print_row("", WAYS.map(|way| way.name.to_owned()));
        let deadline = Deadline::after(RECOVERY_LIMIT);
        judge_all("before", &mut databases, |database| judge_recovery(database, deadline, Duration::ZERO));

        for (name, outage) in outages {
            outage(&mut network, length);

            let deadline = Deadline::after(RECOVERY_LIMIT);
            judge_all(name, &mut databases, |database| judge_recovery(database, deadline, length / 2));
            network.hosts[0].ok("status --wait-clean 5m");
        }
        judge_all("rows", &mut databases, |database| database.audit().map(|rows| rows.to_string()));

        let mut failures = Vec::from_iter(databases.iter().filter_map(|database| database.failure.clone()));
        failures.extend(client.kernel_errors());
        assert!(failures.is_empty(), "{}\nThe logs are in {}", failures.join("\n"), client.logs.display());
    });
}
