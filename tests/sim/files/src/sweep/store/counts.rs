//! Deletions while the page with the counts of shared data cannot be read.

use super::Store;
use super::client::{delete, put};
use crate::Checked;
use crate::image::BLOCK;
use crate::sweep::driver::{Driver, LATER, checkpoint};
use crate::sweep::layout::{COPIES, block_of};
use crate::sweep::medium::{Loss, Medium};
use crate::sweep::{Fixture, SETTLE_S};
use s3::StoreVolume;
use s3_protocol::*;
use volume::{Database, VolumeKind};

/// Stores `kept` with the copy `copy`, and `single` without one. Returns their bucket, and the addresses of their data.
fn fill(medium: &Medium) -> Checked<(BucketId, [u64; 2])> {
    let mut driver = Driver::<Store>::open(medium.device(), LATER)?;
    let bucket = driver.create_bucket("photos", false)?.ok_or(Error::Io)?;
    let name = |key| ObjectName::new(bucket, key);

    let extents = driver.write(medium, 2)?;
    driver.change([
        put(name("kept"), extents[0], Details::default()),
        put(name("single"), extents[1], Details::default()),
    ])?;

    let view = driver.view(medium)?;
    let mut versions = view.versions.iter();
    let (number, kept) =
        versions.find(|(_, kept)| kept.object.entry.key == "kept").ok_or(Error::NoSuchKey)?;
    driver.change([Op::Copy {
        source: CopySource { name: name("kept"), number: *number, offset: 0, size: kept.object.entry.size },
        name: name("copy"),
        details: Details::default(),
        checksum: None,
        condition: Condition::default(),
    }])?;

    checkpoint::<Store>(medium.device())?;
    Ok((bucket, [extents[0].address, extents[1].address]))
}

#[test]
fn deletions_succeed_without_the_counts_and_free_their_data_once_those_are_back() -> Checked {
    let medium = Medium::default();
    let (bucket, [kept, single]) = fill(&medium)?;

    let db = Database::open_snapshot(medium.device(), &StoreVolume::CONTENTS)?;
    let page = db.query_u64("SELECT rootpage FROM sqlite_schema WHERE name = 'shared'", [])?;
    let block = block_of(page.ok_or("there are no counts")?);
    let counts = medium.read(block * BLOCK, BLOCK).ok_or("the counts are lost")?;
    medium.lose(&COPIES.into_iter().chain([block]).collect(), Loss::Error);

    let mut driver = Driver::<Store>::open(medium.device(), LATER)?;
    driver.change(["copy", "single"].map(|key| delete(ObjectName::new(bucket, key), None)))?;
    driver.pass(SETTLE_S)?;
    assert!(driver.leader.has_met_damage());

    medium.write(block * BLOCK, &counts);
    Driver::<Store>::open(medium.device(), LATER)?.pass(SETTLE_S)?;

    assert_eq!(Store::check(medium.device())?.problems, [""; 0]);
    assert!(medium.written().contains(&(kept / BLOCK)), "the data of the source is discarded");
    assert!(!medium.written().contains(&(single / BLOCK)), "deleted data stays");
    Ok(())
}
