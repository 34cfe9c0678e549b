//! Two sites, of which the second pulls from the first by the backup job `j`.

use crate::files::rig::Rig;
use crate::sending::{MIB, script, write};
use crate::{TestCluster, pattern, said, wait_until};
use meta::problems::ProblemKind;
use serde_json::Value;
use std::path::PathBuf;
use std::process::{Child, Stdio};

pub struct Sites {
    pub first: TestCluster,
    pub second: TestCluster,
}

/// A cluster of one node with the pool `p`.
pub fn site() -> TestCluster {
    let cluster = TestCluster::start(1);
    cluster.run("pool create p --copies 1 --pgs 8");
    cluster.settle();
    cluster
}

/// The same with keys. Its commands use the cluster's secret, whose file is returned.
pub fn closed_site() -> (TestCluster, PathBuf) {
    let mut cluster = TestCluster::prepared(1);
    let secret = cluster.fleet.close(false).unwrap();
    cluster.fleet.start_all().unwrap();
    cluster.fleet.variables.push(("DRYSTONE_KEY_FILE", secret.clone().into()));
    cluster.run("pool create p --copies 1 --pgs 8");
    (cluster, secret)
}

/// Starts one service. A closed cluster needs the file of its secret.
pub fn serve(cluster: TestCluster, secret: Option<PathBuf>) -> Rig {
    let mut rig = Rig::unstarted(cluster, secret, 1);
    rig.start_service(0);
    rig
}

/// Has `cluster` pull from `source` by the job `j`.
pub fn create_job(cluster: &TestCluster, source: &TestCluster, flags: &str) {
    cluster.run(format!("backup create j --from {} {flags}", source.fleet.cluster_flag()).trim());
}

/// What `backup ls j` says of an image that is not in the trash.
pub fn copy_of(cluster: &TestCluster, image: &str) -> Value {
    let all = cluster.data("backup ls j");
    let is_it = |copy: &&Value| copy["image"] == image && copy["role"] != "retired";
    all.as_array().unwrap().iter().find(is_it).cloned().unwrap_or_default()
}

/// The names of an image's points, the oldest first.
pub fn points(cluster: &TestCluster, image: &str) -> Vec<String> {
    let copy = copy_of(cluster, image);
    let points = copy["points"].as_array().into_iter().flatten();
    points.map(|point| point["snapshot"].as_str().unwrap().to_owned()).collect()
}

/// The contents of an image's last point.
pub fn last_point(cluster: &TestCluster, image: &str) -> Vec<u8> {
    cluster.export(&format!("{image}@{}", points(cluster, image).pop().expect("a point")))
}

/// A value for `--at` that is after all points so far, and before all that follows. Times count in whole seconds.
pub fn past_instant(cluster: &TestCluster) -> String {
    let mut admin = cluster.admin();
    let now_ms = admin.clock().unwrap().date_ms;
    wait_until("the next second", || admin.clock().unwrap().date_ms / 1000 > now_ms / 1000);
    meta::date::date(now_ms).replace(" UTC", "Z").replace(' ', "T")
}

/// The sentence of `status` for a kind of problem.
pub fn problem(cluster: &TestCluster, kind: ProblemKind) -> Option<String> {
    let output = cluster.command(&["--json", "status"]).output().unwrap();
    let status: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)));
    let mut problems = status["problem_list"].as_array().unwrap().iter();
    problems.find(|problem| problem["kind"] == kind.name()).map(Value::to_string)
}

pub fn await_problem(cluster: &TestCluster, kind: ProblemKind) -> String {
    wait_until(kind.name(), || problem(cluster, kind).is_some());
    problem(cluster, kind).unwrap()
}

/// Starts a command without waiting for it.
pub fn spawn(cluster: &TestCluster, line: &str) -> Child {
    cluster.command(&crate::sending::words(line)).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

/// Where the manual has a command typed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    Main,
    Backup,
}

/// The arguments of the commands in a part of the manual. Those that ask for a confirmation get it by `--yes`.
pub fn commands_of(text: &str) -> Vec<(Place, String)> {
    let mut place = Place::Main;
    let mut commands = Vec::new();
    for line in crate::pages::blocks(text, "sh").concat().lines() {
        match line {
            "# At the main site" => place = Place::Main,
            "# At the backup site" => place = Place::Backup,
            _ => {
                let arguments = line.strip_prefix("drystone ").expect(line);
                let asks =
                    ["promote", "demote", "restore", "--replace"].iter().any(|word| line.contains(word));
                commands.push((place, format!("{arguments}{}", if asks { " --yes" } else { "" })));
            }
        }
    }

    assert!(!commands.is_empty(), "{text}");
    commands
}

impl Sites {
    /// The first site has these disks, of 4 MiB each, with data in their first. The job has not run yet.
    pub fn new(images: &[&str], flags: &str) -> Self {
        let sites = Self { first: site(), second: site() };
        for (seed, image) in (1..).zip(images) {
            script(&sites.first, &format!("image create {image} -p p -s 4M"));
            write(&sites.first, image, seed, 0, MIB);
        }
        create_job(&sites.second, &sites.first, flags);
        sites
    }

    pub fn run(&self) -> Value {
        self.second.data("backup run j")
    }

    /// Demands that the last point of each image is what the first site has now.
    #[track_caller]
    pub fn assert_backed_up(&self, images: &[&str]) {
        for image in images {
            assert!(
                last_point(&self.second, image) == self.first.export(image),
                "the backup of {image} is wrong"
            );
        }
    }

    /// Starts a run that is slow, and returns once some of the stream of `image` has arrived. All of that image is new.
    pub fn start_slow_run(&self, image: &str, seed: u64) -> Child {
        write(&self.first, image, seed, 0, 4 * MIB);
        create_job(&self.second, &self.first, "--keep 9 --bandwidth 200K --replace --yes");
        let child = spawn(&self.second, "backup run j");

        let data = pattern(seed, 4 * MIB as usize);
        wait_until("some of the stream to arrive", || {
            let node = &self.second.fleet.nodes[0];
            data.chunks(MIB as usize).any(|part| !crate::damage::find_places(node, &part[8192..]).is_empty())
        });
        child
    }
}
