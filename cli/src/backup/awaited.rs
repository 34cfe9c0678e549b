//! How far a cluster is whose metadata was restored.

use crate::cluster::Cluster;
use crate::error::CliError;
use control::restored::{LEFT_OUT, LeftOut, unheard};
use control::view::View;
use placement::restored::{HELD, RESTORED, Restored};
use placement::{Pool, key};
use std::collections::BTreeSet;
use wire::SliceId;
use wire::control::Change;

/// The restored metadata as the cluster sees it.
pub struct Awaited {
    /// Its key.
    pub restored: Restored,
    /// Slices that have not been heard.
    pub slices: BTreeSet<SliceId>,
    /// Their nodes, for people.
    pub nodes: Vec<String>,
    /// Restored placement groups that do not exist yet.
    pub pgs: u32,
    /// A warning of records that did not come back.
    pub left_out: Option<String>,
}

/// What is still awaited after a restore; `None` when there was none, or a person has confirmed it.
pub fn awaited(cluster: &mut Cluster) -> Result<Option<Awaited>, CliError> {
    if cluster.get::<Restored>(RESTORED)?.is_none() {
        return Ok(None);
    }
    let mut view = View::default();
    for prefix in [RESTORED, HELD, key::NODES, key::DISKS, key::POOLS, key::PGS, key::NEXT_ID] {
        for item in cluster.range(prefix)? {
            view.apply(&Change::Put(item));
        }
    }
    let Some(restored) = view.holdings().unconfirmed().cloned() else { return Ok(None) };
    let missing: Vec<_> = match restored.begin_above {
        Some(_) => Vec::new(),
        None => unheard(&view, &restored).collect(),
    };
    let nodes: BTreeSet<_> = missing.iter().map(|(node, _)| *node).collect();
    let host = |node: &wire::NodeId| view.nodes().get(node).map_or("?", |node| node.host.as_str()).to_owned();
    let pgs = |pool: &Pool| pool.pg_count - (view.pgs_of_pool(pool.id).count() as u32).min(pool.pg_count);
    let pools = view.pools().values().filter(|pool| pool.id < restored.new_pools && !pool.removing);
    Ok(Some(Awaited {
        slices: missing.into_iter().map(|(_, slice)| slice).collect(),
        nodes: nodes.iter().map(|node| format!("{node} ({})", host(node))).collect(),
        pgs: pools.map(pgs).sum(),
        left_out: LeftOut::warning(&cluster.list(LEFT_OUT)?),
        restored,
    }))
}

impl Awaited {
    /// What a person should know and do.
    pub fn sentence(&self) -> String {
        let from = &self.restored.from;
        if !self.slices.is_empty() {
            return format!(
                "the metadata was restored from {from}; its placement groups wait until nodes {} have said what their disks \
                 hold",
                self.nodes.join(", ")
            );
        }
        let left_out = self.left_out.as_ref().map(|warning| format!(". {warning}")).unwrap_or_default();
        format!(
            "the metadata was restored from {from}: nothing is erased until `drystone meta confirm`{left_out}"
        )
    }
}
