//! What `drystone doctor` says of a real RDMA device, as it is and with something wrong.

use super::{Context, rdma, system};
use crate::error::{GuestError, demand};
use serde::Deserialize;
use std::process::Command;

/// The checks of RDMA that have to be passed, and a part of what each finds.
const WELL: [(&str, &str); 7] = [
    ("RDMA device", "rxe0"),
    ("RDMA port", "rxe0 is 4: ACTIVE"),
    ("RDMA modules", "ib_uverbs, rdma_ucm"),
    ("/dev/infiniband", "uverbs0"),
    ("libibverbs provider", "rxe"),
    ("RoCE v2 address", "on rdma-a"),
    ("RDMA MTU", "packets of 4096 bytes"),
];

#[derive(Deserialize)]
struct Report {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    check: String,
    verdict: String,
    found: String,
}

fn examine(context: &Context) -> Result<Report, GuestError> {
    let mut command = Command::new(&context.manifest.drystone);
    // Whatever else is wrong with this machine makes it end with an error.
    let output = command.args(["doctor", "--json", "--cores", "1"]).output();
    let output = output.map_err(GuestError::io("run the doctor"))?;
    serde_json::from_slice(&output.stdout)
        .map_err(|error| GuestError::Malformed { what: "the doctor's report".into(), why: error.to_string() })
}

fn says(report: &Report, check: &str, verdict: &str, part: &str) -> Result<(), GuestError> {
    let finding = report.findings.iter().find(|finding| finding.check == check);
    let finding = finding.ok_or_else(|| GuestError::Missing(format!("the check '{check}'")))?;
    demand(finding.verdict == verdict && finding.found.contains(part), || {
        format!("{check} is '{}': {}; not '{verdict}': {part}", finding.verdict, finding.found)
    })
}

pub fn the_doctor_knows_a_real_device(context: &Context) -> Result<(), GuestError> {
    let device = rdma::make()?;
    // The systemd unit lets the node open devices of this name.
    let names = system::text("/proc/devices")?;
    demand(names.lines().any(|line| line.ends_with(" infiniband_verbs")), || names.clone())?;
    let report = examine(context)?;
    WELL.iter().try_for_each(|(check, part)| says(&report, check, "ok", part))?;
    device.set_mtu(1500)?;
    says(&examine(context)?, "RDMA MTU", "note", "packets of 1024 bytes")?;
    device.set("down")?;
    says(&examine(context)?, "RDMA port", "problem", "rxe0 is 1: DOWN")
}
