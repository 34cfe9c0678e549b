//! `drystone disk info`: what is on a disk, or on an SSD in front of some.

use super::Global;
use crate::output::Table;
use admin::disk_status;
use admin::system::signatures::listed;
use admin::units::ByteSize;
use admin::words::shell_word;
use node::Error;
use node::disks::info::{DeviceView, DiskView, FastView, SsdView, View};
use std::path::PathBuf;

pub(super) fn run(global: &Global, paths: &[PathBuf]) -> Result<(), Error> {
    let found = paths.iter().map(|path| View::read(path)).collect::<Result<Vec<_>, _>>()?;
    let text = |view: &View<'_>| match view {
        View::Disk(disk) => disk_text(disk),
        View::Ssd(ssd) => ssd_text(ssd),
    };
    Ok(global.either(&found, &found.iter().map(text).collect::<Vec<_>>().join("\n"))?)
}

fn disk_text(view: &DiskView<'_>) -> String {
    let DiskView { path, disk, cluster, node, unused_bytes, .. } = *view;
    let (owner, size) =
        (node.map_or("none yet".to_string(), |node| node.to_string()), ByteSize(view.size_bytes));
    let mut lines = vec![format!(
        "{}\n  disk     {disk}\n  cluster  {cluster}\n  node     {owner}\n  size     {size}",
        path.display()
    )];
    lines.extend(
        (unused_bytes > 0).then(|| format!("  note     it {}", disk_status::grown(unused_bytes, path, node))),
    );
    lines.extend(view.fast.iter().map(|FastView { ssd, path, size_bytes, .. }| {
        let place = path.as_ref().map_or("which is missing".into(), |path| format!("at {}", path.display()));
        format!("  fast     {} of SSD {ssd}, {place}", ByteSize(*size_bytes))
    }));
    lines.extend(view.device.iter().map(|device| format!("  device   {}", device_text(device))));
    if !view.leftovers.is_empty() {
        let (left, word) = (listed(&view.leftovers), shell_word(path));
        lines.push(format!(
            "  warning  left of an earlier use, and others may take the disk for theirs: {left}\n           \
                 with its node stopped: drystone disk check --repair {word}"
        ));
    }
    let table = Table::of(&view.slices)
        .with("  SLICE", |one| format!("  {}", one.slice))
        .with(">OFFSET", |one| one.offset)
        .with(">SIZE", |one| ByteSize(one.size_bytes));
    format!("{}\n{}", lines.join("\n"), table.text())
}

fn device_text(device: &DeviceView) -> String {
    let cache = match (device.volatile_cache, device.fua) {
        (false, _) => "writes are durable when they complete",
        (true, true) => "volatile cache, durable writes one by one (FUA)",
        (true, false) => "volatile cache, durable writes by flushing",
    };
    let atomic = match device.atomic_write_bytes {
        0 => "nothing said of atomic writes".to_owned(),
        bytes => format!("atomic writes up to {}", ByteSize(u64::from(bytes))),
    };
    let discard = if device.discard_max_bytes > 0 { "discards" } else { "does not discard" };
    let polls = if device.polls { "has poll queues" } else { "no poll queues" };
    let (logical, physical) = (device.logical_block_bytes, device.physical_block_bytes);
    format!("sectors of {logical} bytes ({physical} physical); {cache}; {atomic}; {discard}; {polls}")
}

fn ssd_text(view: &SsdView<'_>) -> String {
    let SsdView { path, ssd, cluster, .. } = *view;
    let (path, size, free) = (path.display(), ByteSize(view.size_bytes), ByteSize(view.free_bytes));
    let table = Table::of(&view.shares)
        .with("  SHARE OF DISK", |one| format!("  {}", one.disk))
        .with(">OFFSET", |one| one.offset)
        .with(">SIZE", |one| ByteSize(one.size_bytes));
    format!(
        "{path}\n  ssd      {ssd}\n  cluster  {cluster}\n  size     {size}\n  free     {free}\n{}",
        table.text()
    )
}
