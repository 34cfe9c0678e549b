//! One of the two sites: a closed cluster of one node, at which commands are typed and disks are read and written.

use super::calendar::Calendar;
use super::contents::{BLOCK, Contents, Stamp, bytes_of};
use super::rules::Job;
use crate::files::rig::Rig;
use crate::{TestCluster, hints, said, wait_until};
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::users::{QueryScope, query};
use drystone::{KeySource, OpenMode, blocking};
use meta::date::OFF_MAX_MS;
use serde_json::Value;
use std::path::PathBuf;
use wire::NodeId;

/// Both sites have these pools, so that either can take over.
pub const POOLS: [&str; 2] = ["ssd", "cold"];

pub struct Site {
    /// What the log calls it.
    pub name: &'static str,
    /// Its service runs only while a night is left to it.
    rig: Rig,
    /// The job by which it pulls from the other site, as the model has it.
    pub job: Option<Job>,
    secret: PathBuf,
    admin: Cluster,
}

impl Site {
    pub fn start(name: &'static str, calendar: &Calendar) -> Self {
        let mut cluster = TestCluster::prepared_with(1, &["--spin-us", "0"]);
        let secret = cluster.fleet.close(false).unwrap();
        cluster.fleet.variables.extend(calendar.variables());
        cluster.fleet.start_all().unwrap();
        cluster.fleet.variables.push(("DRYSTONE_KEY_FILE", secret.clone().into()));

        let admin = connect(&cluster, &secret);
        let rig = Rig::unstarted(cluster, Some(secret.clone()), 1);
        let site = Self { name, rig, job: None, secret, admin };
        for pool in POOLS {
            site.run(&format!("pool create {pool} --copies 1 --pgs 2"));
        }
        site.run(&format!("key create restorer --role admin --output {}", site.file("restorer.key")));
        site
    }

    pub fn cluster(&self) -> &TestCluster {
        &self.rig.cluster
    }

    pub fn address(&self) -> String {
        self.cluster().fleet.cluster_flag()
    }

    /// The path of a file in its directory.
    pub fn file(&self, name: &str) -> String {
        self.cluster().dir.path().join(name).display().to_string()
    }

    /// The flags with which a command at the other site sends images here.
    pub fn destination_flags(&self) -> String {
        format!("--to {} --to-key-file {}", self.address(), self.file("restorer.key"))
    }

    /// Types a command that may be refused, and logs it. Either way the result is all that it has printed.
    pub fn attempt(&self, line: &str) -> Result<String, String> {
        let mut command = self.cluster().command(&Vec::from_iter(line.split_whitespace()));
        let output = command.output().unwrap();
        let text = said(&output) + &String::from_utf8_lossy(&output.stdout);

        println!("  {}$ drystone {line}", self.name);
        for printed in text.lines() {
            println!("      {printed}");
        }

        match output.status.code() {
            Some(0) => Ok(text),
            Some(1) => {
                hints::check_failure(&command, &text);
                Err(text)
            }
            code => panic!("`{line}` has ended with {code:?}"),
        }
    }

    /// The same for a command that has to succeed.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        match self.attempt(line) {
            Ok(text) => text,
            Err(text) => panic!("`{line}` has failed at the {} site: {text}", self.name),
        }
    }

    /// The answer to a question, which is not logged.
    pub fn data(&self, line: &str) -> Value {
        self.cluster().data(line)
    }

    pub fn list(&self, line: &str) -> Vec<Value> {
        serde_json::from_value(self.data(line)).unwrap()
    }

    /// The sentences of `status` about backups. Without any, the site says that they are ok.
    pub fn backup_problems(&self) -> Vec<String> {
        // The exit code tells the health.
        let output = self.cluster().command(&["--json", "status"]).output().unwrap();
        let status: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)));

        let problems = status["problem_list"].as_array().unwrap().iter();
        let of_backups = problems.filter(|problem| text(&problem["kind"]).starts_with("backup_"));
        of_backups.map(|problem| text(&problem["sentence"]).to_owned()).collect()
    }

    /// Demands that `status` has a problem of backups with such a sentence. It may take a moment to notice a jump of the clock.
    pub fn await_problem(&self, what: &str, fits: impl Fn(&str) -> bool) {
        let what = format!("the {} site to say {what}", self.name);
        let mut logged = None;
        wait_until(&what, || {
            let problems = self.backup_problems();
            let is_said = problems.iter().any(|sentence| fits(sentence));
            if !is_said && logged.as_ref() != Some(&problems) {
                println!(
                    "  the {} site still says {problems:?}, and lists {}",
                    self.name,
                    self.data("backup ls")
                );
                logged = Some(problems);
            }
            is_said
        });
    }

    /// The same for a problem that names one of these disks.
    pub fn await_problem_about(&self, names: &[&str]) {
        self.await_problem(&format!("that something is wrong with one of {names:?}"), |sentence| {
            let mut words = sentence.split(|c: char| !c.is_alphanumeric() && c != '-');
            words.any(|word| names.contains(&word))
        });
    }

    /// Works with a client of the site. On return the node knows that it has closed everything, so that no later command is refused,
    /// and no point is spared, because of it.
    pub fn with_client<T>(&mut self, work: impl FnOnce(&blocking::Cluster) -> T) -> T {
        let nodes = self.cluster().fleet.controls();
        let key = KeySource::file(&self.secret);
        let client = blocking::Cluster::connect_with_key(&nodes, drystone::Options::default(), key).unwrap();

        let result = work(&client);
        drop(client);
        self.await_no_users();
        result
    }

    fn await_no_users(&mut self) {
        let images = self.admin.images().unwrap();
        wait_until("all images to be closed", || {
            let report = query(&mut self.admin, None, QueryScope::AllNodes).unwrap();
            report.silent.is_empty() && images.iter().all(|image| report.of(image.id).next().is_none())
        });
    }

    /// Reads an image or a snapshot.
    pub fn contents_of(&mut self, spec: &str) -> Contents {
        self.with_client(|client| read(client, spec))
    }

    pub fn write(&mut self, name: &str, first_block: usize, blocks: &[Stamp]) {
        self.with_client(|client| {
            let image = client.open(name, OpenMode::ReadWrite).unwrap();
            image.write_at((first_block * BLOCK) as u64, &bytes_of(blocks)).unwrap();
        });
    }

    /// Waits until the node has reported a jump of the clock. Commands take their date from that report.
    pub fn await_date(&mut self, calendar: &Calendar) {
        let key = placement::key::stats(NodeId(1));
        wait_until("the node to report the date", || {
            let stats: Option<Value> = self.admin.value(&key).unwrap();
            let reported_ms = stats.and_then(|stats| stats["wall_ms"].as_u64());
            reported_ms.is_some_and(|ms| ms.abs_diff(calendar.now_ms()) < OFF_MAX_MS)
        });
    }

    /// What `backup ls` says of the job by which it pulls.
    pub fn listed_job(&self) -> Value {
        self.list("backup ls").into_iter().find(|job| job["side"] == "target").unwrap()
    }

    /// Has a service do what is due, and stops it again, so that no run begins while the model changes.
    pub fn serve_until_run_has_ended(&mut self, since_ms: u64) {
        println!("  the service of the {} site runs", self.name);
        self.rig.start_service(0);
        wait_until("the service's run to end", || {
            let job = self.listed_job();
            job["running"] == false && job["finished_ms"].as_u64() >= Some(since_ms)
        });
        self.rig.stop(0);
    }

    pub fn stop_node(&mut self) {
        println!("  the node of the {} site stops", self.name);
        self.rig.cluster.fleet.stop_all().unwrap();
    }

    pub fn start_node(&mut self) {
        println!("  the node of the {} site starts", self.name);
        self.rig.cluster.start_node(0);
        self.run("status --wait-clean 60");
        self.admin = connect(self.cluster(), &self.secret);
    }
}

fn connect(cluster: &TestCluster, secret: &std::path::Path) -> Cluster {
    let nodes = Some(cluster.fleet.cluster_flag());
    Contact { cluster: nodes, key: KeySource::file(secret), ..Contact::default() }.connect().unwrap()
}

pub fn read(client: &blocking::Cluster, spec: &str) -> Contents {
    let image = client.open(spec, OpenMode::ReadOnly).unwrap_or_else(|error| panic!("{spec}: {error}"));
    let mut bytes = vec![0; image.info().unwrap().size_bytes as usize];
    image.read_at(0, &mut bytes).unwrap_or_else(|error| panic!("{spec}: {error}"));
    Contents::of(&bytes, spec)
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}
