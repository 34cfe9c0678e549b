//! What a workload knows of the partition, and which errors the victim may get.

use super::outage::{Consent, LeaderFault, Outage, Phase};
use crate::files::Workdir;
use crate::files::admin::Admin;
use crate::finding::Checked;
use crate::history::lock;
use crate::stage::Client;
use std::path::PathBuf;
use std::sync::Arc;

/// The numbers of the two hosts.
pub const VICTIM: usize = 0;
pub const SURVIVOR: usize = 1;
pub const HOSTS: usize = 2;
/// How many files a workload uses.
pub const FILES: usize = 12;

/// What the victim has at stake in a workload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stake {
    Reads,
    /// Changes of files that the survivor leaves alone.
    OwnChanges,
    ContendedChanges,
    Lock,
}

pub struct Scene<'a> {
    pub dir: Workdir<'a>,
    pub admin: Admin,
    pub outage: Arc<Outage>,
    pub consents: [Consent; HOSTS],
    pub stake: Stake,
    /// All workloads use the same mount, so the eviction of one hits the others.
    pub shares_mount: bool,
}

impl Scene<'_> {
    pub fn file(&self, client: &Client<'_>, number: usize) -> PathBuf {
        self.dir.path(client, number.to_string())
    }

    pub fn allow(&self, client: &Client<'_>, phase: Phase) {
        // The victim may be blocked until the partition ends, so it has no say in that.
        let is_last_say = client.host == VICTIM && phase == Phase::Cut;
        *lock(&self.consents[client.host]) = if is_last_say { Phase::Healed } else { phase };
    }

    pub fn wait_for(&self, client: &Client<'_>, phase: Phase) -> Checked {
        self.allow(client, phase);
        client.wait_until(|| self.outage.phase() >= phase)
    }

    /// Runs the victim's program from now, and the survivor's from the cut. Returns after the partition.
    pub fn run(
        &self,
        victim: impl Fn(&mut Client<'_>) -> Checked + Sync,
        survivor: impl Fn(&mut Client<'_>) -> Checked + Sync,
    ) -> Checked {
        self.dir.stage.run(1, |client| {
            let result = if client.host == VICTIM {
                victim(client)
            } else {
                self.wait_for(client, Phase::Cut).and_then(|()| survivor(client))
            };

            self.allow(client, Phase::Healed);
            result?;
            self.wait_for(client, Phase::Healed)
        })
    }

    fn may_be_evicted(&self) -> bool {
        let plan = self.outage.plan;
        let has_buffers = self.dir.promises.managed_buffers && !self.dir.promises.write_through;

        let stake = if self.shares_mount { Stake::Lock } else { self.stake };
        let is_contested = match stake {
            Stake::Reads => false,
            Stake::OwnChanges => has_buffers && plan.leader != LeaderFault::None,
            Stake::ContendedChanges => has_buffers,
            Stake::Lock => has_buffers || plan.breaks_locks,
        };
        is_contested || self.outage.may_have_expired()
    }

    /// Turns the error of an eviction into `None`, if there has been a reason for one.
    #[track_caller]
    pub fn unless_evicted<T>(&self, result: std::io::Result<T>) -> Checked<Option<T>> {
        let is_eviction = |error: &std::io::Error| match error.raw_os_error() {
            // A page of a mapping that cannot be read gives `EFAULT`.
            Some(libc::EIO | libc::EFAULT) => true,
            Some(libc::EBADF) => !self.dir.promises.fences_with_eio,
            // An evicted client no longer keeps files that have lost their names.
            Some(libc::ESTALE) => self.stake == Stake::Reads,
            _ => false,
        };
        match result {
            Err(error) if is_eviction(&error) && self.may_be_evicted() => Ok(None),
            result => Ok(Some(result?)),
        }
    }
}
