//! A closed cluster with the tenants `anna` and `bob` in one pool `p`.

use admin_cluster::cluster::{Cluster, Contact};
use drystone::{KeySource, OpenMode, Options, blocking};
use meta::usage::{AccountUsage, UsageReport};
use std::path::PathBuf;
use std::process::Command;
use testbed_system::api::{ApiServer, serve};
use testbed_system::hosts::assert_says;
use testbed_system::{TestCluster, said, wait_until};

pub struct Tenants {
    pub cluster: TestCluster,
    secret: PathBuf,
}

impl Tenants {
    pub fn start(nodes: u64, pool_flags: &str) -> Self {
        let mut cluster = TestCluster::prepared(nodes);
        let secret = cluster.fleet.close(false).unwrap();
        cluster.fleet.start_all().unwrap();

        let tenants = Self { cluster, secret };
        tenants.ok("root", &format!("pool create p --pgs 8 {pool_flags}; status --wait-clean 60"));
        for name in ["anna", "bob"] {
            let images = format!("--image {name}* --image fs/{name}* --image s3/{name}*");
            tenants
                .ok("root", &format!("key create {name} {images} --output {}", tenants.file(name).display()));
        }
        wait_until("the nodes' counts", || tenants.report("root").complete);
        tenants
    }

    pub fn single() -> Self {
        Self::start(1, "--copies 1")
    }

    pub fn serve(&self) -> ApiServer {
        let mut command = serve(&self.cluster, "--api 127.0.0.1:0");
        command.env("DRYSTONE_KEY_FILE", &self.secret);
        ApiServer::start(command)
    }

    pub fn file(&self, who: &str) -> PathBuf {
        if who == "root" { self.secret.clone() } else { self.cluster.dir.path().join(who) }
    }

    pub fn key(&self, who: &str) -> KeySource {
        KeySource::file(self.file(who))
    }

    pub fn command(&self, who: &str, line: &str) -> Command {
        let mut command = self.cluster.command(&Vec::from_iter(line.split_whitespace()));
        command.env("DRYSTONE_KEY_FILE", self.file(who));
        command
    }

    /// Runs commands that are separated by semicolons, and returns all that the last one prints.
    #[track_caller]
    pub fn ok(&self, who: &str, lines: &str) -> String {
        let mut printed = String::new();
        for line in lines.split("; ") {
            let output = self.command(who, line).output().unwrap();
            printed = said(&output) + &String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success(), "{who}: {line}: {printed}");
        }
        printed
    }

    #[track_caller]
    pub fn refuses(&self, who: &str, line: &str, words: &str) {
        let output = self.command(who, line).output().unwrap();
        assert!(!output.status.success(), "{who}: {line} succeeds");
        assert_says(&said(&output), words);
    }

    pub fn admin(&self, who: &str) -> Cluster {
        let cluster = Some(self.cluster.fleet.cluster_flag());
        Contact { cluster, key: self.key(who), ..Contact::default() }.connect().unwrap()
    }

    pub fn open(&self, who: &str, image: &str, mode: OpenMode) -> blocking::Image {
        let nodes = self.cluster.fleet.controls();
        let client = blocking::Cluster::connect_with_key(&nodes, Options::default(), self.key(who));
        client.unwrap().open(image, mode).unwrap()
    }

    pub fn report(&self, who: &str) -> UsageReport {
        admin_cluster::quotas::usage(&mut self.admin(who)).unwrap()
    }

    pub fn usage(&self, key: &str) -> AccountUsage {
        self.report(key).keys.remove(0)
    }
}
