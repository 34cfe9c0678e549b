//! A stored node of one, which was killed together with its service.

use std::process::{Command, Stdio};
use testbed_system::hosts::{isolated, run};
use testbed_system::{binary, temp_dir, wait_until};

pub const NODE: &str = "127.0.0.1:7700";

/// Runs a command against it.
pub fn ok(line: &str) -> String {
    run(&format!("DRYSTONE_CLUSTER={NODE} {} {line}", binary().display()))
}

/// Starts the node that a folder has, and a service, for the time of a test.
pub fn with_node(folder: &str, test: impl FnOnce()) {
    // The metadata names its voter by the address that it had.
    isolated(|| {
        let dir = temp_dir();
        let at = dir.path().display();
        run(&format!("tar -xJSf {folder}/crashed.tar.xz -C {at}"));
        let node = format!(
            "node --cluster-id 5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e --id 1 --host host1 --data-dir {at}/node --disk {at}/disk --cores 1 \
             --cpus none --buffer-bytes 16MiB --meta-bytes 16MiB --voter 1@{NODE}"
        );
        let command = |line: &str| {
            let mut command = Command::new(binary());
            command.args(line.split(' ')).env("DRYSTONE_CLUSTER", NODE).stdout(Stdio::null());
            command
        };
        let node = command(&node).spawn().unwrap();
        wait_until("the node", || command("status --wait-clean 30").output().unwrap().status.success());
        let service = command("serve --nfs none --portmap none").spawn().unwrap();
        test();
        for mut process in [service, node] {
            process.kill().and_then(|()| process.wait()).unwrap();
        }
    });
}
