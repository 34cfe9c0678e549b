//! The cases of a pool with one image: a part has a fault, the guest adds data, hosts are rebooted, and a second part dies.

use super::fault::{Fault, FaultKind, Part, Role};
use super::judge::{CaseOutcome, Judge, OUTAGE_S, QUIET_S, SETTLE_LIMIT_S};
use super::script::{OUT_AFTER_S, Script};
use crate::cluster::NodeState;
use crate::stalls::problems_of;
use crate::world::Over;
use engine_control::problems::{Evaluation, Facts, ProblemKind, Scope};
use engine_control::txn::forecast::Forecast;
use engine_control::what_if::{Fate, StopImpact, StopVerdict, fate_without, is_cut_off};

/// Within this many seconds `status` names a part that is slow.
const DETECTION_S: u64 = 30;
/// The same for what shows only in statistics: a loss of two percent, or read errors.
const SLOW_DETECTION_S: u64 = 120;
/// A worn disk shows its errors to scrubs, which are asked for this often.
const SCRUB_PERIOD_S: u64 = 5;
/// The guest adds up to half as much data again, but only what the sound cluster would take with one more PG on a disk.
const GROWN_PERCENT_MAX: u64 = 84;
/// It takes this many seconds for a percent. On a disk of 4 TB that would be 20 GB a second.
const GROWTH_S_PER_PERCENT: u64 = 2;
/// By how much the used space of these small slices varies between two collections of their garbage, in percent of their size.
const GARBAGE_PERCENT: i64 = 6;

pub(super) fn run(script: &mut Script, fault: Fault) -> Result<CaseOutcome, Over> {
    let mut judge = Judge { script, plot: fault, stage: "the fault" };
    let outcome = match fault.kind {
        FaultKind::Dead => judge.play_death()?,
        FaultKind::Slow | FaultKind::Worn | FaultKind::Lossy => judge.play_ailment()?,
        FaultKind::Drained => judge.play_drain()?,
        FaultKind::Replaced => judge.play_replacement()?,
    };

    // A drain leaves a smaller cluster, as it was asked to.
    if fault.kind != FaultKind::Drained {
        judge.grow()?;
    }
    judge.reboot_hosts()?;
    judge.play_second_death()?;
    Ok(outcome)
}

impl Judge<'_, Fault> {
    /// Runs until recovery has ended, and no PG changes.
    fn settle(&mut self) -> Result<(), Over> {
        let mut quiet_s = 0;
        let mut before = self.script.records();
        for _ in 0..SETTLE_LIMIT_S {
            self.serve_second()?;
            let records = self.script.records();
            let is_filling =
                records.iter().any(|pg| pg.acting.iter().any(|slice| !pg.in_sync.contains(slice)));

            quiet_s = if records == before && !is_filling { quiet_s + 1 } else { 0 };
            if quiet_s == QUIET_S {
                return Ok(());
            }
            before = records;
        }

        let status = self.status();
        self.require(false, "unsettled", || format!("recovery does not end: {status}"))
    }

    fn stopped_pgs(&self) -> usize {
        self.script.records().iter().filter(|record| record.primary.is_none()).count()
    }

    fn outcome(&self) -> CaseOutcome {
        if self.degraded_pgs() == 0 { CaseOutcome::Healed } else { CaseOutcome::Degraded }
    }

    /// Whether `status` promises that the loss of any part of this kind is healed.
    fn is_within_safe_level(&self, role: Role) -> bool {
        let (view, reports) = self.script.map();
        let roster = self.script.world.cluster.board.borrow().roster();
        let facts =
            Facts { view: &view, roster: &roster, reports: &reports, usage: &Default::default(), date_ms: 0 };
        let assessment = Evaluation::run(&facts, &|_| false);

        let pool = self.script.pool().id;
        let level = assessment.safe_levels.get(&pool).copied().unwrap_or_default();
        let safe_bytes = if role == Role::Disk { level.disk_bytes } else { level.host_bytes };
        safe_bytes.is_some_and(|bytes| assessment.spaces[&pool].used_bytes <= bytes)
    }

    /// The forecast for the death of the faulty part, if each slice were fuller by this many percent.
    fn forecast_loss(&self, percent: i64) -> Forecast {
        let (view, mut reports) = self.script.map();
        for stat in reports.0.values_mut().flat_map(|stats| stats.slices.values_mut()) {
            stat.used_bytes =
                stat.used_bytes.saturating_add_signed(stat.size_bytes.cast_signed() * percent / 100);
        }
        Forecast::without(&view, &reports, &self.script.slices_of(self.plot.part))
    }

    fn play_death(&mut self) -> Result<CaseOutcome, Over> {
        let part = self.plot.part;
        let forecast = self.forecast_loss(-GARBAGE_PERCENT);
        let most_lacking = self.forecast_loss(GARBAGE_PERCENT).lacking_room;
        let was_safe = self.is_within_safe_level(part.role());

        self.script.kill(part);
        self.serve_for(OUT_AFTER_S + OUTAGE_S)?;
        self.settle()?;

        self.require_true_status()?;
        let degraded = self.degraded_pgs();
        let problems = problems_of(&self.script.world.cluster);
        let has = |kind| problems.iter().any(|problem| problem.kind == kind);
        if forecast.unplaced.is_empty() {
            let lacking = forecast.lacking_room..=most_lacking;
            self.require(lacking.contains(&degraded), "forecast", || {
                format!("{degraded} PGs are degraded, not {lacking:?}")
            })?;
            self.require(!was_safe || degraded == 0, "unwarned", || format!("{degraded} PGs are degraded"))?;
        }

        let cause = if forecast.unplaced.is_empty() {
            ProblemKind::RecoveryTooFull
        } else {
            ProblemKind::PoolUnplaceable
        };
        let status = self.status();
        self.require(has(cause) == (degraded > 0), "unexplained", || {
            format!("{degraded} PGs are degraded: {status}")
        })?;
        Ok(self.outcome())
    }

    fn is_named(&self, part: Part) -> bool {
        let own = &self.script.world.cluster.nodes[part.host];
        let scope = part.disk.map_or(Scope::Node(own.id), |disk| Scope::Disk(own.layouts[disk].disk));
        let (view, _) = self.script.map();

        let is_avoided = self.script.slices_of(part).iter().all(|slice| view.is_failing(*slice))
            || !view.takes_part(own.id);
        is_avoided
            && problems_of(&self.script.world.cluster).iter().any(|problem| problem.subject.scope == scope)
    }

    fn play_ailment(&mut self) -> Result<CaseOutcome, Over> {
        let Fault { part, kind, .. } = self.plot;
        self.script.set_ailment(part, Some(kind));

        let limit_s = if kind == FaultKind::Slow { DETECTION_S } else { SLOW_DETECTION_S };
        let mut waited_s = 0;
        while !self.is_named(part) {
            let status = self.status();
            self.require(waited_s < limit_s, "unnamed", || format!("status has: {status}"))?;
            if kind == FaultKind::Worn && waited_s % SCRUB_PERIOD_S == 0 {
                self.script.scrub()?;
            }
            self.serve_second()?;
            waited_s += 1;
        }

        // The suspicion lasts for hours. Further errors would make the disk a second dead part.
        if kind == FaultKind::Worn {
            self.script.set_ailment(part, None);
        }
        self.serve_for(OUT_AFTER_S + OUTAGE_S)?;
        self.settle()?;

        // The reboots that follow end an exclusion, and the next one may blame another host.
        self.judge_second_death()?;
        Ok(self.outcome())
    }

    fn play_drain(&mut self) -> Result<CaseOutcome, Over> {
        let part = self.plot.part;
        let Ok(request) = self.script.plan_drain(part, &self.script.keys()) else {
            return Ok(CaseOutcome::Refused);
        };
        self.script.world.change("drain", |_| Ok(request.clone()))?;
        self.settle()?;

        let slices = self.script.slices_of(part);
        let left = self
            .script
            .records()
            .iter()
            .filter(|record| slices.iter().any(|slice| record.names(*slice)))
            .count();
        self.require(left == 0, "forecast", || format!("the drain was accepted, and leaves {left} PGs"))?;
        Ok(self.outcome())
    }

    fn play_replacement(&mut self) -> Result<CaseOutcome, Over> {
        self.script.kill(self.plot.part);
        self.serve_for(OUTAGE_S)?;
        self.settle()?;

        self.script.replace(self.plot.part)?;
        self.serve_for(OUTAGE_S)?;
        self.settle()?;
        let degraded = self.degraded_pgs();
        let status = self.status();
        self.require(degraded == 0, "unhealed", || format!("{degraded} PGs stay degraded: {status}"))?;
        Ok(CaseOutcome::Healed)
    }

    /// The guest adds what it could add if the faulty part's whole host were dead, and nothing had been moved.
    fn grow(&mut self) -> Result<(), Over> {
        self.stage = "the growth";
        let filled = self.script.scene.fill_percent;
        for percent in filled..=GROWN_PERCENT_MAX.min(filled * 3 / 2) {
            self.script.write_up_to(percent);
            self.serve_for(GROWTH_S_PER_PERCENT)?;
        }

        while !self.script.guest.borrow().is_done() {
            self.serve_second()?;
        }
        self.settle()
    }

    /// Reboots each host that `explain` allows it for.
    fn reboot_hosts(&mut self) -> Result<(), Over> {
        self.stage = "a reboot";
        for host in 0..self.script.scene.hardware.hosts.len() {
            let (view, _) = self.script.map();
            let roster = self.script.world.cluster.board.borrow().roster();
            let verdict = StopImpact::of(&view, &roster, self.script.node_of(host)).verdict;
            if self.script.world.cluster.nodes[host].state != NodeState::Running
                || verdict != StopVerdict::Safe
            {
                continue;
            }

            self.script.world.cluster.stop_node(host);
            self.serve_for(OUTAGE_S)?;
            self.await_stopped_pgs(0)?;

            self.script.world.cluster.bring_back(host);
            self.serve_for(OUTAGE_S)?;
            self.settle()?;
        }
        Ok(())
    }

    /// Members that work badly take their time to come back.
    fn await_stopped_pgs(&mut self, forecast: usize) -> Result<(), Over> {
        let mut waited_s = 0;
        while self.stopped_pgs() != forecast {
            let stopped = self.stopped_pgs();
            self.require(waited_s < OUTAGE_S, "forecast", || {
                format!("{stopped} PGs have stopped, not {forecast}")
            })?;
            self.script.pass_second()?;
            waited_s += 1;
        }
        Ok(())
    }

    /// What the second fault would do to each PG now. It must lose nothing, unless the first one was a death too.
    fn judge_second_death(&mut self) -> Result<Vec<Fate>, Over> {
        let Fault { kind, second, .. } = self.plot;
        let (view, _) = self.script.map();
        let pool = self.script.pool();
        let lost = self.script.slices_of(second);

        let fate_of = |record| {
            fate_without(&view, &pool, record, &|slice| {
                lost.contains(&slice) || is_cut_off(&view, record, slice)
            })
        };
        let records = self.script.records();
        let fates: Vec<Fate> = records.iter().map(fate_of).collect();
        let unreadable = fates.iter().filter(|fate| **fate == Fate::Unreadable).count();
        let is_only_death = kind != FaultKind::Dead;
        self.require(!is_only_death || unreadable == 0, "lost", || {
            format!("{unreadable} PGs depend on {second}")
        })?;
        Ok(fates)
    }

    fn play_second_death(&mut self) -> Result<(), Over> {
        self.stage = "the second fault";
        let Fault { part, second, .. } = self.plot;
        let fates = self.judge_second_death()?;

        let (view, _) = self.script.map();
        let roster = self.script.world.cluster.board.borrow().roster();
        let loses_majority = second.role() == Role::Host
            && StopImpact::of(&view, &roster, self.script.node_of(second.host)).loses_majority;
        if loses_majority || fates.iter().any(|fate| *fate >= Fate::Stopped) {
            return self.read_back();
        }

        self.script.kill(second);
        self.serve_for(OUTAGE_S)?;
        self.await_stopped_pgs(0)?;
        self.script.set_ailment(part, None);
        self.read_back()
    }
}
