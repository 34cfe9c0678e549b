//! The console in Chromium, on a cluster of any size. It takes the tools of `make page-test`.

use crate::{MB, bytes_during, report};
use std::path::Path;
use std::process::Command;
use support_os::procfs::resident_bytes;
use testbed_system::api::{ApiServer, serve};
use testbed_system::{TestCluster, said};

/// Opens every view, and prints how long each takes.
pub fn open(cluster: &TestCluster) {
    let service = ApiServer::start(serve(cluster, "--api 127.0.0.1:0"));
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let tools = crate::variable("PAGE_TOOLS").unwrap_or_else(|| root.join("target/page-tools"));

    let mut python = Command::new(tools.join("browser/bin/python"));
    python
        .arg("-B")
        .arg(root.join("services/api/tests/browser/timing.py"))
        .arg(format!("http://{}/", service.address));
    let bytes = bytes_during(|| {
        let output = python.output().expect("Playwright: run `deploy/install-tools page`");
        assert!(output.status.success(), "{}", said(&output));
        print!("{}", String::from_utf8_lossy(&output.stdout));
    });

    report("five visits of every view of the console", bytes / MB, "MB");
    report("its service's memory", resident_bytes(service.process.child.id()).unwrap() as f64 / MB, "MB");
}
