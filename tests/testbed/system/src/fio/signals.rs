//! Jobs of fio that get a signal while their cluster is silent.

use crate::{LIMIT, TestCluster, said, wait_until};
use drystone::OpenMode;
use rustix::process::{Pid, Signal, kill_process};
use std::process::{Command, Stdio};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::process::wait_for_exit;

const RANGE_BYTES: u64 = 1 << 20;
const REFILL: Duration = Duration::from_millis(300);
const JOBS: [(&str, Signal); 2] = [("--thread", Signal::INT), ("--thread=0", Signal::TERM)];

/// A job in a thread and one in a process each end at one signal, and say that their writes were cancelled.
pub fn end_jobs_in_an_outage(fio: &str) {
    let cluster = TestCluster::with_image(1, JOBS.len() as u64 * RANGE_BYTES);
    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadOnly).unwrap();
    let mut running = Vec::new();

    for (index, (how, signal)) in JOBS.into_iter().enumerate() {
        let offset = index as u64 * RANGE_BYTES;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", fio, "--name=t"]);
        command.arg(format!("--ioengine=external:{}", super::engine().display()));
        command.args([format!("--cluster={}", cluster.fleet.cluster_flag()), format!("--offset={offset}")]);
        command.args(
            "--image=i --rw=write --size=1m --iodepth=4 --buffer_pattern=1 --time_based --runtime=2m"
                .split(' '),
        );
        let child = command.arg(how).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        running.push((child, signal));

        wait_until("the job to write", || {
            let mut block = [0; 4096];
            image.read_at(offset, &mut block).unwrap();
            block != [0; 4096]
        });
    }

    // A job whose queue the node had answered just before it stopped would end without cancelling anything. So each gets time to
    // fill its queue again, in which it must not end.
    cluster.fleet.signal(0, Signal::STOP).unwrap();
    for (child, signal) in &mut running {
        assert_eq!(wait_for_exit(child, Deadline::after(REFILL)).unwrap(), None);
        kill_process(Pid::from_child(child), *signal).unwrap();
    }

    let deadline = Deadline::after(LIMIT);
    let ends = Vec::from_iter(running.iter_mut().map(|(child, _)| wait_for_exit(child, deadline).unwrap()));
    cluster.fleet.signal(0, Signal::CONT).unwrap();

    for ((child, signal), end) in running.into_iter().zip(ends) {
        assert!(end.is_some_and(|status| !status.success()), "after {signal:?}: {end:?}");
        let said = said(&child.wait_with_output().unwrap());
        assert!(said.contains("Operations cancelled: ") && said.contains("Operation canceled"), "{said}");
    }
}
