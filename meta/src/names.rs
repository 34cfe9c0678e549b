//! What messages call nodes, slices and images.

use crate::txn::files::split_volume_name;
use crate::txn::last_word;
use crate::view::View;
use placement::files::Kind;
use wire::{ImageId, NodeId, SliceId};

/// A node's name in messages, such as `node 2 (host2)`.
pub fn node_name(view: &View, node: NodeId) -> String {
    let host = view.nodes().get(&node).map_or("not in the cluster", |node| &node.host);
    format!("node {node} ({host})")
}

/// A slice's name in messages, such as `host2:nvme0n1/3`.
pub fn slice_name(view: &View, slice: SliceId) -> String {
    if let Some(name) = registered_slice_name(view, slice) {
        return name;
    }

    match view.disk_record_of(slice) {
        Some(disk) => format!("a former disk of {}", node_name(view, disk.node)),
        None => format!("slice {slice}"),
    }
}

fn registered_slice_name(view: &View, slice: SliceId) -> Option<String> {
    let node = view.nodes().get(&view.home(slice)?.node)?;

    for disk in &node.disks {
        let Some(index) = disk.slices.iter().position(|candidate| candidate.id == slice) else {
            continue;
        };

        let short_name = basename(&disk.path);
        let is_unique = node.disks.iter().filter(|other| basename(&other.path) == short_name).count() == 1;
        let disk_name = if is_unique { short_name } else { &disk.path };
        return Some(format!("{}:{disk_name}/{index}", node.host));
    }
    None
}

fn basename(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

/// An image's name, or the last one that it had.
pub fn name_of(view: &View, image: ImageId) -> String {
    if let Some(record) = view.image_records().get(&image) {
        return record.name.clone();
    }

    let former_name = view.layers().of(image).and_then(|layers| layers.former_name.clone());
    former_name.unwrap_or_else(|| format!("number {image}"))
}

/// An image's name in messages: `file system home` for `fs/home`, `store main` for `s3/main`, and `image vm1` for a disk.
pub fn display_name(image_name: &str) -> String {
    match split_volume_name(image_name) {
        Some((kind, name)) => format!("{} {name}", kind.noun()),
        None => format!("image {image_name}"),
    }
}

/// The command that starts a stopped volume, in backticks.
pub fn start_command(image_name: &str) -> String {
    let (kind, name) = split_volume_name(image_name).unwrap_or((Kind::FileSystem, image_name));
    format!("`drystone {} start {}`", kind.command(), last_word(name))
}

/// The ports on which a node listens, as a firewall needs them: "TCP ports 7700 and 7710 to 7713".
pub fn tcp_ports(node: &placement::Node) -> String {
    let control = node.control.port();
    match node.cores.as_slice() {
        [first, .., last] => format!("TCP ports {control} and {} to {}", first.port(), last.port()),
        [only] => format!("TCP ports {control} and {}", only.port()),
        [] => format!("TCP port {control}"),
    }
}
