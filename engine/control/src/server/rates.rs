//! Who asks for this node's load (`meta::rates`), and what has gathered for each since its last answer.
//!
//! A question has all data cores hand over their counts, which go to every reader. It is answered when each core has done so.

use super::Server;
use super::requests::{RequestContext, one_item};
use super::visibility::sees;
use crate::periods::CORE_RESEND_MS;
use engine::load::{CoreLoad, Counts, Load};
use meta::rates::{self, IMAGES_REPORTED_MAX, ImageReport, LoadReport};
use meta::restored::record_json;
use placement::key;
use reactor::invariant::OrBug;
use reactor::{ConnId, Mono};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use wire::control::ControlMsg;
use wire::query::Query;
use wire::{CoreId, ImageId};

/// Readers at a time. One more replaces the one that asked longest ago, which then starts again.
const READERS_MAX: usize = 64;
/// Images that are kept for a reader between its questions, by operations and again by bytes.
const IMAGES_KEPT_MAX: usize = 4 * IMAGES_REPORTED_MAX;

/// A reader's open question.
struct LoadQuery {
    ticket: u64,
    unanswered: BTreeSet<CoreId>,
}

#[derive(Default)]
struct LoadReader {
    asked_at: Mono,
    answered_at: Option<Mono>,
    query: Option<LoadQuery>,
    total: Load,
    images: BTreeMap<ImageId, Load>,
}

#[derive(Default)]
pub(super) struct LoadReaders {
    all: BTreeMap<ConnId, LoadReader>,
    /// The cores that owe an answer, and since when.
    asked: BTreeMap<CoreId, Mono>,
    /// The cores that have yet to be sent the request.
    to_ask: Vec<CoreId>,
}

impl LoadReaders {
    /// Takes a question. It replaces an open one of that connection.
    pub(super) fn on_query(&mut self, context: &RequestContext<'_>, conn: ConnId, ticket: u64) {
        if self.all.len() >= READERS_MAX && !self.all.contains_key(&conn) {
            let oldest = self.all.iter().min_by_key(|(_, reader)| reader.asked_at).map(|(conn, _)| *conn);
            self.all.retain(|conn, _| Some(*conn) != oldest);
        }

        let cores = (0..context.data_cores).map(CoreId);
        let reader = self.all.entry(conn).or_default();
        reader.asked_at = context.now;
        reader.query = Some(LoadQuery { ticket, unanswered: cores.clone().collect() });

        for core in cores {
            if self.asked.get(&core).is_none_or(|since| context.now >= since.plus_ms(CORE_RESEND_MS)) {
                self.asked.insert(core, context.now);
                self.to_ask.push(core);
            }
        }
    }

    pub(super) fn on_closed(&mut self, conn: ConnId) {
        self.all.remove(&conn);
    }
}

/// Keeps this many of the images with the most operations, and as many with the most bytes.
fn keep_busiest(images: &mut BTreeMap<ImageId, Load>, count: usize) {
    if images.len() <= count {
        return;
    }

    let mut kept = BTreeSet::new();
    for measure in [Load::operations, Load::bytes] {
        let mut order = Vec::from_iter(images.iter().map(|(image, load)| (Reverse(measure(load)), *image)));
        order.select_nth_unstable(count);
        kept.extend(order.into_iter().take(count).map(|(_, image)| image));
    }
    images.retain(|image, _| kept.contains(image));
}

fn reported(load: &Load) -> [rates::Counts; 2] {
    [&load.reads, &load.writes].map(|Counts { bytes, total_ns, classes, .. }| {
        let used = classes.iter().rposition(|count| *count != 0).map_or(0, |last| last + 1);
        (*bytes, *total_ns, classes.iter().take(used).copied().collect())
    })
}

impl LoadReader {
    fn add_all(&mut self, taken: &CoreLoad) {
        self.total.add(&taken.total);
        for (image, load) in &taken.images {
            self.images.entry(*image).or_default().add(load);
        }
    }

    /// A restricted key's total covers only its own images.
    fn add_visible(&mut self, taken: &CoreLoad, is_visible: impl Fn(ImageId) -> bool) {
        for (image, load) in &taken.images {
            if is_visible(*image) {
                self.total.add(load);
                self.images.entry(*image).or_default().add(load);
            }
        }
    }

    /// The first report is empty: it only starts the span.
    fn take_report(&mut self, context: &RequestContext<'_>) -> LoadReport {
        let total = std::mem::take(&mut self.total);
        let mut images = std::mem::take(&mut self.images);
        let empty = LoadReport { node: context.node, ..LoadReport::default() };
        let Some(before) = self.answered_at.replace(context.now) else { return empty };
        keep_busiest(&mut images, IMAGES_REPORTED_MAX);
        let named = |(id, load): (&ImageId, &Load)| {
            let (_, pool, name) = context.view.names_of(*id)?;
            Some(ImageReport { id: *id, name: name.to_owned(), pool: pool.to_owned(), load: reported(load) })
        };
        let images = images.iter().filter_map(named).collect();
        LoadReport { span_ns: Some(context.now.since(before)), load: reported(&total), images, ..empty }
    }
}

impl Server {
    /// The cores that are to be sent `ToData::TakeLoad`.
    pub(crate) fn take_load_orders(&mut self) -> Vec<CoreId> {
        std::mem::take(&mut self.readers.to_ask)
    }

    /// A core has handed its counts over.
    pub(crate) fn on_load(&mut self, context: &RequestContext<'_>, core: CoreId, taken: &CoreLoad) {
        self.readers.asked.remove(&core);
        let mut answers = Vec::new();
        for (conn, reader) in &mut self.readers.all {
            let Some(peer) = self.sessions.get(conn).or_bug().map(|session| &session.accepted) else {
                continue;
            };
            let is_whole = sees(peer, context.view, key::STATS);
            if is_whole {
                reader.add_all(taken);
            } else {
                reader.add_visible(taken, |image| sees(peer, context.view, &key::image(image)));
            }
            keep_busiest(&mut reader.images, IMAGES_KEPT_MAX);

            let is_complete =
                |query: &mut LoadQuery| query.unanswered.remove(&core) && query.unanswered.is_empty();
            if let Some(LoadQuery { ticket, .. }) = reader.query.take_if(is_complete) {
                answers.push((
                    *conn,
                    ticket,
                    record_json(&LoadReport { is_whole, ..reader.take_report(context) }),
                ));
            }
        }

        for (conn, ticket, report) in answers {
            let reply = one_item(Query::Rates.key(), report, context.mirror.revision());
            self.send_msg(conn, &ControlMsg::MetaReply { ticket, reply });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_by_operations_and_by_bytes_are_kept() {
        let load = |operations: u64, bytes: u64| {
            let mut load = Load::default();
            (load.reads.classes[3], load.writes.bytes) = (operations, bytes);
            load
        };
        let mut images = BTreeMap::from_iter((0..10).map(|n| (ImageId(n), load(n, 100 - n))));
        keep_busiest(&mut images, 2);
        assert_eq!(Vec::from_iter(images.keys().map(|image| image.0)), [0, 1, 8, 9]);
        assert_eq!(reported(&load(7, 9)), [(0, 0, vec![0, 0, 0, 7]), (9, 0, vec![])]);
    }
}
