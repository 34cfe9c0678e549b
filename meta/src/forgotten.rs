//! What a person is told of forgotten changes to images (`placement::skips`), and how the skips end.

use crate::names::name_of;
use crate::txn::disks::is_retired;
use crate::txn::{listed, put};
use crate::view::View;
use placement::Node;
use placement::skips::{FINDINGS_MAX, Forgotten, SKIPS};
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use wire::NodeId;
use wire::control::Write;

/// One sentence for each kind of finding. Images that have been removed since need none.
pub fn warnings(view: &View) -> Vec<String> {
    let findings = &view.skips().findings;
    let mut names: BTreeMap<Forgotten, Vec<String>> = BTreeMap::new();
    for (image, forgotten) in findings {
        if view.is_gone(*image) == (*forgotten == Forgotten::Creation) {
            names.entry(*forgotten).or_default().push(name_of(view, *image));
        }
    }

    let mut warnings = Vec::from_iter(names.iter().map(|(forgotten, names)| describe(*forgotten, names)));
    if findings.len() >= FINDINGS_MAX {
        warnings.push(format!(
            "only {FINDINGS_MAX} images with forgotten changes are on record, and there may be more"
        ));
    }
    warnings
}

fn describe(forgotten: Forgotten, names: &[String]) -> String {
    let images = listed(names, "image", "images");
    match forgotten {
        Forgotten::Creation => {
            format!(
                "the metadata has forgotten the creation of {images}, whose data is kept until you confirm"
            )
        }
        Forgotten::Change => format!(
            "the metadata may have forgotten a rollback, or a change to the snapshots, size or parent, of {images}, \
             whose contents and snapshots may then be wrong"
        ),
        Forgotten::Removal => {
            format!("the metadata has forgotten the removal of {images}, whose data may be erased already")
        }
    }
}

/// The nodes that may yet bring findings, because they or some of their disks are down.
pub fn absent_nodes(view: &View) -> Vec<NodeId> {
    let is_present = |node: &Node| {
        let disks = node.disks.iter().filter(|disk| !is_retired(view, disk.uuid));
        let mut slices = disks.flat_map(|disk| &disk.slices);
        view.live().contains_key(&node.id) && slices.all(|slice| view.up(slice.id).is_some())
    };
    view.nodes().values().filter(|node| !is_present(node)).map(|node| node.id).collect()
}

/// The write that ends all skips, if there are any. The objects of forgotten images and pools are then erased.
pub fn end_skips(view: &View) -> Option<Write> {
    if view.skips().open.is_empty() {
        return None;
    }
    put(SKIPS.to_owned(), &view.skips().ended()).ok().or_bug()
}
