//! `drystone backup get`.

use crate::cmd::{Global, Table, or_dash};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::units::ByteSize;
use admin_transfer::backup::get::GetFile;
use admin_volumes::snapshot_files::{Fetched, ListedEntry};
use meta::date::date;

pub(super) fn run(global: &Global, cluster: &mut Cluster, request: &GetFile) -> Result<(), Error> {
    let contents = request.run(cluster, global)?;
    let when = date(contents.point_ms);

    match &contents.fetched {
        Fetched::File { size_bytes } => {
            // Standard output may belong to the data.
            let Some(file) = request.file() else { return Ok(()) };
            let text = format!("{} written as it was at {when}: {}", file.display(), ByteSize(*size_bytes));
            global.either(&contents, &text)
        }
        Fetched::Directory { entries, more } => {
            let table = Table::of(entries)
                .with("MODIFIED", |entry: &ListedEntry| or_dash(entry.modified_ms.map(date)))
                .with(">SIZE", |entry| or_dash(entry.size_bytes.map(ByteSize)))
                .with("NAME", |entry| &entry.name);
            global.either(&contents, &table.text())?;

            let rest = if *more { ", and has more entries than these" } else { "" };
            global.remark([format!("this is the directory as it was at {when}{rest}")]);
            Ok(())
        }
    }
}
