//! Hard disks with an SSD in front, with files for both.

use serde_json::Value;
use std::os::unix::fs::FileExt;
use testbed_system::clients::Clients;
use testbed_system::disk_rig::{Loop, need_mounts};
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::{failure, pattern, sparse_copy, use_short_leases, wait_until};

const IMAGE_BYTES: u64 = 24 << 20;
/// An SSD of this many MiB has room for two shares and no more.
const SSD_MIB: u64 = 34;
const FAST: &str = "--fast ssd --fast-size 16M";

fn host(number: u8) -> Host {
    let host = Host::new(number);
    ["a", "b", "c", "d"].iter().for_each(|disk| host.blank(disk, 96));
    host.blank("ssd", SSD_MIB);
    host
}

/// The disks that have shares, by first byte.
fn shares(host: &Host, ssd: &str) -> Vec<Value> {
    host.json(&format!("disk info {ssd}"))[0]["shares"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["disk"].clone())
        .collect()
}

fn identity(host: &Host, disk: &str) -> Value {
    host.json(&format!("disk info {disk}"))[0]["disk"].clone()
}

/// Image `i` in a pool of this many copies.
fn fill(host: &Host, copies: u8) -> Vec<u8> {
    host.ok(&format!("pool create p --copies {copies} --min-copies 1 --pgs 8"));
    host.settle();
    let bytes = pattern(5, IMAGE_BYTES as usize);
    std::fs::write(host.path("source"), &bytes).unwrap();
    host.ok("image import source i --pool p");
    bytes
}

fn assert_holds(host: &Host, bytes: &[u8]) {
    let _ = std::fs::remove_file(host.path("out"));
    host.ok("image export i out");
    assert!(std::fs::read(host.path("out")).unwrap() == bytes, "the image does not read as written");
}

/// Two hosts with a copy each; the second has two disks behind its SSD.
fn two_hosts() -> (Host, Host, Vec<u8>) {
    let (mut first, mut second) = (host(1), host(2));
    let token = first.create(&format!("--voters 1 --disk a {FAST}"));
    first.start();
    second.ok(&second.join(&token, &format!("--disk a {FAST}")));
    second.start();
    second.ok(&format!("disk add b {FAST} --yes"));
    let bytes = fill(&first, 2);
    (first, second, bytes)
}

#[test]
fn what_cannot_be_a_pair_is_refused_and_nothing_is_written() {
    let host = host(1);
    let prepare = |words: &str| format!("disk prepare --cluster-id {:032x} {words}", 7);
    host.blank("other", SSD_MIB);
    host.blank("foreign", SSD_MIB);
    let foreign = std::fs::OpenOptions::new().write(true).open(host.path("foreign")).unwrap();
    foreign.write_all_at(b"\x53\xef", 1080).unwrap();
    host.refuses(&prepare("a --fast a"), "cannot be the SSD in front of itself");
    host.refuses(&prepare("a --fast nowhere"), "nowhere does not exist");
    host.refuses(&prepare("a --fast foreign"), "ext4 at byte 1080");
    host.refuses(&prepare("a --fast ssd --fast-size 1M"), "at least 16 MiB");
    host.refuses(&prepare("a --fast ssd --fast-size 1T"), "33 MiB left");
    ["a", "ssd"].iter().for_each(|disk| host.refuses(&format!("disk info {disk}"), "blank"));

    assert_says(&host.ok(&prepare(&format!("a b {FAST}"))), "1 slice, behind 16");
    assert_says(&host.ok(&prepare(&format!("a {FAST}"))), "nothing changed");
    assert_eq!(shares(&host, "ssd"), ["a", "b"].map(|disk| identity(&host, disk)));
    host.refuses(&prepare(&format!("c {FAST}")), "1 MiB left");
    host.refuses(&prepare("ssd"), "in front of 2 disks");
    host.ok(&prepare("c --fast other"));
    host.refuses(&prepare("a --fast other"), "it belongs behind SSD");
    host.refuses("disk check a --fast other", "it belongs behind SSD");
    host.refuses(&prepare("d --fast c"), "it is Drystone disk");

    // A disk that is prepared again gives its share back, and leaves the other one alone.
    host.ok(&prepare(&format!("a {FAST} --overwrite")));
    assert_eq!(shares(&host, "ssd"), ["a", "b"].map(|disk| identity(&host, disk)));
    let ssd = std::fs::OpenOptions::new().write(true).open(host.path("ssd")).unwrap();
    ssd.write_all_at(b"x", 200).unwrap();
    assert_says(&host.ok("disk check b --repair"), "repaired: the SSD's table, copy 0");
    assert_says(&host.ok("disk check b"), "nothing wrong");
    std::fs::rename(host.path("other"), host.path("ssd")).unwrap();
    host.refuses("disk check b", "the SSD in front of it is missing");
    assert_says(&host.ok("disk check c"), "nothing wrong");
}

#[test]
fn pairs_lose_nothing_to_kills_and_an_older_hard_disk_does_not_serve() {
    use_short_leases();
    isolated(|| {
        let mut host = host(1);
        host.create(&format!("--voters 1 --disk a {FAST}"));
        host.start();
        sparse_copy(host.path("a"), host.path("older"));
        let mut bytes = fill(&host, 1);
        let clients = Clients::start(&["127.0.0.1:7700".parse().unwrap()], 4, IMAGE_BYTES);
        for (from, to) in [("ssd", "renamed"), ("renamed", "ssd")] {
            clients.more(400);
            host.kill();
            std::fs::rename(host.path(from), host.path(to)).unwrap();
            host.start();
        }
        clients.more(100);
        for (block, seed) in clients.finish() {
            bytes[block as usize * 4096..][..4096].copy_from_slice(&pattern(seed, 4096));
        }
        assert_holds(&host, &bytes);
        wait_until("the catalogue", || {
            let catalogue = node::metadata_backup::read_catalogue(&host.path("a")).unwrap();
            let is_whole = |image: placement::Image| image.state() == placement::ImageState::Ready;
            catalogue.is_some_and(|it| {
                it.keys.values().any(|value| serde_json::from_str(value).is_ok_and(is_whole))
            })
        });
        host.kill();
        host.ok("disk check a --data --repair");
        host.ok("disk rescue a ssd --image i --to rescued");
        assert!(std::fs::read(host.path("rescued")).unwrap() == bytes, "the rescued image differs");

        std::fs::rename(host.path("a"), host.path("newest")).unwrap();
        std::fs::rename(host.path("older"), host.path("a")).unwrap();
        host.spawn();
        host.wait_for_log("the hard disk is an older copy");
        host.kill();
        std::fs::rename(host.path("newest"), host.path("a")).unwrap();
        std::fs::remove_file(host.path("var/meta")).unwrap();
        let _ = std::fs::remove_dir_all(host.path("var/backups"));
        host.ok("meta rebuild --config node.toml --yes");
        host.start();
        host.settle();
        assert_holds(&host, &bytes);
    });
}

#[test]
fn one_hard_disk_behind_a_shared_ssd_is_replaced_alone() {
    use_short_leases();
    isolated(|| {
        let (mut first, second, bytes) = two_hosts();
        let disks = first.json("disk ls");
        let behind = |node: u64| disks.as_array().unwrap().iter().filter(move |disk| disk["node"] == node);
        let ssd = second.json("disk info ssd")[0]["ssd"].clone();
        assert_eq!(behind(2).map(|disk| &disk["behind"]).collect::<Vec<_>>(), [&ssd, &ssd]);
        second.refuses(&format!("disk add c {FAST} --yes"), "1 MiB left");
        let old = identity(&second, "a");
        let plan = second
            .ok(&format!("disk replace {} c {FAST} --overwrite --force --dry-run", old.as_str().unwrap()));
        assert!(!plan.contains("no data moves") && !plan.contains("on that is destroyed"), "{plan}");
        second.ok(&format!("disk replace {} c {FAST} --force --yes", old.as_str().unwrap()));
        assert_eq!(shares(&second, "ssd"), ["c", "b"].map(|disk| identity(&second, disk)));
        second.refuses("disk check a", "another process");
        wait_until("the old disk to be forgotten", || !first.ok("disk ls").contains(old.as_str().unwrap()));
        first.settle();
        assert_holds(&first, &bytes);
        first.kill();
        let mut second = second;
        second.kill();
        second.refuses("disk check a", "no share for it");
        second.ok("disk rescue b c --image i --to rescued");
        assert!(std::fs::read(second.path("rescued")).unwrap() == bytes, "the second host lacks something");
    });
}

#[test]
fn a_hard_disk_that_was_missing_at_the_start_passes_its_share_on() {
    use_short_leases();
    isolated(|| {
        let (first, mut second, bytes) = two_hosts();
        let old = identity(&second, "a");
        second.kill();
        std::fs::remove_file(second.path("a")).unwrap();
        second.start();
        first.wait_for_status("is not there");
        second.ok(&format!("disk replace {} c {FAST} --yes", old.as_str().unwrap()));
        assert_eq!(shares(&second, "ssd"), ["c", "b"].map(|disk| identity(&second, disk)));
        first.settle();
        assert_holds(&first, &bytes);
    });
}

#[test]
fn a_lost_ssd_takes_its_disks_out_and_does_not_block_its_successor() {
    use_short_leases();
    isolated(|| {
        let (first, mut second, bytes) = two_hosts();
        let old = ["a", "b"].map(|disk| identity(&second, disk));
        second.kill();
        std::fs::create_dir(second.path("drawer")).unwrap();
        std::fs::rename(second.path("ssd"), second.path("drawer/ssd")).unwrap();
        second.start();
        first.wait_for_status("the SSD in front of it is missing");
        // It comes late, and both disks serve again.
        std::fs::rename(second.path("drawer/ssd"), second.path("ssd")).unwrap();
        wait_until("both disks", || !first.ok("status").contains("SSD"));
        first.settle();

        second.kill();
        second.blank("ssd", SSD_MIB);
        second.start();
        first.wait_for_status("the SSD in front of it is missing");
        assert_holds(&first, &bytes);
        wait_until("both disks to name their SSD", || {
            first.ok("disk ls").matches("FAILED: the SSD in front of it is missing").count() == 2
        });
        let hint = format!("{} --fast SSD --overwrite", second.path("a").display());
        for subject in ["node 2", "slow"] {
            let said = first.ok(&format!("explain {subject}"));
            assert!(said.contains(&hint) && !said.contains("is not there"), "{said}");
        }
        for (old, disk) in old.iter().zip(["a", "b"]) {
            second.ok(&format!("disk replace {} {disk} {FAST} --overwrite --yes", old.as_str().unwrap()));
        }
        assert_eq!(shares(&second, "ssd"), ["a", "b"].map(|disk| identity(&second, disk)));
        first.settle();
        assert_holds(&first, &bytes);
    });
}

/// A drive that is pulled has a size of zero. Nothing asks this one for anything: there is no pool, and disks are never probed.
#[test]
fn an_ssd_that_is_cut_short_is_named_by_its_idle_disks() {
    use_short_leases();
    isolated(|| {
        let mut host = host(1);
        host.create(&format!("--voters 1 --disk a --disk b {FAST}"));
        host.edit("[node]", "[node]\ndisk_probe = 0");
        host.start();
        wait_until("both disks to serve", || {
            let disks = host.json("disk ls");
            let serves = |disk: &&Value| disk["up"] == true && disk["opening_percent"].is_null();
            disks.as_array().unwrap().iter().filter(serves).count() == 2
        });

        let ssd = std::fs::OpenOptions::new().write(true).open(host.path("ssd")).unwrap();
        ssd.set_len(0).unwrap();
        host.wait_for_status("the SSD in front of it is gone, or has been cut short");
        // A file grows again by a write, so the second disk may find only that the table is lost.
        for disk in ["a", "b"] {
            let path = format!("disk {} ", host.path(disk).display());
            let names_ssd = |line: &str| line.contains(&path) && line.contains("the SSD in front of it");
            wait_until("each disk to name its SSD", || host.ok("status").lines().any(names_ssd));
        }
    });
}

#[test]
fn an_ssd_whose_table_is_wiped_is_noticed_protected_and_repaired() {
    use_short_leases();
    isolated(|| {
        let mut host = host(1);
        host.create(&format!("--voters 1 --disk a {FAST}"));
        host.start();
        let bytes = fill(&host, 1);
        let ssd = std::fs::OpenOptions::new().write(true).open(host.path("ssd")).unwrap();
        ssd.write_all_at(&vec![0; 1 << 20], 0).unwrap();
        host.wait_for_status("is failing: the SSD in front of it has lost its table of shares");
        assert_holds(&host, &bytes);

        host.kill();
        let cluster = host.json("disk info a")[0]["cluster"].as_str().unwrap().to_owned();
        host.refuses(&format!("disk prepare b --cluster-id {cluster} {FAST}"), "has lost their table");
        host.refuses("disk check a", "--repair --fast");

        host.ok("disk check a --repair --fast ssd");
        host.start();
        assert_holds(&host, &bytes);
    });
}

#[test]
fn adding_a_disk_says_whether_it_is_filled_and_a_dry_run_looks_at_its_ssd() {
    isolated(|| {
        let mut host = host(1);
        host.create("--voters 1 --disk a");
        host.start();
        host.ok("pool create p --copies 1 --pgs 8");
        wait_until("the pool's class", || host.json("pool ls")[0]["classes"][0] == "ssd");
        assert_says(&host.ok("disk add b --yes"), "is being filled");
        let said = host.ok(&format!("disk add c {FAST} --yes"));
        assert_says(&said, "stays empty, as no pool uses the disks of the class hdd");
        assert!(!said.contains("is being filled"), "{said}");
        let old = identity(&host, "c");
        for line in ["disk add d", &format!("disk replace {} d --force", old.as_str().unwrap())] {
            host.refuses(&format!("{line} --fast nowhere --dry-run"), "nowhere does not exist");
            host.refuses(&format!("{line} --fast d --dry-run"), "in front of itself");
        }
    });
}

#[test]
fn a_dry_run_refuses_an_ssd_that_is_not_there() {
    let cluster = testbed_system::TestCluster::start(1);
    let [disk, ssd] = ["new", "nowhere"].map(|name| cluster.dir.path().join(name).display().to_string());
    let said =
        cluster.fails(&["disk", "add", &disk, "--create", "1G", "--node", "1", "--fast", &ssd, "--dry-run"]);
    assert_says(&said, "nowhere does not exist");
}

#[test]
fn a_dry_run_refuses_the_disks_and_ssds_that_the_real_run_refuses() {
    isolated(|| {
        let mut host = host(1);
        host.create("--voters 1 --disk a");
        host.start();
        host.ok(&format!("disk add b {FAST} --yes"));
        host.blank("foreign", 96);
        let foreign = std::fs::OpenOptions::new().write(true).open(host.path("foreign")).unwrap();
        foreign.write_all_at(b"\x53\xef", 1080).unwrap();
        let error = |line: &str| {
            let said = failure(host.command(line));
            said[said.find("error: ").unwrap()..].to_owned()
        };
        let replace = format!("disk replace --force {}", identity(&host, "b").as_str().unwrap());
        for command in ["disk add", &replace] {
            for (flags, why) in [
                ("c --fast a --overwrite", "another process"),
                ("c --fast foreign", "ext4 at byte 1080"),
                ("c --fast ssd --fast-size 40M", "MiB left"),
                ("new --create 96M --fast ssd --fast-size 40M", "MiB left"),
                ("foreign", "ext4 at byte 1080"),
                ("nowhere", "does not exist"),
                ("nowhere/new --create 96M", "cannot create"),
            ] {
                let foreseen = error(&format!("{command} {flags} --dry-run"));
                assert_says(&foreseen, why);
                assert!(!host.path("new").exists());
                assert_eq!(foreseen, error(&format!("{command} {flags} --yes")));
                let _ = std::fs::remove_file(host.path("new"));
            }
            for flags in ["c", "new --create 96M"] {
                host.ok(&format!("{command} {flags} --dry-run"));
                host.ok(&format!("{command} {flags} {FAST} --dry-run"));
            }
        }
        host.refuses("disk add a --dry-run", "the same disk again");
        host.refuses("disk info c", "blank");
        assert!(!host.path("new").exists());
        assert_eq!(shares(&host, "ssd"), [identity(&host, "b")]);
    });
}

/// Drives may have other names after a boot, and a node's record has the old ones until its slices are open.
#[test]
fn the_metadata_is_copied_to_a_disk_whose_recorded_name_is_now_that_of_its_ssd() {
    isolated(|| {
        let mut host = host(1);
        host.create(&format!("--voters 1 --disk a {FAST}"));
        host.start();
        let mut record = host.json("meta get /nodes/")[0].take();
        record["value"]["disks"][0]["path"] = host.path("ssd").to_str().unwrap().into();
        host.ok(&format!("meta put {} {}", record["key"].as_str().unwrap(), record["value"]));
        host.ok("pool create p --copies 1 --pgs 8");
        wait_until("the pool on the disk", || {
            assert!(!host.text("log").contains("no new copy"));
            let copy = node::metadata_backup::read_catalogue(&host.path("a")).unwrap();
            copy.is_some_and(|copy| copy.keys.keys().any(|key| key.starts_with(placement::key::POOLS)))
        });
    });
}

#[test]
fn disks_on_loop_devices_keep_their_data_when_another_is_added_behind_their_ssd() {
    need_mounts();
    isolated(|| {
        let mut host = host(1);
        let ssd = Loop::new(&host.path("flash"), SSD_MIB << 20);
        let fast = format!("--fast {} --fast-size 16M", ssd.device.display());
        host.create(&format!("--voters 1 --disk a {fast}"));
        host.start();
        let bytes = fill(&host, 1);

        host.ok(&format!("disk add b {fast} --yes"));

        // A node that starts has only what is on its drives.
        host.stop();
        host.start();
        host.settle();
        assert_holds(&host, &bytes);
    });
}
