//! Keys, tenants and quotas at two closed sites.

use admin_cluster::cluster::Contact;
use drystone::{KeySource, OpenMode, blocking};
use placement::{Node, key};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use testbed_system::sending::{MIB, script, words};
use testbed_system::sites::{Sites, closed_site, create_job, points, serve};
use testbed_system::{TestCluster, failure, pattern, said, wait_until};

fn create_key(cluster: &TestCluster, name: &str, flags: &str) -> PathBuf {
    let file = cluster.dir.path().join(format!("{name}.key"));
    cluster.run(&format!("key create {name} {flags} --output {}", file.display()));
    file
}

fn with_key(cluster: &TestCluster, key: &Path, line: &str) -> std::process::Command {
    let mut command = cluster.command(&words(line));
    command.env("DRYSTONE_KEY_FILE", key);
    command
}

fn succeeds(cluster: &TestCluster, key: &Path, line: &str) -> bool {
    with_key(cluster, key, line).output().unwrap().status.success()
}

/// Returns the sites, the job's key, and the second site's secret.
fn closed_sites(flags: &str) -> (Sites, PathBuf, PathBuf) {
    let (first, _) = closed_site();
    let (second, secret) = closed_site();
    let key = create_key(&first, "offsite", "--role backup");
    create_job(&second, &first, &format!("--from-key-file {} {flags}", key.display()));
    (Sites { first, second }, key, secret)
}

#[test]
fn neither_site_has_a_key_that_could_harm_the_other() {
    let (sites, key, _) = closed_sites("--keep 9");
    let Sites { first, second } = &sites;
    first.import("a", &pattern(1, 8192));
    first.run("snap create a@own");
    let boss = create_key(first, "boss", "--role admin");
    sites.run();
    sites.assert_backed_up(&["a"]);

    for line in [
        "image rm a --yes",
        "snap rm a@own --yes",
        "snap create a@s",
        "image create b -p p -s 1M",
        "backup demote --yes",
    ] {
        assert!(failure(with_key(first, &key, line)).contains("may not"), "{line}");
    }
    let from = first.fleet.cluster_flag();
    second.refuses(
        &format!("backup create k --from {from} --from-key-file {}", boss.display()),
        "invalid",
        "role is not backup",
    );

    let foreign = create_key(second, "foreign", "--role backup");
    let refusal =
        second.fails(&words(&format!("backup create k --from {from} --from-key-file {}", foreign.display())));
    assert!(refusal.contains("--from-key-file") && !refusal.contains("DRYSTONE_KEY_FILE"), "{refusal}");

    // The source loses everything, and its last backups stay.
    first.run("image rm a --yes");
    assert_eq!(sites.run()["retired"][0], "a");
    second.run("trash restore a");
    assert_eq!(second.export("a"), pattern(1, 8192));

    first.run("image create b -p p -s 1M");
    sites.run();
    first.run("key replace-rights offsite --role monitor --yes");
    second.fails(&["backup", "run", "j"]);
    assert_eq!(points(second, "b").len(), 1);

    let watcher = create_key(second, "watcher", "--role monitor");
    let secret = std::fs::read_to_string(&key).unwrap();
    let seen = with_key(second, &watcher, "meta get /").output().unwrap();
    let seen = [
        said(&seen),
        String::from_utf8(seen.stdout).unwrap(),
        second.run("log"),
        second.run("--json backup ls"),
    ]
    .concat();
    assert!(
        seen.contains("/backups/jobs/j")
            && !seen.contains(secret.trim())
            && !seen.contains("/backup-secrets/")
    );

    second.run("backup promote j --force --yes");
    assert!(!succeeds(second, &boss, "image ls") && !succeeds(second, &key, "image ls"));
}

#[test]
fn keys_are_dormant_until_a_promotion_and_revocations_arrive_between_runs() {
    let (sites, _, secret) = closed_sites("--keep 9");
    let Sites { first, second } = sites;
    let [anna, bob, carl] =
        ["anna", "bob", "carl"].map(|name| create_key(&first, name, "--tenant --pool p --quota 1G"));
    for name in ["anna.vm", "bob.vm", "carl.vm"] {
        first.import(name, &pattern(1, 8192));
    }
    first.run("s3 create main --port none");
    second.run("backup run j");
    assert!(!succeeds(&second, &anna, "image ls"));

    script(&first, "key rm bob --yes; key edit carl --suspend --yes");
    let second = serve(second, Some(secret));
    wait_until("the revocations", || {
        let accounts = second.cluster.run("meta get /backup-secrets/accounts/j/carl");
        accounts.replace([' ', '\\'], "").contains("\"is_suspended\":true")
    });
    assert_eq!(points(&second.cluster, "anna.vm").len(), 1);

    // Suspended tenants are still backed up.
    assert_eq!(second.cluster.data("backup run j")["images"], 4);
    let plan = second.cluster.run("backup promote j --force --dry-run");
    assert!(plan.contains("access keys") && plan.contains("anna"), "{plan}");

    second.cluster.run("backup promote j --force --yes");
    assert!(succeeds(&second.cluster, &anna, "image export anna.vm -"));
    assert!(!succeeds(&second.cluster, &anna, "image export bob.vm -"));
    assert!(
        !succeeds(&second.cluster, &bob, "image ls")
            && !succeeds(&second.cluster, &carl, "image export carl.vm -")
    );
    assert!(second.cluster.run("--json key info anna").contains(&(1 << 30).to_string()));
}

#[test]
fn a_tenant_neither_removes_the_jobs_snapshot_nor_pays_for_it() {
    let (sites, ..) = closed_sites("--keep 9");
    let anna = create_key(&sites.first, "anna", "--tenant --pool p --quota 1G");
    sites.first.import("anna.vm", &pattern(1, MIB as usize));
    sites.run();

    let snapshot = points(&sites.second, "anna.vm").pop().unwrap();
    let refusal = failure(with_key(&sites.first, &anna, &format!("snap rm anna.vm@{snapshot} --yes")));
    assert!(refusal.contains("belongs to a backup job"), "{refusal}");
    assert!(sites.first.run("meta get /snapshots/").replace([' ', '\\'], "").contains("\"exempt\":true"));
}

#[test]
fn a_tenant_fits_its_quota_whatever_points_either_site_keeps() {
    let (sites, ..) = closed_sites("--keep 9");
    let Sites { first, second } = &sites;
    let anna = create_key(first, "anna", "--tenant --pool p --quota 6M --max-snapshots 1");
    first.run("image create anna.vm -p p -s 4M");
    let overwrite = |site: &TestCluster, seed: u64| {
        let options = drystone::Options::default();
        let client =
            blocking::Cluster::connect_with_key(&site.fleet.controls(), options, KeySource::file(&anna));
        let disk = client.unwrap().open("anna.vm", OpenMode::ReadWrite).unwrap();
        disk.write_at(0, &pattern(seed, 4 * MIB as usize)).unwrap();
    };
    let await_usage = |site: &TestCluster, bytes: u64| {
        wait_until("the usage", || site.data("usage")["keys"][0]["used"]["bytes"] == bytes);
    };
    for seed in 1..=3 {
        overwrite(first, seed);
        sites.run();
    }

    first.run("backup demote --yes --force");
    second.run("backup promote j --yes");
    await_usage(second, 4 * MIB);
    assert!(
        succeeds(second, &anna, "snap create anna.vm@own")
            && succeeds(second, &anna, "snap rm anna.vm@own --yes")
    );
    let point = points(second, "anna.vm").pop().unwrap();
    assert!(
        failure(with_key(second, &anna, &format!("snap rm anna.vm@{point} --yes"))).contains("backup job")
    );

    // The first site still knows the key and its quota.
    await_usage(first, 0);
    let key = create_key(second, "return", "--role backup");
    create_job(first, second, &format!("--from-key-file {} --keep 9", key.display()));
    for seed in 4..=5 {
        overwrite(second, seed);
        assert_eq!(first.data("backup run j")["data_bytes"], 4 * MIB);
    }
}

#[test]
fn a_tenant_that_is_over_its_quota_gets_all_its_images_back_and_then_its_quota() {
    let (sites, offsite, _) = closed_sites("--keep 9");
    let anna = create_key(&sites.first, "anna", "--tenant --pool p");
    for name in ["anna.one", "anna.two"] {
        sites.first.import(name, &pattern(1, 8 * MIB as usize));
    }
    sites.first.run("key edit anna --quota 1M --yes");
    sites.run();

    let (new, _) = closed_site();
    let boss = create_key(&new, "boss", "--role admin");
    let restore = format!("backup restore j --yes --to {} --to-key-file", new.fleet.cluster_flag());

    // A repetition finds the key in place.
    for _ in 0..2 {
        let output = sites.second.command(&words(&format!("{restore} {}", boss.display()))).output().unwrap();
        assert!(output.status.success() && !said(&output).contains("warning"), "{}", said(&output));
    }
    assert!(
        succeeds(&new, &anna, "image export anna.one -") && succeeds(&new, &anna, "image export anna.two -")
    );

    // Usage is counted with a delay, so a small restore may also get past a quota that comes first.
    let key = KeySource::file(&boss);
    let contact = Contact { cluster: Some(new.fleet.cluster_flag()), key, ..Contact::default() };
    let mut admin = contact.connect().unwrap();
    let mut last_change = |prefix| admin.range(prefix).unwrap().iter().map(|item| item.mod_revision).max();
    assert!(
        last_change(placement::quotas::KEY_QUOTAS) > last_change(key::IMAGES),
        "the quota has come first"
    );

    let refusal = sites.second.fails(&words(&format!("{restore} {}", offsite.display())));
    assert!(refusal.contains("--to-key-file") && !refusal.contains("DRYSTONE_KEY_FILE"), "{refusal}");
}

/// Passes connections on to `target`, and adds all that it sends to `heard`. Returns its own address.
#[allow(clippy::disallowed_methods, reason = "it plays the line between the sites, and ends with the test")]
fn relay(target: SocketAddr, heard: &Arc<Mutex<Vec<u8>>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();

    let heard = Arc::clone(heard);
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let Ok(mut server) = TcpStream::connect(target) else { return };
            let mut upward = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut upward.0, &mut upward.1));

            let heard = Arc::clone(&heard);
            std::thread::spawn(move || {
                let mut buffer = [0; 16384];
                while let Ok(length @ 1..) = server.read(&mut buffer) {
                    heard.lock().unwrap().extend_from_slice(&buffer[..length]);
                    let _ = client.write_all(&buffer[..length]);
                }
            });
        }
    });
    address
}

#[test]
fn a_jobs_data_is_encrypted_although_the_source_does_not_encrypt() {
    let (sites, ..) = closed_sites("--keep 9");
    let contents = pattern(1, 65536);
    sites.first.import("a", &contents);

    // From now on clients reach the data cores through relays.
    let heard = Arc::default();
    let key = KeySource::file(create_key(&sites.first, "boss", "--role admin"));
    let contact = Contact { cluster: Some(sites.first.fleet.cluster_flag()), key, ..Contact::default() };
    let mut admin = contact.connect().unwrap();
    let mut node: Node = admin.list(key::NODES).unwrap().remove(0);
    node.cores = node.cores.iter().map(|core| relay(*core, &heard)).collect();
    admin.txn(Vec::new(), vec![meta::txn::put(key::node(node.id), &node).unwrap()]).unwrap();

    let has_heard_contents = || {
        let heard: Vec<u8> = std::mem::take(&mut heard.lock().unwrap());
        assert!(heard.len() > contents.len());
        heard.windows(16).any(|bytes| *bytes == contents[..16])
    };
    sites.run();
    assert!(!has_heard_contents());
    sites.first.export("a");
    assert!(has_heard_contents());
}
