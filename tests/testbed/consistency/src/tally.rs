//! What the rounds of a run have covered.

use crate::finding::{Anomaly, Checked};
use crate::history::Evidence;
use crate::runner::Report;
use cli_output::Table;
use std::collections::BTreeMap;

/// A run passes only if each workload has this much.
const EVIDENCE_MIN: Evidence = 10;

#[derive(Default)]
struct Row {
    operations: usize,
    evidence: Evidence,
    findings: usize,
}

#[derive(Default)]
pub struct Tally {
    pub rounds: u64,
    kills: u64,
    workloads: BTreeMap<&'static str, Row>,
}

impl Tally {
    pub fn add(&mut self, report: &Report) {
        self.rounds += 1;
        self.kills += u64::from(report.killed_at.is_some());

        for verdict in &report.verdicts {
            let row = self.workloads.entry(verdict.workload).or_default();
            row.operations += verdict.trace.len();
            match verdict.result {
                Ok(evidence) => row.evidence += evidence,
                Err(_) => row.findings += 1,
            }
        }
    }

    pub fn has_findings(&self) -> bool {
        self.workloads.values().any(|row| row.findings > 0)
    }

    pub fn require_evidence(&self) -> Checked {
        match self.workloads.iter().min_by_key(|(_, row)| row.evidence) {
            None => Anomaly::Inconclusive.found("no workload has run"),
            Some((name, Row { evidence, .. })) if *evidence < EVIDENCE_MIN => Anomaly::Inconclusive
                .found(format!("{name} has {evidence} of {EVIDENCE_MIN} results across hosts")),
            Some(_) => Ok(()),
        }
    }

    pub fn text(&self) -> String {
        let mut table = Table::new(&["WORKLOAD", "OPERATIONS", "ACROSS HOSTS", "FINDINGS"]);
        for (name, row) in &self.workloads {
            table.row([
                (*name).to_owned(),
                row.operations.to_string(),
                row.evidence.to_string(),
                row.findings.to_string(),
            ]);
        }
        format!("{}\nrounds: {}, leaders killed: {}", table.text().trim_end(), self.rounds, self.kills)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::WorkloadOutcome;

    fn report(workload: &'static str, result: Checked<Evidence>) -> Report {
        Report { verdicts: vec![WorkloadOutcome { workload, result, trace: Vec::new() }], killed_at: None }
    }

    #[test]
    fn each_workload_needs_evidence_of_its_own() {
        let mut tally = Tally::default();
        assert!(tally.require_evidence().is_err());

        tally.add(&report("busy", Ok(1000)));
        tally.add(&report("idle", Ok(EVIDENCE_MIN - 1)));
        assert!(tally.require_evidence().is_err());

        tally.add(&report("idle", Ok(1)));
        assert!(tally.require_evidence().is_ok());
        assert!(!tally.has_findings());

        tally.add(&report("busy", Anomaly::Lost.found("a record")));
        assert!(tally.has_findings());
    }
}
