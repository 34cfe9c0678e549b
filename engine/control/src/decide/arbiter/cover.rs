//! Vertex covers of the graph of faulty links: sets of nodes without which no faulty link is left.
//!
//! Finding the smallest is NP-hard. A small graph gets all its minimal covers. A large one gets a greedy cover for each of a few seeds,
//! which is exact for what single faults make: one bad host, or two sides that are cut apart.

use std::collections::BTreeSet;
use wire::NodeId;

/// The most nodes of a graph whose subsets are all tried. It has at most 36 minimal covers.
const EXHAUSTIVE_NODES_MAX: usize = 10;

pub(super) type Nodes = BTreeSet<NodeId>;

/// Vertices are indices into `nodes`, and a cover has one flag for each.
pub(super) struct FaultGraph {
    nodes: Vec<NodeId>,
    neighbours: Vec<Vec<usize>>,
}

impl FaultGraph {
    pub(super) fn new(links: &[[NodeId; 2]]) -> Self {
        let nodes = Vec::from_iter(links.iter().flatten().copied().collect::<Nodes>());
        let mut neighbours = vec![Vec::new(); nodes.len()];
        for ends in links {
            let [one, other] = ends.map(|end| nodes.partition_point(|node| *node < end));
            neighbours[one].push(other);
            neighbours[other].push(one);
        }
        Self { nodes, neighbours }
    }

    /// At least one cover, and none from which a node could be spared. `seeds` are guesses for a large graph.
    pub(super) fn minimal_covers(&self, seeds: &[Nodes]) -> BTreeSet<Nodes> {
        let covers: Vec<Vec<bool>> = if self.nodes.len() <= EXHAUSTIVE_NODES_MAX {
            let subset = |bits: u32| Vec::from_iter(self.vertices().map(|vertex| bits >> vertex & 1 == 1));
            (0..1 << self.nodes.len()).map(subset).filter(|cover| self.is_minimal_cover(cover)).collect()
        } else {
            let flags = |seed: &Nodes| self.nodes.iter().map(|node| seed.contains(node)).collect();
            let greedy = self.completed(flags(&Nodes::new()));
            let other_side = greedy.iter().map(|is_in| !is_in).collect();
            seeds.iter().map(flags).chain([greedy, other_side]).map(|seed| self.completed(seed)).collect()
        };

        let nodes =
            |cover: Vec<bool>| self.vertices().filter(|at| cover[*at]).map(|at| self.nodes[at]).collect();
        covers.into_iter().map(nodes).collect()
    }

    fn vertices(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    /// The links of a vertex that their other ends do not cover.
    fn open_links(&self, vertex: usize, cover: &[bool]) -> usize {
        self.neighbours[vertex].iter().filter(|neighbour| !cover[**neighbour]).count()
    }

    fn is_minimal_cover(&self, cover: &[bool]) -> bool {
        self.vertices().all(|vertex| cover[vertex] == (self.open_links(vertex, cover) > 0))
    }

    /// Adds the vertex with the most open links until none is left, and then removes those that can be spared.
    fn completed(&self, mut cover: Vec<bool>) -> Vec<bool> {
        let mut open: Vec<usize> = self.vertices().map(|vertex| self.open_links(vertex, &cover)).collect();
        while let Some(worst) =
            self.vertices().filter(|at| !cover[*at] && open[*at] > 0).max_by_key(|at| open[*at])
        {
            cover[worst] = true;
            for neighbour in &self.neighbours[worst] {
                open[*neighbour] -= 1;
            }
        }

        for vertex in self.vertices() {
            cover[vertex] = self.open_links(vertex, &cover) > 0;
        }
        cover
    }
}
