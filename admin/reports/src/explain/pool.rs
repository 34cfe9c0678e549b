//! `explain pool`: which failures a pool survives.

use super::Explainer;
use crate::layout;
use admin_cluster::Error;
use admin_cluster::state::ClusterState;
use meta::problems::{ProblemKind, Scope};
use meta::survival::Survival;
use meta::txn::plural;
use meta::txn::spread::Domain;
use placement::layout::Level;
use placement::{Pool, Topology};
use std::cmp::Reverse;
use std::collections::BTreeMap;

impl Explainer<'_> {
    /// Explains the pool with this name, or all pools.
    pub(super) fn explain_pools(&mut self, name: Option<&str>) -> Result<(), Error> {
        let view = &self.state.view;
        let topology = view.topology();

        for pool in view.pools().values() {
            if name.is_none_or(|name| pool.name == name) {
                self.explain_pool(pool, &topology);
            }
        }
        if self.findings.is_empty() {
            if let Some(name) = name {
                return Err(Error::not_found("pool", name));
            }
            self.report("there is no pool");
        }

        self.report_problems(|problem| match problem.subject.scope {
            Scope::Pool(_) => name.is_none_or(|name| problem.subject.name == name),
            Scope::Metadata | Scope::Domain(_) => true,
            _ => problem.kind == ProblemKind::NodeDown && problem.cause.is_none(),
        });
        Ok(())
    }

    fn explain_pool(&mut self, pool: &Pool, topology: &Topology) {
        let spread = layout::describe_spread(pool, &topology.spread(pool.id));
        self.report(format!(
            "pool {} keeps {}, and serves with {}; {spread}. Now:",
            pool.name,
            pool.kept(),
            pool.min_copies
        ));
        for domain in failure_domains(self.state) {
            self.report(format!("  {}", describe_fault_tolerance(self.state, topology, pool, domain)));
        }
    }
}

/// The kinds of failure domain that the cluster has, the smallest first.
fn failure_domains(state: &ClusterState) -> Vec<Domain> {
    let mut domains = vec![Domain::Disk, Domain::Host];
    for level in Level::ALL {
        if state.view.layout.nodes.values().any(|location| location.contains_key(&level)) {
            domains.push(Domain::Above(level));
        }
    }
    domains
}

/// Says how many failure domains of one kind a pool can lose now.
fn describe_fault_tolerance(
    state: &ClusterState,
    topology: &Topology,
    pool: &Pool,
    domain: Domain,
) -> String {
    let Survival { served, survived, .. } = Survival::of(&state.view, topology, pool, domain);

    // I/O also needs the metadata's quorum. In the worst case the domains with the most voters fail.
    let voter_counts = live_voters_per_domain(state, domain);
    let mut tolerated = 0;
    while tolerated < served {
        let voters_lost: usize = voter_counts.iter().take(tolerated + 1).sum();
        if voters_lost > state.spare_voters() {
            break;
        }
        tolerated += 1;
    }

    let remark = if tolerated < served {
        format!(" (the metadata voters allow no more; the pool alone would allow {served})")
    } else {
        String::new()
    };
    format!(
        "{tolerated} {}{} may fail with I/O continuing{remark}, and {survived} without loss of data",
        domain.word(),
        plural(tolerated, "", "s")
    )
}

/// The number of live voters in each failure domain of one kind, the largest first. The loss of a disk costs no voter.
fn live_voters_per_domain(state: &ClusterState, domain: Domain) -> Vec<usize> {
    let view = &state.view;

    let mut voters_by_label: BTreeMap<Option<&String>, usize> = BTreeMap::new();
    for voter in state.roster.voters.iter().filter(|voter| state.is_up(**voter)) {
        let label = match domain {
            Domain::Disk => continue,
            Domain::Host => view.nodes().get(voter).map(|node| &node.host),
            Domain::Above(level) => view.layout.nodes.get(voter).and_then(|location| location.get(&level)),
        };
        *voters_by_label.entry(label).or_default() += 1;
    }

    let mut counts: Vec<usize> = voters_by_label.into_values().collect();
    counts.sort_unstable_by_key(|count| Reverse(*count));
    counts
}
