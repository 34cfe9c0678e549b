//! What a voter knows is emptied, goes back in time, or changes places with another's: alone, and in a power cut of everything.
//!
//! In some seeds this is all that happens, so that each case is one that the store promises to survive (`metadata.md`,
//! *Founding, and voters that forget*): one voter forgets at a time, and is filled before the next one does; and after a power
//! cut of everything all voters are back within ten seconds, when one of them has gone back.

use crate::cluster::Cluster;
use crate::faults::FaultWeights;
use crate::options::Options;
use crate::run::Planted;
use consensus::planted::Bug;
use sim_env::clock::{MS, SEC};
use sim_env::disk::Contents;
use sim_env::rng::Stream;
use std::collections::{BTreeMap, VecDeque};

/// Seeds in which this happens, parts per million.
const SEEDS_PPM: u32 = 250_000;
/// From one case to the next: what was forgotten is filled within it.
const PAUSE_NS: u64 = 5 * SEC;
/// Time for some cases.
const SAFETY_NS: u64 = 60 * SEC;

/// A step of a case; nodes by their place.
#[derive(Clone, Copy, Debug)]
enum Step {
    Off(usize),
    On(usize),
    /// A copy is made of what is on its disk.
    Copy(usize),
    /// And put back.
    Back(usize),
    Empty(usize),
    Swap(usize, usize),
}

pub struct Regions {
    rng: Stream,
    left: VecDeque<(u64, Step)>,
    copies: BTreeMap<usize, Contents>,
    verbose: bool,
    /// Cases so far, by name.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Bugs that only this finds.
fn is_ours(planted: Planted) -> bool {
    matches!(
        planted,
        Planted::Consensus(
            Bug::FoundedByMajority | Bug::UnfilledVotes | Bug::FilledVoteForgotten | Bug::StartsAlone
        )
    )
}

impl Regions {
    /// Decides whether this is such a seed; then nothing else happens in it.
    pub fn draw(options: &mut Options, planted: Option<Planted>, verbose: bool) -> Option<Self> {
        let mut rng = Stream::new(options.seed, "regions");
        let drawn = rng.chance(SEEDS_PPM);
        if !planted.map_or(drawn, is_ours) {
            return None;
        }
        (options.nodes, options.voters) = (3, 3);
        (options.faults, options.safety_ns) = (FaultWeights::default(), SAFETY_NS);
        if let Some(mix) = &mut options.meta {
            // Few writes, so that none hides that another one is gone.
            (mix.voters_ppm, mix.put_ppm) = (0, mix.put_ppm.max(300_000));
        }
        let left = VecDeque::new();
        let copies = BTreeMap::new();
        Some(Self { rng, left, copies, verbose, counts: BTreeMap::new() })
    }

    /// Does what is due; draws the next case behind the last.
    pub fn look(&mut self, cluster: &mut Cluster) {
        let now = cluster.universe.now;
        if self.left.is_empty() {
            self.plan(now + PAUSE_NS);
        }
        while self.left.front().is_some_and(|(at, _)| *at <= now) {
            if let Some((_, step)) = self.left.pop_front() {
                self.take(cluster, step);
            }
        }
    }

    /// Brings the present case to its end.
    pub fn finish(&mut self, cluster: &mut Cluster) {
        while let Some((_, step)) = self.left.pop_front() {
            self.take(cluster, step);
        }
    }

    fn take(&mut self, cluster: &mut Cluster, step: Step) {
        if self.verbose {
            eprintln!("{} regions: {step:?}", sim_env::trace::stamp(cluster.universe.now));
        }
        match step {
            Step::Off(node) => cluster.power_off(node),
            Step::On(node) => cluster.bring_back(node),
            Step::Copy(node) => {
                let copy = cluster.region(node).contents();
                self.copies.insert(node, copy);
            }
            Step::Back(node) => {
                if let Some(copy) = self.copies.remove(&node) {
                    cluster.region(node).put_back(&copy);
                }
            }
            Step::Empty(node) => cluster.region(node).exchange_for_empty(),
            Step::Swap(a, b) => {
                let (of_a, of_b) = (cluster.region(a).contents(), cluster.region(b).contents());
                cluster.region(a).put_back(&of_b);
                cluster.region(b).put_back(&of_a);
            }
        }
    }

    fn plan(&mut self, at: u64) {
        let mut nodes = [0, 1, 2];
        self.rng.shuffle(&mut nodes);
        let [a, b, c] = nodes;
        let soon = |rng: &mut Stream| rng.below(2 * SEC);
        let (mut steps, name) = match self.rng.below(7) {
            0 => {
                let back = 2 * MS + soon(&mut self.rng);
                (vec![(0, Step::Off(a)), (MS, Step::Empty(a)), (back, Step::On(a))], "emptied")
            }
            1 => {
                let back = 2 * SEC + soon(&mut self.rng);
                let steps = vec![
                    (0, Step::Copy(a)),
                    (back, Step::Off(a)),
                    (back, Step::Back(a)),
                    (back + soon(&mut self.rng), Step::On(a)),
                ];
                (steps, "put back")
            }
            2 => (self.all_off(0, vec![Step::Empty(a)]), "emptied in a power cut"),
            3 => {
                let mut steps = self.all_off(2 * SEC, vec![Step::Back(a)]);
                steps.push((0, Step::Copy(a)));
                (steps, "put back in a power cut")
            }
            // One was away, one forgets everything; the one that knows comes last.
            4 => {
                let steps = vec![
                    (0, Step::Off(a)),
                    (2 * SEC, Step::Off(b)),
                    (2 * SEC, Step::Off(c)),
                    (2 * SEC, Step::Empty(c)),
                    (3 * SEC, Step::On(a)),
                    (3 * SEC, Step::On(c)),
                    (15 * SEC, Step::On(b)),
                ];
                (steps, "forgetful majority")
            }
            5 => {
                let steps = vec![
                    (0, Step::Copy(c)),
                    (MS, Step::Off(a)),
                    (2 * SEC, Step::Off(b)),
                    (2 * SEC, Step::Off(c)),
                    (2 * SEC, Step::Back(c)),
                    (3 * SEC, Step::On(a)),
                    (3 * SEC, Step::On(c)),
                    (5 * SEC + 2 * soon(&mut self.rng), Step::On(b)),
                ];
                (steps, "majority that went back")
            }
            _ => {
                let mut steps = self.all_off(0, vec![Step::Swap(a, b)]);
                let wrong = 8 * SEC;
                steps.extend([(wrong, Step::Off(a)), (wrong, Step::Off(b)), (wrong, Step::Swap(a, b))]);
                steps.extend([(wrong + SEC, Step::On(a)), (wrong + SEC, Step::On(b))]);
                (steps, "swapped")
            }
        };
        steps.sort_by_key(|(after, _)| *after);
        self.left = steps.into_iter().map(|(after, step)| (at + after, step)).collect();
        *self.counts.entry(name).or_default() += 1;
    }

    /// A power cut of everything after which all are back within four seconds.
    fn all_off(&mut self, at: u64, then: Vec<Step>) -> Vec<(u64, Step)> {
        let mut steps: Vec<(u64, Step)> = (0..3).map(|node| (at, Step::Off(node))).collect();
        steps.extend(then.into_iter().map(|step| (at + MS, step)));
        steps.extend((0..3).map(|node| (at + SEC + self.rng.below(3 * SEC), Step::On(node))));
        steps
    }
}
