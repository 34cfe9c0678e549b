//! The clients before 0.6.0 that a split waits for, because they would not follow it.

use crate::view::View;
use placement::split::OldClient;
use wire::PoolId;

/// Describes the clients that the live nodes report for a pool.
pub(super) fn old_clients(view: &View, pool: PoolId) -> impl Iterator<Item = String> {
    let reports = view.live().keys().filter_map(move |node| view.splits.report(pool, *node));
    reports.flat_map(|report| &report.old_clients).map(move |client| describe_client(view, client))
}

fn describe_client(view: &View, client: &OldClient) -> String {
    let process = match &client.program {
        Some(program) => format!("{} (process {}) on {}", program.program, program.pid, program.host),
        None => format!("a program at {}", client.address),
    };

    let images = client.images.iter().filter_map(|image| view.image_records().get(image));
    let names = Vec::from_iter(images.map(|image| image.name.as_str())).join(" and ");
    if names.is_empty() { process } else { format!("{process} with image {names}") }
}
