//! `drystone usage`: what each key and each pool uses, against its quotas.

use super::{Global, Table};
use admin_cluster::Error;
use admin_cluster::quotas::{self, used_of_limit};
use admin_cluster::units::ByteSize;
use admin_reports::s3_traffic::{Bill, TenantTraffic};
use meta::usage::{AccountUsage, Resource};

/// Which keys and pools.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone usage
  drystone usage --key anna --json

A tenant sees its own key. `drystone image du` shows single images.")]
pub struct UsageArgs {
    /// Only the key of this name
    #[arg(long, value_name = "NAME")]
    key: Option<String>,
    /// Only this pool
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
}

fn table(heading: &str, rows: &[AccountUsage]) -> Option<String> {
    let table = Table::of(rows)
        .with(heading, |row| if row.removed { format!("{} (removed)", row.name) } else { row.name.clone() })
        .with(">STORED", |row| used_of_limit(row, Resource::Bytes))
        .with(">IMAGES", |row| used_of_limit(row, Resource::Images))
        .with(">SNAPSHOTS", |row| used_of_limit(row, Resource::Snapshots))
        .with(">VOLUMES", |row| used_of_limit(row, Resource::Volumes))
        .with(">METADATA", |row| used_of_limit(row, Resource::MetadataBytes));
    (!rows.is_empty()).then(|| table.text())
}

fn traffic_table(rows: &[TenantTraffic]) -> Option<String> {
    let table = Table::of(rows)
        .with("TENANT", |row| &row.tenant)
        .with(">S3 REQUESTS", |row| row.total.requests)
        .with(">UPLOADED", |row| ByteSize(row.total.received_bytes))
        .with(">DOWNLOADED", |row| ByteSize(row.total.sent_bytes));
    (!rows.is_empty()).then(|| table.text())
}

/// Runs the command.
pub fn run(global: &Global, args: &UsageArgs) -> Result<(), Error> {
    let bill = Bill::read(&mut global.connect()?, args.key.as_deref(), args.pool.as_deref())?;
    let report = &bill.usage;

    let mut notes = quotas::tight_quotas(report);
    if !report.complete {
        notes.push(
            "the stored bytes are not exact: not every placement group is counted at the moment".to_owned(),
        );
    }

    let notes = (!notes.is_empty()).then(|| notes.join("\n"));
    let parts = Vec::from_iter(
        [table("KEY", &report.keys), table("POOL", &report.pools), traffic_table(&bill.s3_traffic), notes]
            .into_iter()
            .flatten(),
    );
    global.either(&bill, &if parts.is_empty() { "no pools".into() } else { parts.join("\n\n") })
}
