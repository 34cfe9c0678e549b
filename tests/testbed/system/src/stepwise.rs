//! A command that advances one step at a time, and a line that can be cut for it alone.

#![allow(clippy::disallowed_methods, reason = "the logs of programs go to files")]

use crate::hosts::run;
use crate::sending::words;
use crate::{TestCluster, wait_until};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use support_os::overrides::STEPWISE_VARIABLE;
use support_os::process::run_to_end;

/// nftables knows the packets of a command by its group.
static NEXT_GROUP: AtomicU32 = AtomicU32::new(40_000);

/// Dropping it kills the command.
pub struct Stepwise {
    child: Child,
    group: Option<u32>,
    log: PathBuf,
    /// It has stopped itself before a step.
    is_waiting: bool,
}

impl Stepwise {
    pub fn start(site: &TestCluster, line: &str) -> Self {
        Self::start_in(None, site, line)
    }

    /// Starts a command whose line can be cut. This needs root.
    pub fn start_in_own_group(site: &TestCluster, line: &str) -> Self {
        Self::start_in(Some(NEXT_GROUP.fetch_add(1, Ordering::Relaxed)), site, line)
    }

    fn start_in(group: Option<u32>, site: &TestCluster, line: &str) -> Self {
        let log = site.dir.path().join("command.log");

        let mut command = site.command(&words(line));
        command.env(STEPWISE_VARIABLE, "1").stdout(Stdio::null()).stderr(File::create(&log).unwrap());
        if let Some(group) = group {
            command.gid(group);
        }
        Self { child: command.spawn().unwrap(), group, log, is_waiting: false }
    }

    fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Lets it take the step that it waits before, and does not wait for the result.
    pub fn resume(&mut self) {
        if std::mem::take(&mut self.is_waiting) {
            kill_process(self.pid(), Signal::CONT).unwrap();
        }
    }

    fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Lets it run until its next step, its end, or until `is_enough`. Returns whether it waits before a step.
    fn advance_until(&mut self, mut is_enough: impl FnMut() -> bool) -> bool {
        self.resume();
        wait_until("the command's next step", || {
            let stop = waitid(WaitId::Pid(self.pid()), WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
            self.is_waiting = matches!(stop, Ok(Some(_)));
            self.is_waiting || self.has_ended() || is_enough()
        });
        self.is_waiting
    }

    /// Returns `false` if it has ended instead.
    pub fn advance(&mut self) -> bool {
        self.advance_until(|| false)
    }

    /// Lets it run to its end. It may fail, but not crash. Returns whether it has succeeded.
    pub fn finish(mut self) -> bool {
        while self.advance() {}

        let code = self.child.wait().unwrap().code();
        let said = std::fs::read_to_string(&self.log).unwrap();
        assert!(
            matches!(code, Some(0 | 1)) && !said.contains("panicked"),
            "it has ended with {code:?}: {said}"
        );
        code == Some(0)
    }

    /// Drops all that it sends to this site, and lets it run until it has met that. The line is back after `meanwhile`.
    pub fn cut_off_from(&mut self, site: &TestCluster, meanwhile: impl FnOnce()) {
        let node: placement::Node = site.admin().list(placement::key::NODES).unwrap().remove(0);
        let addresses = node.cores.iter().chain([&site.fleet.nodes[0].control]);
        let ports = Vec::from_iter(addresses.map(|address| address.port().to_string())).join(", ");

        let group = self.group.expect("a command in a group of its own");
        let table = format!("inet line{group}");
        let rules = [
            format!("add table {table}"),
            format!("add chain {table} out {{ type filter hook output priority 0; }}"),
            format!("add rule {table} out meta skgid {group} tcp dport {{ {ports} }} counter drop"),
        ];
        run_to_end(Command::new("nft").arg(rules.join("; "))).unwrap();

        let has_dropped = || !run(&format!("nft list table {table}")).contains("packets 0 ");
        while self.advance_until(has_dropped) {}
        meanwhile();
        run(&format!("nft delete table {table}"));
    }
}

impl Drop for Stepwise {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
