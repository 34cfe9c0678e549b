//! Snapshots: the directory `.snapshots`, and the threads that read them. They need no leader, as nothing in them changes.

use crate::Tree;
use crate::gateway::State;
use crate::{Answers, Calls, EventLoop, Gateway, ImageDevice, Setup};
use client::{AdminDone, OpenMode};
use files::{Leader, Place, ReplyTo, Request};
use files_protocol::*;
use placement::layers::{self, Snapshot};
use reactor::Mono;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use wire::ImageId;
use wire::control::{MetaReply, MetaRequest};

/// Snapshots that one gateway reads at a time. Beyond that the one that is idle longest is closed.
const READERS_MAX: usize = 16;
/// One is closed after this long without a call, in milliseconds.
const IDLE_MS: u64 = 30_000;
/// The first cookie.
const COOKIES: u64 = 3;

/// A thread that answers for a snapshot. It ends when this is dropped.
pub(crate) struct Reader {
    thread: JoinHandle<()>,
    calls: Arc<OnceLock<Calls>>,
    is_linked: bool,
    stop: Arc<AtomicBool>,
    used_at: Mono,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn read(
    (setup, name, tree): (&Setup, &str, Tree),
    (shown, answers): (&OnceLock<Calls>, &Answers),
    stop: &Arc<AtomicBool>,
) -> Result<(), crate::Error> {
    let (station, stop) = (Rc::new(RefCell::new(EventLoop::start(setup)?)), stop.clone());
    let goes_on = move || !stop.load(Ordering::Relaxed);
    let image =
        station.borrow_mut().open(&placement::files::image_name(name), OpenMode::Maintenance, &goes_on)?;
    let is_there = || {
        let station = station.borrow();
        let info = station.client().info(image).filter(|info| !info.removed);
        info.is_some_and(|info| (info.id, station.client().snapshot_of(image)) == tree)
    };
    let (place, now) =
        (Place { image: tree.0, snapshot: tree.1, ..Place::default() }, station.borrow_mut().now());
    let mut leader = Leader::open(ImageDevice::boxed(&station, image, goes_on.clone()), place, now)?;
    let calls = shown.get_or_init(|| Calls::new(station.borrow().poster()));
    while goes_on() && is_there() {
        while station.borrow_mut().next_event().is_some() {}
        calls
            .take()
            .into_iter()
            .for_each(|(id, call)| leader.submit(Request { asker: ReplyTo(0, id), via: 0, call }));
        let now = station.borrow_mut().now();
        leader.turn(now)?;
        answers.put(leader.answers(Mono(0), Mono(1)).map(|(asker, answer)| (asker.1, answer)).collect());
        // What has come while the database waited has woken nobody.
        let wait = if calls.is_empty() { leader.due().since(now.mono) } else { 0 };
        station.borrow_mut().poll(Duration::from_nanos(wait))?;
    }
    Ok(())
}

impl State {
    fn start_reader(&mut self, tree: Tree, name: String) -> Result<(), Error> {
        let idle = self
            .readers
            .iter()
            .filter(|(tree, _)| self.hub.routes.get(tree).is_none_or(|route| route.is_idle()));
        if self.readers.len() >= READERS_MAX {
            let Some(oldest) = idle.min_by_key(|(_, it)| it.used_at).map(|(tree, _)| *tree) else {
                return Ok(());
            };
            self.end_reader(oldest);
        }
        let (calls, stop) = (Arc::<OnceLock<Calls>>::default(), Arc::<AtomicBool>::default());
        let (setup, answers, shown, stops) =
            (self.hub.setup.clone(), self.hub.answers.clone(), calls.clone(), stop.clone());
        let work = move || match read((&setup, &name, tree), (&shown, &answers), &stops) {
            Ok(())
            | Err(
                crate::Error::Cancelled | crate::Error::Volume(volume::Error::Device(volume::Fault::Lost)),
            ) => {}
            Err(error) => tracing::warn!("snapshot {name} cannot be read: {error}"),
        };
        #[allow(clippy::disallowed_methods, reason = "SQLite blocks")]
        let thread =
            std::thread::Builder::new().name("snapshot".into()).spawn(work).map_err(|_| Error::Io)?;
        self.readers
            .insert(tree, Reader { thread, calls, is_linked: false, stop, used_at: self.hub.station.mono() });
        Ok(())
    }

    /// Returns why its calls have failed.
    fn end_reader(&mut self, tree: Tree) -> Error {
        let ended = self.readers.remove(&tree).filter(|reader| reader.thread.is_finished());
        let error =
            if ended.is_some_and(|reader| reader.calls.get().is_none()) { Error::Io } else { Error::Stale };
        self.hub.end_route(tree, error);
        error
    }

    pub(crate) fn tidy_readers(&mut self, now: Mono) {
        let is_idle = |tree| self.hub.routes.get(tree).is_none_or(|route| route.is_idle());
        let is_over = |(tree, it): &(_, &Reader)| {
            it.thread.is_finished() || is_idle(*tree) && it.used_at.plus_ms(IDLE_MS) < now
        };
        for tree in self.readers.iter().filter(is_over).map(|(tree, _)| *tree).collect::<Vec<_>>() {
            self.end_reader(tree);
        }
    }

    /// Whether a snapshot's thread takes calls; `None` if it has none.
    fn is_read(&mut self, tree: Tree) -> Result<Option<bool>, Error> {
        let Some(reader) = self.readers.get_mut(&tree) else { return Ok(None) };
        if reader.thread.is_finished() {
            return Err(self.end_reader(tree));
        }
        reader.used_at = self.hub.station.mono();
        if let Some(calls) = reader.calls.get().filter(|_| !reader.is_linked) {
            self.hub.routes.entry(tree).or_default().set_local(Some(calls.clone()));
            reader.is_linked = true;
        }
        Ok(Some(reader.is_linked))
    }
}

impl Gateway {
    /// Those that users see, the oldest first.
    async fn snapshots(&self, image: ImageId) -> Result<Vec<Snapshot>, Error> {
        let request =
            MetaRequest::Range { prefix: layers::key_of(layers::SNAPSHOTS, image), limit: u32::MAX };
        let AdminDone::Meta { result: Ok(MetaReply::Range { items, .. }), .. } =
            self.admin(|client, env| client.meta(env, request)).await
        else {
            return Err(Error::Io);
        };
        let all = items.iter().filter_map(|item| serde_json::from_str::<Snapshot>(&item.value).ok());
        Ok(all.filter(|it| !it.hidden && !it.temporary).collect())
    }

    /// `NAME`, or `NAME@SNAPSHOT`.
    pub(crate) async fn name_of(&self, (image, layer): Tree) -> Result<String, Error> {
        let snapshots = if layer.is_some() { self.snapshots(image).await? } else { Vec::new() };
        while self.file_systems().is_none() {
            self.sleep(20).await;
        }
        let name = self.state().hub.known.find(image).ok_or(Error::Stale)?.name.clone();
        let Some(layer) = layer else { return Ok(name) };
        Ok(format!(
            "{name}@{}",
            snapshots.iter().find(|it| it.lineage.layer == layer).ok_or(Error::Stale)?.name
        ))
    }

    async fn call_snapshot(&self, who: &Credentials, at: Handle, op: Op) -> Answer {
        let tree = (at.image, at.snapshot);
        loop {
            let is_read = self.state().is_read(tree)?;
            match is_read {
                Some(true) => return self.forward(who, at, op).await,
                Some(false) => {}
                None => {
                    let name = self.name_of(tree).await?;
                    if !self.state().readers.contains_key(&tree) {
                        self.state().start_reader(tree, name)?;
                    }
                }
            }
            self.sleep(5).await;
        }
    }

    /// What is asked about `.snapshots` itself. It has the root's owner and permissions.
    async fn call_directory(&self, who: &Credentials, at: Handle, op: Op) -> Answer {
        let root = self.forward(who, Handle::root(at.image), Op::Access).await?;
        let all = self.snapshots(at.image).await?;
        let made = |it: &Snapshot| Time((it.created_ms as i64).saturating_mul(1_000_000));
        // It differs whenever the list does.
        let mark = all
            .iter()
            .fold(0, |mark, it| wire::block_crc(format!("{mark} {} {}", it.created_ms, it.name).as_bytes()));
        let mtime = Time(
            all.iter().map(made).max().unwrap_or_default().0.saturating_add(i64::from(mark % 1_000_000)),
        );
        let (handle, links) = (Handle { generation: 0, ..at }, 2 + all.len() as u32);
        let attr = Attr { handle, links, mode: root.attr.mode & 0o555, mtime, ctime: mtime, ..root.attr };
        let root_of = |it: &Snapshot| Handle { snapshot: Some(it.lineage.layer), ..Handle::root(at.image) };
        let access = if let Body::Access(access) = root.body { access & 5 } else { 0 };
        let (child, body) = match op {
            Op::GetAttr => (None, Body::None),
            Op::Access => (None, Body::Access(access)),
            Op::Space => (None, self.forward(who, root.attr.handle, Op::Space).await?.body),
            Op::Lookup { .. } if access & 1 == 0 => return Err(Error::Denied),
            Op::List { .. } if access & 4 == 0 => return Err(Error::Denied),
            Op::Lookup { name } if name == b"." => (Some(attr), Body::None),
            Op::Lookup { name } if name == b".." => (Some(root.attr), Body::None),
            Op::Lookup { name } => {
                let found = all.iter().find(|it| it.name.as_bytes() == name).ok_or(Error::NotFound)?;
                (Some(self.call_snapshot(who, root_of(found), Op::GetAttr).await?.attr), Body::None)
            }
            // A listing opens no snapshot: its entries have the root's attributes, and their own time.
            Op::List { cookie, most } => {
                let entry = |it: &Snapshot| {
                    let attr = Attr { handle: root_of(it), mtime: made(it), ctime: made(it), ..root.attr };
                    Entry {
                        cookie: COOKIES + u64::from(it.lineage.layer.0),
                        name: it.name.clone().into(),
                        attr,
                    }
                };
                let mut rest = all.iter().map(entry).filter(|entry| entry.cookie > cookie);
                let entries = rest.by_ref().take(most.clamp(1, ENTRIES_MAX) as usize).collect();
                (Some(root.attr), Body::Entries { entries, is_end: rest.next().is_none() })
            }
            Op::ListXattrs => (None, Body::Bytes(Vec::new())),
            Op::GetXattr { .. } => return Err(Error::NoAttribute),
            op => return Err(if op.changes() { Error::ReadOnly } else { Error::IsDirectory }),
        };
        Ok(Reply { child, ..Reply::new(attr, body) })
    }

    pub(crate) async fn call_in_any_tree(&self, who: &Credentials, at: Handle, op: Op) -> Answer {
        let directory = Handle { inode: Inode::SNAPSHOTS, ..Handle::root(at.image) };
        let name = if let Op::Lookup { name } = &op { name.as_slice() } else { &[] };
        let leads_to_directory =
            at.inode == Inode::ROOT && name == if at.snapshot.is_some() { b".." } else { SNAPSHOTS };
        match at.snapshot {
            _ if leads_to_directory => {
                let own = match at.snapshot {
                    Some(_) => self.call_snapshot(who, at, Op::GetAttr).await?,
                    None => self.forward(who, at, Op::GetAttr).await?,
                };
                Ok(Reply { child: Some(self.call_directory(who, directory, Op::GetAttr).await?.attr), ..own })
            }
            Some(_) => self.call_snapshot(who, at, op).await,
            None if at.inode == Inode::SNAPSHOTS => self.call_directory(who, at, op).await,
            None => self.forward(who, at, op).await,
        }
    }
}
