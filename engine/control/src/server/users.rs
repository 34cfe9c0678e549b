//! Who has images open, as far as the connections to this node show. A client that has been given a `Program` says it
//! in its introduction. Any other shows it by following the keys of its images for as long as it has them open.

use super::{Server, Session};
use crate::observe::mirror::Mirror;
use crate::view::View;
use meta::mounts::{MOUNT_PROGRAM, NodeMounts};
use meta::restored::record_json;
use placement::layers::parse_snapshot_key;
use placement::{Access, Handle, ImageUser, Introduction, Program, USERS, key, user_key};
use reactor::WallMs;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use wire::control::{KeyValue, MetaReply, Role};
use wire::{ImageId, Layer, NodeId, Revision, SessionId};

/// Bytes that a client may say of itself: the numbers of as many images as it can open, and some names.
const INTRODUCTION_BYTES_MAX: usize = 32 << 10;
/// Bytes of keys and values in one answer: as the store answers, well within a control frame.
const ANSWER_BYTES_MAX: usize = 768 << 10;
/// A mount opens one file system, and reads its ancestors.
const IMAGES_PER_MOUNT_MAX: usize = 1 + placement::layers::ANCESTORS_MAX;

/// What a connection says about images.
pub(super) struct ImageUses {
    pub(super) from: SocketAddr,
    session: SessionId,
    pub(super) program: Option<Program>,
    /// On whose behalf it says it acts.
    pub(super) caller: Option<IpAddr>,
    /// The images that it says it has open, and since when; `None` if it says nothing.
    images: Option<BTreeMap<ImageId, WallMs>>,
    /// Keys of single images that it follows, or of their names, and since when. As bounded as subscriptions are.
    keys: BTreeMap<String, WallMs>,
    /// It follows all images, and its subscription names the open ones no more: only their names show them.
    by_name: bool,
    /// How it says it has them open.
    access: BTreeMap<ImageId, Access>,
    /// The snapshots that it says it has open.
    snapshots: BTreeSet<(ImageId, Layer)>,
    /// The snapshots whose keys it follows: all that is known of a client without an introduction.
    followed: BTreeSet<(ImageId, Layer)>,
}

impl ImageUses {
    pub(super) fn new(from: SocketAddr) -> Self {
        Self {
            from,
            session: SessionId(0),
            program: None,
            caller: None,
            images: None,
            keys: BTreeMap::new(),
            by_name: false,
            access: BTreeMap::new(),
            snapshots: BTreeSet::new(),
            followed: BTreeSet::new(),
        }
    }

    pub(super) fn set_session(&mut self, session: SessionId) {
        self.session = session;
    }

    pub(super) fn on_introduction(&mut self, json: &str, now: WallMs) {
        if json.len() <= INTRODUCTION_BYTES_MAX
            && let Ok(Introduction { program, images, handles, caller }) = serde_json::from_str(json)
        {
            let before = self.images.take().unwrap_or_default();
            let since = |id: &ImageId| before.get(id).copied().unwrap_or(now);
            self.images = Some(images.iter().map(|id| (*id, since(id))).collect());
            self.program = Some(program);
            self.caller = caller;

            self.access.clear();
            self.snapshots.clear();
            for Handle(image, snapshot, writes) in handles {
                let head = if writes { Access::Write } else { Access::Read };
                let most = self.access.entry(image).or_insert(Access::Snapshots);
                match snapshot {
                    Some(layer) => {
                        self.snapshots.insert((image, layer));
                    }
                    None => *most = head.max(*most),
                }
            }
        }
    }

    /// The connection follows these prefixes now, and no others.
    pub(super) fn on_subscribe(&mut self, prefixes: &[String], now: WallMs) {
        let before = std::mem::take(&mut self.keys);
        self.by_name = prefixes.iter().any(|prefix| key::IMAGES.starts_with(prefix.as_str()));
        // A name alone would not do: another image may have it by now.
        let all = if self.by_name { key::IMAGE_NAMES } else { key::IMAGES };
        let of_one_image = |prefix: &&String| prefix.starts_with(all) && prefix.len() > all.len();
        let since = |key: &String| before.get(key).copied().unwrap_or(now);
        self.keys = prefixes.iter().filter(of_one_image).map(|key| (key.clone(), since(key))).collect();
        self.followed = prefixes.iter().filter_map(|prefix| parse_snapshot_key(prefix)).collect();
    }

    /// The snapshots that are open.
    fn snapshots(&self) -> &BTreeSet<(ImageId, Layer)> {
        if self.access.is_empty() { &self.followed } else { &self.snapshots }
    }

    fn user_of(&self, image: ImageId, node: NodeId, since: WallMs) -> ImageUser {
        let snapshots = self.snapshots().range((image, Layer::BASE)..=(image, Layer::MAX));
        ImageUser {
            image,
            session: self.session,
            address: self.from,
            node,
            since_ms: since.0,
            access: self.access.get(&image).copied(),
            snapshots: snapshots.map(|(_, layer)| *layer).collect(),
            program: self.program.clone(),
        }
    }

    /// The images that are open.
    pub(super) fn images<'a>(&'a self, mirror: &'a Mirror) -> impl Iterator<Item = (ImageId, WallMs)> + 'a {
        let id_of = move |key: &str| -> Option<ImageId> {
            match key.strip_prefix(key::IMAGES) {
                Some(number) => number.parse().ok(),
                None => mirror.get(key).and_then(|item| serde_json::from_str(&item.value).ok()),
            }
        };
        let by_keys = self.keys.iter().filter(move |_| self.images.is_none());
        let by_keys = by_keys.filter_map(move |(key, since)| Some((id_of(key)?, *since)));
        self.images.iter().flatten().map(|(id, since)| (*id, *since)).chain(by_keys)
    }
}

impl Server {
    fn clients(&self) -> impl Iterator<Item = &ImageUses> {
        let is_client =
            |session: &&Session| session.accepted.role() == Some(Role::Client) && !session.closing;
        self.sessions.values().filter(is_client).map(|session| &session.uses)
    }

    /// The snapshots that clients have open, once for each client.
    pub(crate) fn open_snapshots(&self) -> impl Iterator<Item = (ImageId, Layer)> {
        self.clients().flat_map(ImageUses::snapshots).copied()
    }

    /// The file systems that clients have mounted. A claim counts only for one that its client may see.
    pub(crate) fn mounts(&self, mirror: &Mirror, view: &View) -> NodeMounts {
        let mut mounts = NodeMounts::default();
        for Session { uses, accepted, .. } in self.sessions.values().filter(|session| !session.closing) {
            let Some(program) = uses.program.as_ref().filter(|user| user.program == MOUNT_PROGRAM) else {
                continue;
            };

            for (image, _) in uses.images(mirror).take(IMAGES_PER_MOUNT_MAX) {
                let is_file_system = view
                    .image_records()
                    .get(&image)
                    .is_some_and(|record| record.name.starts_with(placement::files::PREFIX));
                if is_file_system && super::visibility::sees(accepted, view, &key::image(image)) {
                    mounts.add(image, program, uses.access.get(&image).copied());
                }
            }
        }
        mounts
    }

    /// The answer to a range below `USERS`.
    pub(super) fn users(
        &self,
        me: NodeId,
        mirror: &Mirror,
        prefix: &str,
        limit: u32,
        sees: impl Fn(&str) -> bool,
    ) -> MetaReply {
        let mut found = BTreeMap::new();
        for uses in self.clients() {
            for (image, since) in uses.images(mirror) {
                let key = user_key(image, uses.session);
                if key.starts_with(prefix) && sees(&key) {
                    found.insert(key, uses.user_of(image, me, since));
                }
            }
        }

        let item =
            |key: String, value: String| KeyValue { key, value, mod_revision: Revision(0), lease: None };
        let mut items = vec![item(USERS.to_owned(), me.0.to_string())];
        let mut bytes = 0;
        for (key, user) in &found {
            let value = record_json(user);
            bytes += key.len() + value.len();
            if bytes > ANSWER_BYTES_MAX || items.len() > limit as usize {
                return MetaReply::Range { revision: mirror.revision(), items, more: true };
            }
            items.push(item(key.clone(), value));
        }
        MetaReply::Range { revision: mirror.revision(), items, more: false }
    }
}
