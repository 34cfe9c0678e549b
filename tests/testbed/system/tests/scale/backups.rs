//! What a backup job costs, between two closed clusters of one node each.

use crate::{MB, prepare, report, variable};
use admin_cluster::cluster::{Cluster, Contact};
use drystone::{KeySource, OpenMode, blocking};
use placement::{Node, key};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use support_os::deadline::{Stopwatch, poll_until};
use support_os::process::run_to_end;
use support_os::procfs::resident_bytes;
use testbed_system::hosts::{isolated, run};
use testbed_system::sending::MIB;
use testbed_system::sites::{create_job, serve};
use testbed_system::{TestCluster, many_images, pattern, wait_until};

const IMAGES: u64 = 5_000;
/// One of so many images changes between two runs.
const CHANGING_PART: usize = 100;
const CHANGED_BYTES: u64 = 8 * MIB;
const LARGE_IMAGE_BYTES: u64 = 1 << 30;
const DISK_BYTES: u64 = 4 << 30;
const ROUNDS: usize = 5;
/// Ends a hang.
const RUN_LIMIT: Duration = Duration::from_secs(1800);
const POLL: Duration = Duration::from_millis(500);

struct Site {
    cluster: TestCluster,
    secret: PathBuf,
}

impl Site {
    fn start() -> Self {
        let mut cluster = prepare(1, DISK_BYTES, "256MiB");
        let secret = cluster.fleet.close(true).unwrap();
        cluster.fleet.start_all().unwrap();
        cluster.fleet.variables.push(("DRYSTONE_KEY_FILE", secret.clone().into()));
        cluster.run("pool create p --copies 1 --pgs 16");
        cluster.run("status --wait-clean 60");
        Self { cluster, secret }
    }

    fn admin(&self) -> Cluster {
        let cluster = Some(self.cluster.fleet.cluster_flag());
        Contact { cluster, key: KeySource::file(&self.secret), ..Contact::default() }.connect().unwrap()
    }

    /// Writes new data to the start of each image.
    fn write(&self, images: &[String], seed: u64, bytes: u64) {
        let nodes = self.cluster.fleet.controls();
        let key = KeySource::file(&self.secret);
        let client = blocking::Cluster::connect_with_key(&nodes, drystone::Options::default(), key).unwrap();

        let data = pattern(seed, CHANGED_BYTES as usize);
        for name in images {
            let image = client.open(name, OpenMode::ReadWrite).unwrap();
            for offset in (0..bytes).step_by(data.len()) {
                image.write_at(offset, &data).unwrap();
            }
        }
    }

    /// The flag that gives a job a key of this site.
    fn key_flag(&self) -> String {
        let file = self.cluster.dir.path().join("offsite.key");
        self.cluster.run(&format!("key create offsite --role backup --output {}", file.display()));
        format!("--from-key-file {}", file.display())
    }

    /// The bytes of all packets to and from its node during some work.
    fn traffic_during(&self, work: impl FnOnce()) -> f64 {
        let node: Node = self.admin().list(key::NODES).unwrap().remove(0);
        let addresses = node.cores.iter().chain([&self.cluster.fleet.nodes[0].control]);
        let ports = Vec::from_iter(addresses.map(|address| address.port().to_string())).join(", ");
        let rules = [
            "add table inet line".to_owned(),
            "add counter inet line traffic".to_owned(),
            "add chain inet line out { type filter hook output priority 0; }".to_owned(),
            format!("add rule inet line out tcp dport {{ {ports} }} counter name traffic"),
            format!("add rule inet line out tcp sport {{ {ports} }} counter name traffic"),
        ];
        run_to_end(Command::new("nft").arg(rules.join("; "))).unwrap();

        work();
        let counter = run("nft list counter inet line traffic");
        run("nft delete table inet line");
        counter.split_whitespace().skip_while(|word| *word != "bytes").nth(1).unwrap().parse().unwrap()
    }
}

fn seconds_of(work: impl FnOnce()) -> f64 {
    let stopwatch = Stopwatch::start();
    work();
    stopwatch.elapsed().as_secs_f64()
}

fn peak_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let kibibytes = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
    kibibytes.parse::<u64>().unwrap() << 10
}

/// Waits until a service has finished a run that began after this call, or is beginning.
fn await_run(target: &mut Cluster, since_ms: u64) {
    let has_ended = poll_until(RUN_LIMIT, POLL, || {
        let meta::backup::JobStatus { runs, .. } =
            target.value(&meta::backup::status_key("j")).unwrap().unwrap();
        assert_eq!((runs.error, runs.failures.count), (None, 0), "{:?}", runs.failures.first);
        runs.started_ms >= since_ms
    });
    assert!(has_ended);
}

#[test]
fn a_run_over_many_images_costs_what_has_changed() {
    isolated(|| {
        let count = variable("BACKUP_IMAGES").unwrap_or(IMAGES);
        let source = Site::start();
        source.cluster.run("image create i -p p -s 1M");
        let images = many_images::add_by(&mut source.admin(), count);
        source.cluster.run("image rm i --yes");
        let changing = Vec::from_iter(images.into_iter().step_by(CHANGING_PART).map(many_images::name));
        source.write(&changing, 1, CHANGED_BYTES);

        let target = Site::start();
        let mut admin = target.admin();
        let mut rig = serve(target.cluster, Some(target.secret));
        wait_until("the service", || !admin.range(placement::files::SERVICES).unwrap().is_empty());
        let idle_bytes = resident_bytes(rig.pid(0)).unwrap();

        // The service makes the first copies, and then one later point.
        let key_flag = source.key_flag();
        let first_s = seconds_of(|| {
            create_job(&rig.cluster, &source.cluster, &format!("{key_flag} --keep 2 --every 1000d"));
            await_run(&mut admin, 1);
        });
        report(&format!("the first run over {count} images"), first_s, "s");

        source.write(&changing, 2, CHANGED_BYTES);
        let now_ms = admin.clock().unwrap().date_ms;
        create_job(&rig.cluster, &source.cluster, &format!("{key_flag} --keep 2 --every 1s --replace --yes"));
        await_run(&mut admin, now_ms);
        let memory_bytes = peak_bytes(rig.pid(0)) - idle_bytes;
        report("the service's peak memory beyond that of an idle one", memory_bytes as f64 / MB, "MB");
        rig.stop(0);

        let target = &rig.cluster;
        let run_job = || assert_eq!(target.data("backup run j")["images"], count);
        run_job();
        let unchanged_bytes = source.traffic_during(run_job);
        report("the traffic for an unchanged image", unchanged_bytes / count as f64 / 1000.0, "KB");

        source.write(&changing, 3, CHANGED_BYTES);
        let mut run_s = 0.0;
        let all_bytes = source.traffic_during(|| run_s = seconds_of(run_job));
        let overhead = (all_bytes - unchanged_bytes) / (changing.len() as u64 * CHANGED_BYTES) as f64;
        report(
            &format!("a run in which {} images have changed, with its pruning", changing.len()),
            run_s,
            "s",
        );
        report("the traffic for a changed byte", overhead, "B");

        let promotion_s = seconds_of(|| drop(target.run("backup promote j --force --yes")));
        report("the promotion of all", promotion_s, "s");
        assert!(admin.images().unwrap().iter().all(|image| !image.standby));

        assert!(run_s < 300.0 && promotion_s < 30.0);
        assert!(overhead < 1.1 && unchanged_bytes < 20_000.0 * count as f64 && memory_bytes < 256 * MIB);
    });
}

#[test]
fn a_first_copy_is_as_fast_as_a_pipe() {
    let [source, target] = [Site::start(), Site::start()];
    source.cluster.run(&format!("image create i -p p -s {LARGE_IMAGE_BYTES}"));
    source.write(&["i".to_owned()], 1, LARGE_IMAGE_BYTES);
    create_job(&target.cluster, &source.cluster, &source.key_flag());

    let pipe = format!(
        "drystone --cluster {} --key-file {} image export i - | drystone image import - i --pool p",
        source.cluster.fleet.cluster_flag(),
        source.secret.display()
    );
    let seconds_of_copy = |script: &str| {
        let seconds = seconds_of(|| drop(target.cluster.run_script(script)));
        target.cluster.run("image rm i --yes");
        wait_until("the space to return", || target.cluster.data("pool ls")[0]["used_bytes"] == 0);
        seconds
    };

    let (mut piped, mut pulled): (Vec<f64>, Vec<f64>) =
        (0..ROUNDS).map(|_| (seconds_of_copy(&pipe), seconds_of_copy("drystone backup run j"))).unzip();
    let [piped_s, pulled_s] = [&mut piped, &mut pulled].map(|seconds| {
        seconds.sort_by(f64::total_cmp);
        seconds[ROUNDS / 2]
    });

    report("`image export` piped into `image import`", LARGE_IMAGE_BYTES as f64 / MB / piped_s, "MB/s");
    report("a job's first copy", LARGE_IMAGE_BYTES as f64 / MB / pulled_s, "MB/s");
    assert!(piped_s / pulled_s >= 0.9);
}
