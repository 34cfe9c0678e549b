//! The invariants of a store's tables, as the queries of its consistency check.

use crate::extents::{OwnerCensus, SharedRange, all_extents, all_piece_lists};
use crate::rows::read_record;
use placement::files::VOLUME_BYTES;
use s3_protocol::{Bucket, POLICY};
use volume::lost::Probe;
use volume::{Database, Device, Findings, Soundness};

/// The queries by which a store is checked and compared.
pub const STORE: Soundness = Soundness {
    contents: &crate::CONTENTS,
    rules: &[
        "SELECT format('bucket %d counts %d objects, %d bytes, %d uploads and %d bytes of uploads too many', id, sum(objects),
            sum(bytes), sum(uploads), sum(upload_bytes)) FROM (SELECT id, objects, bytes, uploads, upload_bytes FROM buckets
            UNION ALL SELECT bucket, -count(*), -sum(size), 0, 0 FROM objects GROUP BY 1
            UNION ALL SELECT bucket, -count(*), -sum(size), 0, 0 FROM history GROUP BY 1
            UNION ALL SELECT bucket, 0, -sum(size), -count(*), -sum(size) FROM uploads GROUP BY 1) WHERE id NOT IN removed
            GROUP BY id HAVING sum(objects) OR sum(bytes) OR sum(uploads) OR sum(upload_bytes)",
        "SELECT format('version %016x of bucket %d is out of order among those of its key', -rank, bucket) FROM history h
            WHERE bucket NOT IN removed AND (since IS NULL AND facts IS NOT NULL OR (since IS NULL) = (
                EXISTS (SELECT 1 FROM objects o WHERE (o.bucket, o.key) = (h.bucket, h.key) AND o.rank < h.rank)
                OR EXISTS (SELECT 1 FROM history n WHERE (n.bucket, n.key) = (h.bucket, h.key) AND n.rank < h.rank)))",
        "SELECT format('a key of bucket %d has two versions null', bucket) FROM history h WHERE is_null AND (
            EXISTS (SELECT 1 FROM objects o WHERE (o.bucket, o.key) = (h.bucket, h.key) AND o.is_null) OR EXISTS (SELECT 1
            FROM history n INDEXED BY null_versions WHERE (n.bucket, n.key) = (h.bucket, h.key) AND n.is_null AND n.rank != h.rank))",
        concat!("SELECT format('upload %016x has %d owners, or %d bytes more than its parts', upload, sum(owners), sum(size)) FROM
            (SELECT upload, 1 AS owners, size FROM objects WHERE upload UNION ALL SELECT upload, 1, size FROM history WHERE upload
            UNION ALL SELECT upload, 1, size FROM uploads UNION ALL SELECT list, 1, size FROM (", all_piece_lists!(), ")
            UNION ALL SELECT upload, 0, -sum(size) FROM parts GROUP BY 1)
            GROUP BY upload HAVING iif(upload IN (SELECT upload FROM doomed), sum(owners), sum(owners) != 1 OR sum(size))"),
        "SELECT format('part %d of upload %016x is not where the parts before it end', number, upload) FROM
            (SELECT upload, number, offset, lag(offset + size, 1, 0) OVER (PARTITION BY upload ORDER BY number) AS before FROM parts)
            WHERE offset != before",
        "SELECT 'versions or uploads have numbers that may be given out again'
            WHERE coalesce((SELECT value FROM settings WHERE name = 'next number'), 1) <= max(coalesce((SELECT max(-rank) FROM objects), 0),
            coalesce((SELECT max(-rank) FROM history), 0), coalesce((SELECT max(rank) FROM uploads), 0))",
    ],
    counts: "SELECT coalesce(sum(objects), 0), count(*), coalesce(sum(bytes), 0) FROM buckets",
    owned_ranges: concat!("SELECT start / 4096 * 4096, (stop + 4095) / 4096 * 4096, 2 FROM (", all_extents!(), ")"),
    housekeeping: &["periods", "walks", "completed"],
};

/// Compares the table `shared` with the extents.
fn check_shared(db: &Database, findings: &mut Findings) -> volume::Result {
    let mut census = OwnerCensus::default();
    db.for_each_row(all_extents!(), [], |row| {
        census.add(row.get(0)?..row.get(1)?);
        Ok(())
    })?;

    let actual = census.into_shared();
    let counted = SharedRange::near(db, &(0..VOLUME_BYTES))?;
    let agreeing = actual.iter().zip(&counted).take_while(|(actual, counted)| actual == counted).count();
    let differing = [actual.get(agreeing), counted.get(agreeing)].into_iter().flatten();
    if let Some(address) = differing.map(|range| range.blocks.start).min() {
        findings.problems.push(format!(
            "data has two owners or more that are not counted, or fewer than are counted, first at address {address:#x}"
        ));
    }
    Ok(())
}

/// Checks the database of a snapshot. `files` counts objects, and `directories` buckets.
pub fn check(device: Box<dyn Device>) -> volume::Result<Findings> {
    check_with_policies(device, &mut |_| Vec::new(), &mut |_, _| {})
}

/// Checks like [`check`], asks `probe` which data the cluster has lost, and shows `visit` the name and the policy of each bucket that has one.
pub fn check_with_policies(
    device: Box<dyn Device>,
    probe: Probe<'_>,
    visit: &mut dyn FnMut(&str, &str),
) -> volume::Result<Findings> {
    let sql = "SELECT record, text FROM buckets JOIN documents ON bucket = id WHERE name = ?";
    STORE.check(device, |db, findings| {
        crate::lost::list_damaged(db, probe, findings)?;
        db.for_each_row(sql, [POLICY], |row| {
            let bucket: Bucket = read_record(row, 0)?;
            let policy = row.get_ref(1)?.as_str()?;
            visit(&bucket.name, policy);
            Ok(())
        })?;
        check_shared(db, findings)
    })
}
