//! The same engine in the fio of Debian 13 and in this machine's, with each of their options.

use std::process::Command;
use testbed_system::fio::options;
use testbed_system::{TestCluster, binary, said};

const IMAGE_BYTES: usize = 8 << 20;
const TRIXIE: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/fio-trixie");

/// Fetches it, once for all tests and their processes.
fn fio_of_debian_13() -> String {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../bench/fio/debian-fio");
    let lock = format!("{TRIXIE}.lock");
    support_os::process::run_to_end(Command::new("flock").args([&lock, script, "trixie", TRIXIE])).unwrap();
    format!("{TRIXIE}/fio")
}

fn each_option_works_or_is_refused(fio: &str) {
    let cases = options::cases();
    let help = options::printed_by(fio, "--cmdhelp");
    let all = Vec::from_iter(help.lines().filter_map(|line| Some(line.split_once(':')?.0.trim())));
    let missing = Vec::from_iter(all.iter().filter(|option| !cases.iter().any(|case| case.names(option))));
    assert!(all.len() > 200 && missing.is_empty(), "bench/fio/options.txt has no case for {missing:?}");

    options::run(fio, &TestCluster::with_image(3, options::IMAGE_BYTES), cases);
}

#[test]
fn each_option_of_this_machines_fio_works_or_is_refused() {
    each_option_works_or_is_refused("fio");
}

#[test]
fn each_option_of_the_fio_of_debian_13_works_or_is_refused() {
    each_option_works_or_is_refused(&fio_of_debian_13());
}

#[test]
fn the_fio_of_debian_13_verifies_what_it_writes() {
    let cluster = TestCluster::with_image(3, IMAGE_BYTES as u64);
    let run = |fio: &str, args: &str, succeeds: bool| {
        let engine = binary().with_file_name("libdrystone_fio.so");
        let output = Command::new(fio)
            .args(["--name=t", &format!("--ioengine=external:{}", engine.display())])
            .args([&format!("--cluster={}", cluster.fleet.cluster_flag()), "--image=i", "--iodepth=8"])
            .args(args.split(' '))
            .current_dir(cluster.dir.path())
            .output()
            .unwrap();
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), said(&output));
        assert_eq!(output.status.success(), succeeds, "{fio} {args}: {text}");
        text
    };
    let fio = &fio_of_debian_13();
    for how in ["--thread", "--thread=0"] {
        let jobs = "--rw=randwrite --bsrange=4k-128k --numjobs=2 --size=4m --offset_increment=4m";
        assert!(run(fio, &format!("{jobs} --verify=crc32c {how}"), true).contains("fio-3.39"));
    }
    let pattern = "--bs=64k --verify=pattern --verify_pattern=0x5a";
    run(fio, &format!("--rw=write --fsync=8 {pattern}"), true);
    assert!(cluster.export("i") == vec![0x5a; IMAGE_BYTES], "the size defaults to the image's");
    run("fio", &format!("--rw=read {pattern}"), true);
    run(fio, "--rw=trim --bs=64k", true);
    assert!(cluster.export("i") == vec![0; IMAGE_BYTES], "what was trimmed reads as zeroes");
    run(fio, &format!("--rw=read {pattern}"), false);
}

#[test]
fn a_signal_ends_the_fio_of_debian_13_while_the_cluster_is_silent() {
    testbed_system::fio::signals::end_jobs_in_an_outage(&fio_of_debian_13());
}
