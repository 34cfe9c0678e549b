//! The year of an ordinary cluster: three hosts with four disks each, 70 % full and with default settings, go through all that such a
//! cluster meets in a year. The administrator gives only the manual's commands. Clients may wait, but get no error and lose nothing,
//! and each event ends with `health ok`.
//!
//! `DRYSTONE_ORDINARY_EVENTS=switch,power` runs only the events of these names.

mod backups;
mod events;
mod media;
mod site;
mod workload;

use site::Site;
use support_os::deadline::Stopwatch;
use testbed_system::hosts::isolated;
use workload::{CLIENT_NAMES, Workload};

const EVENTS_VARIABLE: &str = "DRYSTONE_ORDINARY_EVENTS";

type Event = fn(&mut Site, &Workload);

/// The first backup is a full one. The later ones build on a snapshot that has been through the events in between.
const YEAR: [(&str, Event); 10] = [
    ("backup", backups::back_up_everything),
    ("reboot-1", |site, _| events::reboot(site, 0)),
    ("reboot-2", |site, _| events::reboot(site, 1)),
    ("reboot-3", |site, _| events::reboot(site, 2)),
    ("drive", |site, _| events::lose_and_replace_drive(site)),
    ("backup", backups::back_up_everything),
    ("switch", |site, _| events::restart_switch(site)),
    ("power", |site, _| events::cut_power(site)),
    ("new-host", |site, _| events::add_host(site)),
    ("backup", backups::back_up_everything),
];

fn chosen_events() -> Vec<(&'static str, Event)> {
    let Ok(chosen) = std::env::var(EVENTS_VARIABLE) else { return YEAR.to_vec() };

    let find = |wanted| {
        let event = YEAR.into_iter().find(|(name, _)| *name == wanted);
        event.unwrap_or_else(|| panic!("{EVENTS_VARIABLE}: there is no event '{wanted}'"))
    };
    chosen.split(',').map(find).collect()
}

/// Standard output is held back until the test has ended, so the table grows on standard error.
fn print_row(event: &str, took: &str, waits: [impl std::fmt::Display; CLIENT_NAMES.len()]) {
    let waits = waits.map(|wait| format!("{wait:>10}"));
    eprintln!("{event:<10}{took:>8}{}", waits.concat());
}

#[test]
#[ignore = "it measures time: `make nightly PARTS=year` runs it alone"]
fn a_year_of_an_ordinary_cluster_gives_no_client_an_error() {
    isolated(|| {
        let events = chosen_events();
        let mut site = Site::install();
        let workload = Workload::start(&site);
        site.fill();
        eprint!("{}", site.wait_until_healthy());
        workload.longest_waits();

        eprintln!("The longest wait of each client:");
        print_row("event", "took", CLIENT_NAMES);
        for (name, event) in events {
            let watch = Stopwatch::start();
            event(&mut site, &workload);
            site.wait_until_healthy();

            let waits = workload.longest_waits().map(|wait| format!("{:.2} s", wait.as_secs_f64()));
            print_row(name, &format!("{} s", watch.elapsed().as_secs()), waits);
        }

        workload.finish(&site);
        site.verify();
        eprint!("{}", site.wait_until_healthy());
    });
}
