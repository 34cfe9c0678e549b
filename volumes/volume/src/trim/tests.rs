use crate::disk::DATABASE_AT;
use crate::memory_image::{CONTENTS, Image};
use crate::page::{FIRST_TRUNK_OFFSET, word_at};
use crate::{Contents, Database, Error, Fault};
use reactor::Mono;
use std::ops::Range;
use wire::BLOCK_BYTES;

/// A row takes a page.
const ROWS: u64 = 2500;
const TABLE: Contents =
    Contents { schema: "CREATE TABLE t (id INTEGER PRIMARY KEY, body BLOB);", ..CONTENTS };

fn change(database: &mut Database, sql: &str, ids: impl IntoIterator<Item = u64>) {
    database.begin().unwrap();
    for id in ids {
        database.execute(sql, [id]).unwrap();
    }
    database.commit().unwrap();
}

fn insert(database: &mut Database, ids: Range<u64>) {
    change(database, "INSERT INTO t VALUES (?, zeroblob(3000))", ids);
}

fn delete(database: &mut Database, ids: impl IntoIterator<Item = u64>) {
    change(database, "DELETE FROM t WHERE id = ?", ids);
}

fn filled() -> (Image, Database) {
    let image = Image::default();
    let mut database = image.open(&TABLE).unwrap();
    insert(&mut database, 0..ROWS);
    database.checkpoint().unwrap();
    (image, database)
}

/// What a leader's turn does for the trim. Returns whether more is to do.
fn turn(database: &mut Database, is_pool_full: bool) -> bool {
    if database.is_checkpoint_requested() {
        database.try_checkpoint(Mono(0)).unwrap();
    }

    database.begin().unwrap();
    assert!(database.next_completion().is_none());
    database.plan_trim(is_pool_full).unwrap();
    database.step_trim().unwrap();
    database.commit().unwrap();
    database.wants_trim()
}

fn trim(database: &mut Database) {
    assert!((0..100).any(|_| !turn(database, false)), "the pass does not end");
}

fn stored_pages(image: &Image) -> usize {
    image.0.borrow().blocks.range(DATABASE_AT..).count()
}

/// In this image a blank page counts as lost, so reading a discarded one fails.
fn assert_has_rows(image: &Image, count: u64) {
    let database = image.copy().open(&TABLE).unwrap();
    let verdict = database.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0));
    assert_eq!(verdict.unwrap().unwrap(), "ok");
    assert_eq!(database.query_u64("SELECT count(*) FROM t", []).unwrap(), Some(count));
}

#[test]
fn the_next_leader_frees_what_an_earlier_release_has_left_and_the_one_after_it_does_not_repeat_that() {
    let (image, mut database) = filled();
    delete(&mut database, 0..ROWS);
    drop(database);
    assert!(stored_pages(&image) > ROWS as usize);

    trim(&mut image.open(&TABLE).unwrap());
    assert!(stored_pages(&image) < 20, "{} pages", stored_pages(&image));

    let discards = image.0.borrow().discards;
    let mut database = image.open(&TABLE).unwrap();
    trim(&mut database);
    assert_eq!(image.0.borrow().discards, discards);

    insert(&mut database, 0..ROWS);
    database.checkpoint().unwrap();
    assert_has_rows(&image, ROWS);
    trim(&mut database);
    delete(&mut database, 0..ROWS);
    trim(&mut database);
    assert!(stored_pages(&image) < 20, "{} pages", stored_pages(&image));
}

#[test]
fn rows_that_take_free_pages_at_any_step_of_a_pass_outlast_it_and_a_crash() {
    // There is none, one after which the pass starts over, or one after which it does not.
    const CHECKPOINTS: [fn(&mut Database); 3] = [
        |_| {},
        |database| database.try_checkpoint(Mono(0)).unwrap(),
        |database| database.checkpoint().unwrap(),
    ];

    let mut steps_met = 0;
    for (step, checkpoint) in (0..12).flat_map(|step| CHECKPOINTS.map(|checkpoint| (step, checkpoint))) {
        let (image, mut database) = filled();
        delete(&mut database, (0..ROWS).filter(|id| id % 4 != 0));
        if !(0..=step).all(|_| turn(&mut database, false)) {
            break;
        }
        steps_met = step;

        assert_has_rows(&image, ROWS / 4);
        insert(&mut database, ROWS..ROWS + 900);
        checkpoint(&mut database);
        trim(&mut database);
        assert_has_rows(&image, ROWS / 4 + 900);

        // The log has hidden the device's pages so far.
        database.checkpoint().unwrap();
        delete(&mut database, [0]);
        assert_has_rows(&image, ROWS / 4 + 899);
    }
    assert!(steps_met >= 4, "{steps_met} steps");
}

#[test]
fn a_few_free_pages_are_discarded_only_in_a_full_pool() {
    let (image, mut database) = filled();
    delete(&mut database, 0..100);
    assert!(!turn(&mut database, false));

    let before = stored_pages(&image);
    while turn(&mut database, true) {}
    assert!(before - stored_pages(&image) > 90);
}

#[test]
fn a_page_whose_discard_may_still_arrive_is_not_written_under_the_same_hold() {
    for (fault, is_final) in [(Fault::Failed, false), (Fault::NoSpace, true)] {
        let (image, mut database) = filled();
        delete(&mut database, 0..ROWS);
        image.0.borrow_mut().discard_fault = Some(fault);
        trim(&mut database);

        insert(&mut database, 0..ROWS);
        let checkpoint = database.try_checkpoint(Mono(0));
        assert_eq!(matches!(checkpoint, Err(Error::Device(Fault::Failed))), !is_final, "{checkpoint:?}");
        assert_has_rows(&image, ROWS);
    }
}

#[test]
fn a_trunk_that_has_gone_back_to_an_older_state_costs_no_rows() {
    let (image, mut database) = filled();
    delete(&mut database, 0..ROWS);
    database.checkpoint().unwrap();
    let older = image.0.borrow().blocks.clone();
    let trunk = word_at(&older[&DATABASE_AT], FIRST_TRUNK_OFFSET).unwrap();
    let address = DATABASE_AT + u64::from(trunk - 1) * BLOCK_BYTES as u64;

    insert(&mut database, 0..100);
    database.checkpoint().unwrap();
    change(&mut database, "REPLACE INTO settings VALUES ('later', ?)", [0]);
    drop(database);
    image.0.borrow_mut().blocks.insert(address, older[&address].clone());

    trim(&mut image.open(&TABLE).unwrap());
    assert_eq!(image.0.borrow().discards, 0);
}
