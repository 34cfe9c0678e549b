//! The work and the faults that a seed draws.

use super::{RUN_MS, STEP_MS, Scenario, World};
use crate::Checked;
use crate::leases::applications::Job;
use crate::leases::{HOSTS, handle_of};
use crate::world::words;
use files_gateway::mount::MountEnv;
use files_protocol::{Credentials, Inode, LEASE_S, Op};
use volume::Range;

/// An episode that is shorter than this costs no lease.
const HARMLESS_MS: u64 = 500;
const PARTITION_MS_MIN: u64 = 1_000;
const PARTITION_MS_MAX: u64 = 120_000;
/// No client expires before this time, which a mount may have been silent for a third of.
const SHORT_CUT_END_MS: u64 = LEASE_S * 1000 * 2 / 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trouble {
    Hung,
    /// Its programs continue, but no message gets through.
    CutOff,
    /// Only its answers are delayed.
    Deaf,
    Stubborn,
}

pub(super) struct Episode {
    pub host: usize,
    pub trouble: Trouble,
    pub span_ms: Range,
}

impl World {
    fn begin_episode(&mut self, host: usize) {
        let trouble = self.rng.weighted(
            (1, Trouble::Hung),
            &[(1, Trouble::CutOff), (1, Trouble::Deaf), (1, Trouble::Stubborn)],
        );
        let len_ms =
            if self.rng.coin() { self.rng.below(HARMLESS_MS) } else { self.rng.between(3_000, 10_000) };
        self.add_episode(host, trouble, RUN_MS.min(self.now.mono_ms() + len_ms));
    }

    fn begin_partition(&mut self, host: usize) {
        let len_ms_max = self.rng.weighted((1, PARTITION_MS_MAX), &[(7, PARTITION_MS_MAX / 8)]);
        let mut end_ms = self.now.mono_ms() + self.rng.between(PARTITION_MS_MIN, len_ms_max);
        if self.scenario == Scenario::NoConflicts {
            end_ms = end_ms.min(SHORT_CUT_END_MS);
        }

        self.count("partitions that outlast a client", (end_ms - self.now.mono_ms() > LEASE_S * 1000).into());
        self.add_episode(host, Trouble::CutOff, end_ms);
    }

    pub(super) fn add_episode(&mut self, host: usize, trouble: Trouble, end_ms: u64) {
        self.log(format!("host {host} is {trouble:?} until {end_ms}"));
        self.count("mounts that hang, are cut off or return nothing", 1);
        let now_ms = self.now.mono_ms();
        self.episodes.push(Episode { host, trouble, span_ms: now_ms..end_ms });

        let mut promises = self.board.promises.borrow_mut();
        let excuses = promises.excuses.entry(host).or_default();
        excuses.may_be_evicted |= self.scenario != Scenario::NoConflicts && end_ms - now_ms >= HARMLESS_MS;
        excuses.may_lose_opens |= end_ms > SHORT_CUT_END_MS;
    }

    /// Has the next host break the locks of this one.
    pub(super) fn evict(&mut self, host: usize) {
        let Some(client) = self.mounts[host].client else { return };
        self.count("evictions by an administrator", 1);
        self.evicted.insert(client, host);

        let mut promises = self.board.promises.borrow_mut();
        let excuses = promises.excuses.entry(host).or_default();
        excuses.may_be_evicted = true;
        excuses.may_lose_opens = true;

        let mount = self.mounts[(host + 1) % HOSTS].mount.clone();
        mount.clone().env.spawn(async move {
            // The client may be gone already.
            _ = mount.env.call(&Credentials::default(), handle_of(Inode::ROOT), Op::Evict(client)).await;
        });
    }

    fn draw_work(&mut self, host: usize) {
        if self.scenario == Scenario::FullPool {
            return self.draw_saves(host);
        }

        let has_conflicts = self.scenario != Scenario::NoConflicts;
        if has_conflicts && self.rng.below(120) == 0 {
            self.jobs[host] = (self.rng.between(3, 40), self.rng.between(1, 4) as usize);
            self.mounts[host].programs.borrow_mut().begin_job(&mut self.rng);
        }

        if self.rng.below(400) == 0 {
            let drawn = if self.rng.coin() { Some(&self.favourite) } else { self.rng.pick(&Job::ORDINARY) };
            let job = drawn.copied().filter(|_| has_conflicts);
            self.start_job(host, job.unwrap_or(Job::WritePrivate));
            if job == Some(Job::ReadLog) {
                self.start_job(host, Job::ReadLog);
            }
        }
    }

    fn draw_saves(&mut self, host: usize) {
        if self.rng.below(100) == 0 {
            let is_full = self.rng.coin();
            self.log(format!("the pool is {}", if is_full { "full" } else { "not full" }));
            self.image.borrow_mut().is_full = is_full;
            self.board.promises.borrow_mut().was_pool_full |= is_full;
        }
        if self.rng.below(200) == 0 {
            self.start_job(host, Job::SaveConfig);
        }
    }

    /// Aims a fault and a rival at an application.
    fn ambush(&mut self, host: usize, rival: Job) -> Checked {
        if self.rng.coin() {
            if rival == Job::WriteState {
                self.request_snapshot();
            }
            return Ok(());
        }
        let other = (host + self.rng.between(1, HOSTS as u64 - 1) as usize) % HOSTS;
        if self.scenario != Scenario::FullPool {
            self.start_job(other, rival);
        }
        if rival == Job::RotateLog || self.scenario == Scenario::OneFault {
            return Ok(());
        }

        if self.rng.coin() {
            self.begin_partition(host);
        }
        match rival {
            Job::WriteJournal if self.rng.coin() => self.evict(host),
            Job::Archive => self.take_over()?,
            _ if self.rng.below(4) == 0 => self.take_over()?,
            _ => {}
        }
        Ok(())
    }

    pub(super) fn disturb(&mut self) -> Checked {
        let any_host = self.rng.below(HOSTS as u64) as usize;
        self.draw_work(any_host);
        if let Some((host, rival)) = self.board.exposed.take() {
            self.ambush(host, rival)?;
        }
        if self.scenario == Scenario::OneFault {
            return Ok(());
        }

        // A mount that comes back may have missed more than one leader.
        let is_one_back =
            self.episodes.iter().any(|episode| episode.span_ms.end / STEP_MS == self.now.mono_ms() / STEP_MS);
        if is_one_back && self.rng.below(3) == 0 {
            self.take_over()?;
        }

        let (host, odds) = self.exposed.take().map_or((any_host, 6000), |host| (host, 150));
        match self.rng.below(odds) {
            0 => self.take_over()?,
            1 => self.image.borrow_mut().dies_in = Some(self.rng.below(12)),
            2 => self.begin_episode(host),
            3 if !self.mounts[host].replays().is_empty() => {
                self.begin_episode(host);
                self.take_over()?;
            }
            4..7 => {
                self.half_open[host] = self.mounts[host].disconnect().or(self.half_open[host]);
                self.log(format!("host {host} loses its connection"));
                self.count("lost connections", 1);
            }
            7..11 => {
                let Some(call) = self.mounts[host].kill_program() else { return Ok(()) };
                self.history.note_abandoned(call.handle.inode, &call.op);
                self.log(format!("host {host} abandons {}", words(&call)));
                self.count("killed programs", 1);
            }
            11 if self.scenario != Scenario::NoConflicts && self.rng.below(4) == 0 => self.evict(host),
            _ => {}
        }
        Ok(())
    }
}
