//! How far a cluster is whose metadata was restored, in words.

use crate::Error;
use crate::cluster::Cluster;
use meta::restored::{LEFT_OUT, LeftOut, NotYet, Pending, reads_confirm};
use meta::txn::some_of;
use meta::view::View;
use placement::restored::{Doubt, RESTORED, Restored};
use std::collections::BTreeMap;

/// The restored metadata as the cluster sees it.
pub struct Awaited {
    /// What was read.
    pub view: View,
    /// Where it came from.
    pub from: String,
    /// What keeps a person from confirming it.
    pub obstacle: Option<NotYet>,
    /// What a person accepts by confirming it.
    pub warnings: Vec<String>,
}

/// What is still awaited after a restore; `None` when there was none, or a person has confirmed it.
pub fn awaited(cluster: &mut Cluster) -> Result<Option<Awaited>, Error> {
    if cluster.get::<Restored>(RESTORED)?.is_none() {
        return Ok(None);
    }
    let keys = cluster.keys(&reads_confirm())?;
    let view = keys.view()?;
    let (Some(restored), Some(pending)) = (view.holdings().unconfirmed(), Pending::of(&view)) else {
        return Ok(None);
    };
    let mut warnings = Vec::from_iter(LeftOut::warning(&keys.all(LEFT_OUT)?));
    let mut doubted: BTreeMap<Doubt, Vec<&str>> = BTreeMap::new();
    for (id, doubt) in &restored.doubts {
        if let Some(image) = view.image_records().get(id).filter(|image| image.damaged.is_none()) {
            doubted.entry(*doubt).or_default().push(&image.name);
        }
    }
    warnings.extend(doubted.iter().map(|(doubt, names)| {
        format!("WARNING: check the contents of image(s) {}: {doubt}", some_of(names))
    }));
    let unheld = keys.images_in(&view, &pending.unheld)?;
    if !unheld.is_empty() {
        warnings.push(format!(
            "WARNING: parts of image(s) {} may lie on the missing disks alone, and read as zeroes without them, or fail to read in an \
             erasure-coded pool",
            some_of(&unheld)
        ));
    }
    let from = match restored.source.as_ref().and_then(|source| source.file) {
        Some(_) => {
            format!("{}, with images and snapshots as of {}", restored.from, meta::date::date(restored.of_ms))
        }
        None => restored.from.clone(),
    };
    Ok(Some(Awaited { from, obstacle: pending.obstacle, warnings, view }))
}

impl Awaited {
    /// What a person should know and do.
    pub fn sentence(&self) -> String {
        let restored = format!("the metadata was restored from {}", self.from);
        let first = match &self.obstacle {
            Some(NotYet::Unheard(nodes)) => {
                return format!(
                    "{restored}; its placement groups wait until nodes {nodes} have said what their disks hold"
                );
            }
            Some(obstacle @ (NotYet::Taking(_) | NotYet::Late(_) | NotYet::NoPool(_))) => {
                format!("{restored}; {obstacle}")
            }
            Some(NotYet::Forming) | None => {
                format!("{restored}: nothing is erased until `drystone meta confirm`")
            }
        };
        [&[first], &self.warnings[..]].concat().join(". ")
    }
}
