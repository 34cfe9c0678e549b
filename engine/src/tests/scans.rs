//! Work on one image or one PG: what it costs beside others, and what may happen between two pages of a scan.

use super::cluster::*;
use super::layers::{register, settle, snapshot, tell_layers};
use crate::ToData;
use crate::msg::{ImageEnd, LayerChange, OrphanScope, Record};
use crate::planted::Planted;
use engine_store::Presence;
use placement::layers::{Layers, Lineage};
use placement::pg_of;
use reactor::ConnId;
use wire::layers::Question;
use wire::{BLOCK_BYTES, FrameKind, Header, ImageId, Layer, ObjectId, PgId, Revision, Status};

const SMALL: ImageId = ImageId(1);
const OTHER: ImageId = ImageId(2);
pub(super) const SIBLING: PgId = PgId { index: 1, ..PG };
const DIFFERENCE: Question = Question::Blocks { snapshot: None, since: Some(Layer::BASE) };

/// A new epoch for these PGs, in a pool of two.
pub(super) fn lead(c: &mut Cluster, pgs: &[PgId], primary: usize, acting: &[usize]) {
    c.record = c.next_record(primary, acting, acting);
    for (node, pg) in acting.iter().flat_map(|node| pgs.iter().map(move |pg| (*node, *pg))) {
        let mut update = c.update();
        (update.pg, update.pool.pg_count) = (pg, 2);
        c.tell(node, ToData::Pg(update));
    }
    c.lease(primary, 60_000);
}

pub(super) fn objects_in(pg: PgId, image: ImageId) -> impl Iterator<Item = ObjectId> {
    (0..).map(move |index| ObjectId { image, ..object(index) }).filter(move |one| pg_of(*one, 2) == pg)
}

pub(super) fn put(c: &mut Cluster, conn: ConnId, object: ObjectId, block: u32) {
    let header =
        Header { pg: pg_of(object, 2), object, block, blocks: 1, ..Header::new(FrameKind::Write, 0) };
    let write = c.request(conn, header, Some(vec![1; BLOCK_BYTES]));
    assert_eq!(c.status(write), Status::Ok);
}

struct Page {
    pairs: Vec<(u64, u64)>,
    reply: Header,
}

fn ask(c: &mut Cluster, conn: ConnId, request: Header) -> Result<Page, Status> {
    let scan = c.request(conn, request, None);
    match c.status(scan) {
        Status::Ok => {
            let frame = &c.replies[&scan];
            let bytes = frame.payload.as_ref().map_or(&[][..], |payload| payload.as_slice());
            Ok(Page { pairs: wire::entry::decode_pairs(bytes).unwrap().collect(), reply: frame.header })
        }
        status => Err(status),
    }
}

fn request(pg: PgId, question: Question, cursor: u32) -> Header {
    Header { pg, object: object(0), ..Header::new(FrameKind::List, 0) }
        .with_question(question)
        .with_cursor(cursor)
}

/// All pages from a cursor on, as a client asks for them.
pub(super) fn scan(
    c: &mut Cluster,
    conn: ConnId,
    pg: PgId,
    question: Question,
    cursor: u32,
) -> Result<Vec<(u64, u64)>, Status> {
    let mut page = ask(c, conn, request(pg, question, cursor))?;
    if let Some(cursor) = page.reply.next_cursor() {
        page.pairs.extend(scan(c, conn, pg, question, cursor)?);
    }
    Ok(page.pairs)
}

fn blocks(pairs: &[(u64, u64)]) -> u64 {
    pairs.iter().map(|(_, blocks)| blocks).sum()
}

fn visited(c: &Cluster, node: usize) -> u64 {
    c.nodes[&node].core.shared.store_ref(0).unwrap().stats().visited_slots
}

/// Lets three seconds pass, in which the control cores answer for orphans. These PGs are whole elsewhere.
fn sweep(c: &mut Cluster, settled: &[u32]) {
    for _ in 0..30 {
        c.pass(100);
        for node in Vec::from_iter(c.nodes.keys().copied()) {
            let scope = OrphanScope::Of { pg_count: 2, settled: settled.iter().copied().collect() };
            c.tell(node, ToData::OrphanScope { slice: slice(node), pool: PG.pool, scope });
        }
    }
}

/// Two PGs. `SMALL` has four stacks of two objects in `PG`, and `OTHER` has these objects, above a snapshot.
fn beside(planted: Planted, others: impl Iterator<Item = ObjectId>) -> (Cluster, ConnId) {
    let mut c = Cluster::with(1, planted);
    // The scripted director would renew an epoch for tombstones under the count of one.
    c.nodes.values_mut().for_each(|node| node.core.shared.config.tombstones_s = 600);
    lead(&mut c, &[PG, SIBLING], 0, &[0, 1, 2]);
    register(&mut c);

    let head = Lineage { layer: Layer(1), gaps: Vec::new() };
    let record = Layers { image: OTHER, pool: PG.pool, head, ..Layers::default() };
    let changes = [
        (OTHER, LayerChange::Head(Record::Is((record, Revision(15))))),
        (OTHER, LayerChange::Snapshot(Layer::BASE, Record::Is(Lineage::default()))),
    ];
    for node in 0..3 {
        let end = ImageEnd { names_pool: None, size_bytes: 1 << 30, revision: Revision(15) };
        c.tell(node, ToData::Layers { revision: Revision(15), changes: changes.clone().into() });
        c.tell(node, ToData::Image { image: OTHER, end: Some(end) });
        c.tell(node, ToData::AllImages { below: ImageId(3) });
    }
    settle(&mut c, 15);

    let conn = c.dial(0, 1);
    objects_in(PG, SMALL).take(4).for_each(|one| put(&mut c, conn, one, 0));
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    objects_in(PG, SMALL).take(4).for_each(|one| put(&mut c, conn, one, 1));
    others.for_each(|one| put(&mut c, conn, one, 0));
    sweep(&mut c, &[]);
    (c, conn)
}

/// The live objects of `SMALL` on a node.
fn small_objects(c: &Cluster, node: usize) -> usize {
    let store = c.nodes[&node].core.shared.store_ref(0).unwrap();
    let all = objects_in(PG, SMALL).take(4).flat_map(|one| [one, one.in_layer(Layer(1))]);
    all.filter(|one| matches!(store.lookup(*one), Presence::Live(_))).count()
}

#[test]
fn work_on_an_image_visits_as_many_slots_whatever_other_images_hold() {
    let [few, many] = [1, 150].map(|others| {
        let in_both = objects_in(PG, OTHER).take(others).chain(objects_in(SIBLING, OTHER).take(others));
        let (mut c, conn) = beside(Planted::none(), in_both);
        let start = visited(&c, 0);

        assert_eq!(blocks(&scan(&mut c, conn, PG, Question::Space, 0).unwrap()), 8);
        assert_eq!(scan(&mut c, conn, SIBLING, Question::Space, 0), Ok(Vec::new()));
        let space = visited(&c, 0);

        assert_eq!(scan(&mut c, conn, PG, DIFFERENCE, 0).unwrap().len(), 4);
        let difference = visited(&c, 0);

        let gone = [LayerChange::Snapshot(Layer::BASE, Record::Gone), LayerChange::Head(Record::Gone)];
        tell_layers(&mut c, 21, &gone);
        (0..3).for_each(|node| c.tell(node, ToData::Image { image: SMALL, end: None }));
        settle(&mut c, 21);
        sweep(&mut c, &[]);
        assert_eq!([0, 1, 2].map(|node| small_objects(&c, node)), [0; 3]);
        [space - start, difference - space, visited(&c, 0) - difference]
    });
    println!("space, difference and removal visit {few:?} slots, and {many:?}");
    assert!(few == many && !few.contains(&0));
}

#[test]
fn work_on_a_pg_visits_as_many_slots_whatever_other_pgs_hold() {
    let [few, many] = [40, 300].map(|others| {
        let in_both = objects_in(PG, OTHER).take(1).chain(objects_in(SIBLING, OTHER).take(others));
        let (mut c, _) = beside(Planted::none(), in_both);

        // The primary dies before it has merged a removed snapshot.
        c.crash(0);
        tell_layers(&mut c, 21, &[LayerChange::Snapshot(Layer::BASE, Record::Gone)]);
        settle(&mut c, 21);
        assert_eq!(small_objects(&c, 1), 8);
        let start = visited(&c, 1);
        lead(&mut c, &[PG], 1, &[1, 2]);
        sweep(&mut c, &[]);
        assert_eq!(small_objects(&c, 1), 4);
        let compaction = visited(&c, 1) - start;

        let start = visited(&c, 2);
        c.tell(2, ToData::PgGone { pg: PG });
        sweep(&mut c, &[PG.index]);
        assert_eq!(c.nodes[&2].core.shared.store_ref(0).unwrap().stats().objects, others as u64);
        [compaction, visited(&c, 2) - start]
    });
    println!("a new primary and a PG that leaves visit {few:?} slots, and {many:?}");
    assert!(few == many && !few.contains(&0));
}

#[test]
fn the_search_for_orphans_after_a_start_visits_as_many_slots_whatever_the_slice_holds() {
    let [few, many] = [40, 300].map(|others| {
        let (mut c, _) = beside(Planted::none(), objects_in(PG, OTHER).take(others));
        c.crash(2);
        c.start(2);

        // The search begins before the slice has been counted, and waits for an answer of the control core.
        c.pass(crate::config::ORPHANS_FIRST_MS + 100);
        lead(&mut c, &[PG, SIBLING], 0, &[0, 1, 2]);
        c.wait("counted", |c| c.nodes[&2].core.shared.group(0, PG).is_some());
        let start = visited(&c, 2);

        sweep(&mut c, &[]);
        assert_eq!(c.nodes[&2].core.shared.metrics.strays_pending.get(), 0);
        visited(&c, 2) - start
    });
    assert_eq!(few, many);
}

const STACKS: u64 = 100;

/// One PG, and an image with two blocks in each stack: one in its snapshot, and one above. A scan of its space has had its first
/// page, which is short because a client has just written.
fn amid_a_scan(planted: Planted) -> (Cluster, ConnId, Page) {
    let mut c = Cluster::with(1, planted);
    c.decide(0, &[0, 1, 2], &[0, 1, 2]);
    register(&mut c);
    c.pass(1_500);
    let conn = c.dial(0, 1);
    (0..STACKS).for_each(|stack| c.put(conn, stack * 8, 0, 1));
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    (0..STACKS).for_each(|stack| c.put(conn, stack * 8, 1, 2));

    let page = ask(&mut c, conn, request(PG, Question::Space, 0)).unwrap();
    assert!(page.reply.next_cursor().is_some());
    (c, conn, page)
}

fn blocks_across_a_compaction(planted: Planted) -> u64 {
    let (mut c, conn, first) = amid_a_scan(planted);
    tell_layers(&mut c, 21, &[LayerChange::Snapshot(Layer::BASE, Record::Gone)]);
    settle(&mut c, 21);
    c.wait("merged", |c| c.nodes[&0].core.shared.store_ref(0).unwrap().next_stack(object(0)).is_none());

    let rest = scan(&mut c, conn, PG, Question::Space, first.reply.next_cursor().unwrap()).unwrap();
    blocks(&first.pairs) + blocks(&rest)
}

#[test]
fn a_scan_meets_every_stack_once_although_compaction_merges_them_between_two_pages() {
    assert_eq!(blocks_across_a_compaction(Planted::none()), 2 * STACKS);
    #[cfg(feature = "planted")]
    assert_eq!(
        blocks_across_a_compaction(Planted::with(crate::planted::Bug::PageEndsInStack)),
        2 * STACKS - 2
    );
}

/// What a client counts that continues from its cursor unless that is refused.
fn blocks_across_a_split(planted: Planted) -> u64 {
    let (mut c, conn, first) = amid_a_scan(planted);
    lead(&mut c, &[PG, SIBLING], 0, &[0, 1, 2]);
    c.pass(100);

    let of_parent = match scan(&mut c, conn, PG, Question::Space, first.reply.next_cursor().unwrap()) {
        Ok(rest) => blocks(&first.pairs) + blocks(&rest),
        Err(_) => blocks(&scan(&mut c, conn, PG, Question::Space, 0).unwrap()),
    };
    of_parent + blocks(&scan(&mut c, conn, SIBLING, Question::Space, 0).unwrap())
}

#[test]
fn a_cursor_from_before_a_split_is_refused() {
    assert_eq!(blocks_across_a_split(Planted::none()), 2 * STACKS);
    #[cfg(feature = "planted")]
    assert!(blocks_across_a_split(Planted::with(crate::planted::Bug::CursorOutlivesEpoch)) > 2 * STACKS);
}

#[test]
fn a_cursor_holds_for_a_second_try_but_not_at_another_primary_or_after_a_restart() {
    let (mut c, conn, first) = amid_a_scan(Planted::none());
    let cursor = first.reply.next_cursor().unwrap();
    for _ in 0..2 {
        let rest = scan(&mut c, conn, PG, Question::Space, cursor).unwrap();
        assert_eq!(blocks(&first.pairs) + blocks(&rest), 2 * STACKS);
    }

    c.crash(0);
    c.start(0);
    register(&mut c);
    tell_layers(&mut c, 20, &snapshot());
    settle(&mut c, 20);
    for primary in [1, 0] {
        c.decide(primary, &[0, 1, 2], &[0, 1, 2]);
        c.pass(1_500);
        let conn = c.dial(primary, 2);
        assert_eq!(scan(&mut c, conn, PG, Question::Space, cursor), Err(Status::Invalid));
        assert_eq!(blocks(&scan(&mut c, conn, PG, Question::Space, 0).unwrap()), 2 * STACKS);
    }
}

#[test]
fn a_window_begins_at_its_first_object_and_a_page_says_how_far_it_reaches() {
    let (mut c, conn, _) = amid_a_scan(Planted::none());
    let page = ask(&mut c, conn, Header { object: object(9), ..request(PG, DIFFERENCE, 0) }).unwrap();
    let listed = Vec::from_iter(page.pairs.iter().map(|(index, _)| *index));
    assert!(page.reply.next_cursor().is_some() && !listed.is_empty());
    assert_eq!(listed, Vec::from_iter((16..page.reply.scanned_to()).step_by(8)));
}

#[test]
fn a_difference_shows_the_writes_of_a_client_without_a_hold() {
    let changed = |planted| {
        let (mut c, conn) = beside(planted, std::iter::empty());
        scan(&mut c, conn, PG, DIFFERENCE, 0).unwrap().len()
    };
    assert_eq!(changed(Planted::none()), 4);
    #[cfg(feature = "planted")]
    assert_eq!(changed(Planted::with(crate::planted::Bug::UnheldImageIsUnchanged)), 0);
}
