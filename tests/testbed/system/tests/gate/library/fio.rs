//! Stock fio through the engine: all directions, several jobs as threads and as processes, its errors.

use std::process::Command;
use testbed_system::fio::{engine, fio, options, signals};
use testbed_system::hosts::{Host, assert_says, isolated};
use testbed_system::{TestCluster, said, wait_until};

fn fio_ok(cluster: &TestCluster, args: &[&str]) -> String {
    let output = fio(&cluster.fleet.cluster_flag(), args);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "fio {args:?}: {text}{}", said(&output));
    text
}

#[test]
fn everything_written_is_verified_by_threads_and_processes() {
    let cluster = TestCluster::with_image(3, 64 << 20);
    for how in ["--thread", "--thread=0"] {
        let text = fio_ok(
            &cluster,
            &[
                "--image=i",
                "--rw=randwrite",
                "--bs=4k-128k",
                "--iodepth=16",
                "--numjobs=3",
                "--size=8m",
                "--offset_increment=8m",
                "--verify=crc32c",
                "--verify_fatal=1",
                how,
            ],
        );
        assert!(text.contains("err= 0"), "{text}");
    }
}

#[test]
fn the_size_defaults_to_the_images() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let text = fio_ok(&cluster, &["--image=i", "--rw=write", "--bs=1m", "--iodepth=4", "--thread"]);
    assert!(text.contains("io=8192KiB") || text.contains("io=8MiB") || text.contains("8192KiB/"), "{text}");
}

#[test]
fn trims_and_flushes_are_performed() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    fio_ok(&cluster, &["--image=i", "--rw=write", "--bs=64k", "--iodepth=4", "--fsync=8", "--end_fsync=1"]);
    fio_ok(&cluster, &["--image=i", "--rw=trim", "--bs=64k", "--iodepth=4"]);
    let image = cluster.client().open("i", drystone::OpenMode::ReadOnly).unwrap();
    let mut read = vec![1; 8 << 20];
    image.read_at(0, &mut read).unwrap();
    assert!(read.iter().all(|byte| *byte == 0), "what was trimmed still reads as data");
    fio_ok(&cluster, &["--image=i", "--rw=randtrimwrite", "--bs=4k", "--iodepth=4", "--io_size=4m"]);
}

#[test]
fn a_full_cluster_is_an_error_or_waited_for_as_the_job_says() {
    let cluster = TestCluster::with_image(1, 256 << 20);
    fio_ok(&cluster, &["--image=i", "--rw=write", "--bs=1m", "--iodepth=2", "--size=64m"]);
    // Only then do the thresholds come: how fast the nodes hear of the space used is not asked here.
    for (name, value) in [("nearfull", "3%"), ("backfillfull", "3%"), ("full", "3%")] {
        cluster.ok(&["set", name, value]);
    }
    wait_until("status to say that it is full", || {
        cluster.ok(&["status", "--json"]).contains("reached 3%, full")
    });
    fio_ok(&cluster, &["--image=i", "--rw=write", "--bs=1m", "--iodepth=2", "--size=64m"]);
    let flag = cluster.fleet.cluster_flag();
    let write = ["--image=i", "--rw=write", "--bs=1m", "--iodepth=2"];
    // Status knows a moment before the slices' primaries do.
    let refused = (64..192).step_by(4).map(|mib| format!("--offset={mib}m")).find_map(|offset| {
        let output = fio(&flag, &[&write[..], &[&offset, "--size=4m"]].concat());
        (!output.status.success())
            .then(|| format!("{}{}", String::from_utf8_lossy(&output.stdout), said(&output)))
    });
    assert!(refused.as_ref().is_some_and(|text| text.contains("No space left")), "{refused:?}");
    // One that waits gets through when the threshold is raised.
    let waits = [&write[..], &["--offset=192m", "--size=64m", "--full=wait"]].concat();
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| fio(&flag, &waits));
        cluster.ok(&["unset", "full"]);
        let output = waiting.join().unwrap();
        assert!(output.status.success(), "{}", said(&output));
    });
}

#[test]
fn mistakes_are_explained() {
    let cluster = TestCluster::with_image(1, 8 << 20);
    let flag = cluster.fleet.cluster_flag();
    for (cluster, args, words) in [
        (flag.as_str(), ["--image=nope", "--rw=read"], "cannot open image nope: no such image"),
        (flag.as_str(), ["--rw=read", "--bs=4k"], "--image is missing"),
        ("nonsense:x", ["--image=i", "--rw=read"], "--cluster=nonsense:x"),
        (flag.as_str(), ["--image=i", "--full=never"], "--full must be error or wait, not never"),
    ] {
        let output = fio(cluster, &args);
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), said(&output));
        assert!(text.contains(words), "{args:?}: {text}");
        assert!(!text.contains("panicked"), "{text}");
    }
}

#[test]
fn options_work_or_are_refused_by_name() {
    let cases = options::cases().into_iter().filter(|case| case.has_mark("gate"));
    options::run("fio", &TestCluster::with_image(1, options::IMAGE_BYTES), cases);
}

#[test]
fn the_manual_names_each_refused_option() {
    let page = include_str!("../../../../../../docs/use/fio.md");
    for case in options::cases() {
        assert!(
            case.refused().is_none_or(|option| page.contains(&format!("`{option}`"))),
            "{:?}",
            case.refused()
        );
    }
}

#[test]
fn a_signal_ends_jobs_while_the_cluster_is_silent() {
    signals::end_jobs_in_an_outage("fio");
}

#[test]
fn cluster_and_key_are_found_as_by_the_command_and_reading_needs_no_right_to_write() {
    isolated(|| {
        let mut host = Host::new(1);
        host.create("--closed --disk a");
        host.start();
        host.ok("pool create p --copies 1 --pgs 4");
        host.ok("image create i --pool p --size 1M");
        host.ok("key create reader --pool p --read-only --output reader.key");

        // Returns the complaints of a job that has failed.
        let job = |variables: &str, flags: &str| {
            let mut command = Command::new("env");
            command
                .args(["--unset=DRYSTONE_CLUSTER", "DRYSTONE_CONFIG=/dev/null"])
                .args(variables.split_whitespace());
            command.args(["fio", "--name=t", &format!("--ioengine=external:{}", engine().display())]);
            command.args(["--image=i", "--bs=256k"]).args(flags.split(' ')).current_dir(host.path(""));
            let output = command.output().unwrap();
            (!output.status.success()).then(|| said(&output))
        };

        let reader = "DRYSTONE_CLUSTER=127.0.0.1 DRYSTONE_KEY_FILE=reader.key";
        assert_eq!(job("DRYSTONE_CONFIG=node.toml", "--rw=write --verify=crc32c"), None);
        assert_eq!(job(reader, "--rw=write --verify=crc32c --verify_only"), None);
        assert_eq!(
            job("DRYSTONE_CLUSTER=nonsense:x", "--rw=read --cluster=127.0.0.1 --key_file=reader.key"),
            None
        );

        let on_the_node = format!("{reader} DRYSTONE_CONFIG=node.toml");
        assert_says(&job(&on_the_node, "--rw=trim").unwrap(), "cannot open image i");
        assert_says(&job("", "--rw=read").unwrap(), "no cluster is named");
    });
}
