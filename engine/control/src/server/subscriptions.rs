//! What subscribers get: a snapshot, and then the changes.
//!
//! # Invariants
//!
//! - A session's prefixes are sorted, and none covers another.
//! - A difference is sent only to a subscriber that has been sent every change of its former subscription.

use super::followers::FollowerOptions;
use super::snapshots::{Records, SnapshotStream};
use super::visibility::{self, SentKeys, Visibility};
use super::{Outgoing, Server, Session};
use crate::config::{PREFIX_BYTES_MAX, SNAPSHOTS_MAX};
use crate::frames;
use crate::observe::mirror::Mirror;
use crate::view::View;
use meta::rights::image_of_key;
use meta::selection::IMAGE_TABLES;
use placement::key::{PGS, STATS, is_stats_part};
use placement::layers::key_of;
use reactor::invariant::OrBug;
use reactor::{ConnId, Env, Frame};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use wire::Revision;
use wire::control::{Change, ControlMsg, KeyValue};
use wire::subscription::{
    ASK_DIFFERENCE, ASK_NO_DISKS, Position, exceeds_bounds, is_in_cover, key_and_item, minimal_cover,
    tombstone,
};

/// More changes of one revision are not sorted out for each subscriber. All start over instead.
const REVISION_CHANGES_MAX: usize = 1 << 16;

/// The changes of one revision that a subscriber sees.
#[derive(Clone)]
pub(super) enum EncodedChanges {
    Empty,
    Frame(Frame),
    TooLarge,
}

impl EncodedChanges {
    pub(super) fn of(frame: Option<Frame>) -> Self {
        frame.map_or(Self::TooLarge, Self::Frame)
    }

    fn unless_empty(revision: Revision, changes: Vec<Change>) -> Self {
        if changes.is_empty() {
            Self::Empty
        } else {
            Self::of(frames::control(&ControlMsg::Changes { revision, changes }))
        }
    }
}

fn hides_disks(prefixes: &[String]) -> bool {
    prefixes.binary_search_by(|prefix| prefix.as_str().cmp(ASK_NO_DISKS)).is_ok()
}

/// Whether a subscription has a key.
fn is_watched(prefixes: &[String], view: &View, key: &str) -> bool {
    let is_of_disk = || image_of_key(key).is_some_and(|image| view.is_disk(image));
    is_in_cover(key, prefixes) && !(hides_disks(prefixes) && is_of_disk())
}

/// The keys below one prefix of a subscription.
fn items_below(prefix: &str, prefixes: &[String], mirror: &Mirror, view: &View) -> Vec<Rc<KeyValue>> {
    if !hides_disks(prefixes) {
        return mirror.range(prefix).cloned().collect();
    }
    if !IMAGE_TABLES.contains(&prefix) {
        return mirror.range(prefix).filter(|item| is_watched(prefixes, view, &item.key)).cloned().collect();
    }

    let mut items = Vec::new();
    for volume in view.volume_images() {
        items.extend(mirror.range(&key_of(prefix, *volume)).cloned());
    }
    items
}

impl Session {
    pub(super) fn gets_changes(&self) -> bool {
        self.subscribed && !self.awaits_snapshot
    }

    fn whole_snapshot(&mut self, mirror: &Mirror, view: &View) -> Records {
        // Nodes and backups ask for all keys, and some clients for whole tables. Those are sorted out as they are sent.
        if let Some(visibility) =
            Visibility::of(&self.accepted, view).filter(|_| !hides_disks(&self.prefixes))
        {
            let options = self.options;
            let tables = Vec::from_iter(self.prefixes.iter().map(|prefix| mirror.snapshot(prefix)));
            let is_sent = move |item: &Rc<KeyValue>| visibility.sees(&item.key) && options.wants(&item.key);
            return Box::new(tables.into_iter().flatten().filter(is_sent));
        }

        let all = self.prefixes.iter().flat_map(|prefix| items_below(prefix, &self.prefixes, mirror, view));
        let items: Vec<_> = all.filter(|item| visibility::sees(&self.accepted, view, &item.key)).collect();

        if self.accepted.caller().is_restricted() {
            self.shown = SentKeys::default();
            for item in &items {
                self.shown.add(&item.key);
            }
        }
        Box::new(items.into_iter())
    }

    /// What leads from the state that the subscriber has to the present one, if the mirror knows it.
    fn resumption(&mut self, mirror: &Mirror) -> Option<VecDeque<Rc<KeyValue>>> {
        let position = self.resumes_from.take()?;
        if !self.is_follower() {
            return None;
        }

        let mut items = VecDeque::from([Rc::new(tombstone(ASK_DIFFERENCE))]);
        // A subscriber that is ahead refuses any snapshot for its revision, so it needs no keys.
        if position.revision > mirror.revision() {
            return Some(items);
        }

        let mut present = VecDeque::new();
        for (key, existed) in mirror.history.changed_since(position)? {
            match mirror.range(key).next().filter(|item| item.key == key) {
                Some(item) => present.push_back(Rc::clone(item)),
                None if existed || self.has_followed => items.push_back(Rc::new(tombstone(key))),
                None => {}
            }
        }
        items.append(&mut present);

        let parts = mirror.range(STATS).filter(|item| is_stats_part(&item.key));
        items.extend(parts.filter(|item| self.options.wants(&item.key)).cloned());
        Some(items)
    }

    /// What leads from the keys of the former prefixes to those of the present ones.
    fn difference(&mut self, former: &[String], mirror: &Mirror, view: &View) -> VecDeque<Rc<KeyValue>> {
        let Self { prefixes, accepted, shown, .. } = self;
        let is_restricted = accepted.caller().is_restricted();
        let mut items = VecDeque::from([Rc::new(tombstone(ASK_DIFFERENCE))]);

        for prefix in former.iter().filter(|prefix| !is_in_cover(prefix, prefixes)) {
            for item in items_below(prefix, former, mirror, view) {
                if !is_in_cover(&item.key, prefixes)
                    && (shown.remove(&item.key) || visibility::sees(accepted, view, &item.key))
                {
                    items.push_back(Rc::new(tombstone(&item.key)));
                }
            }
        }

        // A key may have come into a restricted subscriber's sight without a change of its own.
        let is_tracked = |key: &str| is_restricted && !key.starts_with(PGS);
        for prefix in prefixes.iter().filter(|prefix| is_tracked(prefix) || !is_in_cover(prefix, former)) {
            for item in items_below(prefix, prefixes, mirror, view) {
                let key = item.key.as_str();
                let is_known = is_in_cover(key, former) && (!is_tracked(key) || shown.contains(key));
                if is_known || !visibility::sees(accepted, view, key) {
                    continue;
                }

                if is_restricted {
                    shown.add(key);
                }
                items.push_back(item);
            }
        }
        items
    }
}

impl Server {
    pub(super) fn subscribe(
        &mut self,
        env: &mut dyn Env,
        mirror: &Mirror,
        view: &View,
        conn: ConnId,
        mut prefixes: Vec<String>,
    ) {
        if !self.admits_subscription(conn) {
            return self.abort_for_violation(env, conn, &"its key watches too much");
        }

        self.send_batch_to(conn);
        let Some(session) = self.sessions.get_mut(&conn).or_bug() else { return };
        let wants_difference = prefixes.pop_if(|last| last == ASK_DIFFERENCE).is_some();
        session.resumes_from = prefixes.last().and_then(|last| Position::parse(last));
        let too_long = prefixes.iter().any(|prefix| prefix.len() > PREFIX_BYTES_MAX);
        if exceeds_bounds(&prefixes) || too_long || session.snapshots >= SNAPSHOTS_MAX {
            self.abort_for_violation(env, conn, &"subscription beyond its bounds");
            return;
        }
        session.uses.on_subscribe(&prefixes, env.wall());

        let options = FollowerOptions::of(&prefixes);
        let former = std::mem::replace(&mut session.prefixes, Rc::new(minimal_cover(prefixes)));
        session.options = if session.is_follower() { options } else { FollowerOptions::default() };
        session.has_followed = session.subscribed;
        session.watches_pg_reports = !session.options.omits_pg_reports
            && session.prefixes.iter().any(|prefix| STATS.starts_with(prefix) || prefix.starts_with(STATS))
            && visibility::sees(&session.accepted, view, STATS);

        let is_up_to_date = session.gets_changes();
        let is_comparable = hides_disks(&former) == hides_disks(&session.prefixes);
        session.subscribed = true;
        session.awaits_snapshot = true;

        if mirror.is_ready() {
            let base = (wants_difference && is_up_to_date && is_comparable).then_some(former.as_slice());
            self.queue_snapshot(mirror, view, conn, base);
        }
    }

    /// With `base`, the snapshot is the difference to the keys of those prefixes.
    fn queue_snapshot(&mut self, mirror: &Mirror, view: &View, conn: ConnId, base: Option<&[String]>) {
        let Some(session) = self.sessions.get_mut(&conn).or_bug() else { return };
        if self.lacks_pg_reports && session.watches_pg_reports {
            return;
        }

        let difference = match base {
            Some(former) => Some(session.difference(former, mirror, view)),
            None => session.resumption(mirror),
        };
        let records = match difference {
            Some(items) => Box::new(items.into_iter()),
            None => session.whole_snapshot(mirror, view),
        };

        let stream = SnapshotStream::new(mirror.revision(), session.options, records);
        session.snapshots += 1;
        session.awaits_snapshot = false;
        session.outbox.push_back(Outgoing::Snapshot(Box::new(stream)));
        self.pending.insert(conn);
    }

    /// Whether a subscriber watches the reports on PGs.
    pub(crate) fn needs_pg_reports(&self) -> bool {
        self.sessions.values().any(|session| session.watches_pg_reports && !session.closing)
    }

    /// Serves the subscriptions that have waited for the mirror, which must be ready.
    pub fn queue_awaited_snapshots(&mut self, mirror: &Mirror, view: &View) {
        let awaits = |session: &Session| session.subscribed && session.awaits_snapshot;
        let waiting: Vec<ConnId> =
            self.sessions.iter().filter(|(_, session)| awaits(session)).map(|(conn, _)| *conn).collect();
        for conn in waiting {
            self.queue_snapshot(mirror, view, conn, None);
        }
    }

    /// Queues a revision's changes for the subscribers. Those that see the same share one encoded message.
    pub fn send_changes(&mut self, env: &mut dyn Env, view: &View, revision: Revision, changes: &[Change]) {
        if changes.len() > REVISION_CHANGES_MAX {
            let subscribers = self.sessions.iter().filter(|(_, session)| session.gets_changes());
            for conn in Vec::from_iter(subscribers.map(|(conn, _)| *conn)) {
                self.queue_changes(conn, EncodedChanges::TooLarge);
            }
            return;
        }
        self.add_to_batch(env, revision, changes);

        let mut encoded = BTreeMap::new();
        let mut messages = Vec::new();
        for (conn, session) in
            self.sessions.iter_mut().filter(|(_, session)| session.gets_changes() && !session.is_follower())
        {
            let Session { prefixes, accepted, shown, .. } = session;
            let watched = changes.iter().filter(|change| is_watched(prefixes, view, key_and_item(change).0));
            if watched.clone().next().is_none() {
                continue;
            }

            let message = match Visibility::of(accepted, view) {
                Some(visibility) => {
                    let seen = watched.filter(|change| visibility.sees(key_and_item(change).0)).cloned();
                    encoded
                        .entry((prefixes.clone(), visibility))
                        .or_insert_with(|| EncodedChanges::unless_empty(revision, seen.collect()))
                        .clone()
                }
                None => {
                    let seen = watched.filter_map(|change| shown.filter_change(accepted, view, change));
                    EncodedChanges::unless_empty(revision, seen.collect())
                }
            };
            messages.push((*conn, message));
        }

        for (conn, message) in messages {
            self.queue_changes(conn, message);
        }
    }

    pub(super) fn queue_changes(&mut self, conn: ConnId, message: EncodedChanges) {
        match message {
            EncodedChanges::Frame(frame) => self.send(conn, frame),
            // A huge prefix was deleted: whoever watches it starts over with a snapshot, which comes in parts.
            EncodedChanges::TooLarge => {
                if let Some(session) = self.sessions.get_mut(&conn).or_bug() {
                    session.has_gap = true;
                    self.pending.insert(conn);
                }
            }
            EncodedChanges::Empty => {}
        }
    }
}
