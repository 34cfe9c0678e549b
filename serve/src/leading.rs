//! The thread that leads one file system: it holds the volume, publishes its address, and takes turns.

use crate::exporting::Near;
use crate::front::{Admission, Front, News, mark_clients};
use crate::locked;
use admin::context::Stop;
use client::{AdminError, ImageHandle, OpenMode};
use files::{Asker, Leader, Limits, Place, Request};
use files_protocol::Space;
use gateway::{Calls, Error, ImageDevice, Setup, Station};
use placement::{files::leader_key, key};
use reactor::{Framing, Mono, NetError, Token};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use wire::ImageId;
use wire::control::{Compare, MetaRequest, Write};

/// File systems that one service leads.
pub(crate) const LEADS_MAX: usize = 64;
/// The loop's longest sleep, in milliseconds.
const TICK_MS: u64 = 100;
/// How often its record says what the files take, at most.
const PUBLISH_MS: u64 = 5_000;
/// How long it tries to give the volume back.
const GIVE_BACK_MS: u64 = 1_000;
/// How long it goes on without being sure of its hold. After a rebuild of the metadata nobody would tell it that the hold is gone.
const UNSURE_MS: u64 = 2_000;
/// The connection of the gateway in this process.
const NEAR: u64 = u64::MAX;

/// What the supervisor and the thread tell each other.
#[derive(Default)]
pub(crate) struct Board {
    /// The thread takes it.
    pub admission: Option<Admission>,
    pub limits: Limits,
    /// The metadata has no record of a leader.
    pub is_unpublished: bool,
    /// From the moment when it answers.
    pub figures: Option<Figures>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Figures {
    pub space: Space,
    pub requests: u64,
    pub commits: u64,
    pub backlog: usize,
    pub clients: usize,
    pub locks: u64,
}

/// What a thread needs to begin.
pub(crate) struct Plan {
    pub setup: Setup,
    pub image: ImageId,
    pub admission: Admission,
    pub host: String,
    /// The first port to try, and the address that others are told.
    pub listen: (SocketAddr, std::net::IpAddr),
    pub near: Option<Near>,
}

/// See the module.
pub(crate) struct Leading {
    pub board: Arc<Mutex<Board>>,
    /// The last that the thread was given.
    pub admission: Admission,
    pub stop: Stop,
    pub thread: JoinHandle<Result<(), String>>,
}

impl Leading {
    pub(crate) fn start(plan: Plan, limits: Limits) -> Result<Self, admin::Error> {
        let (board, stop) = (Arc::new(Mutex::new(Board { limits, ..Board::default() })), Stop::never());
        let (admission, shared, stops) = (plan.admission.clone(), board.clone(), stop.clone());
        let thread = admin::system::process::thread("leader", move || match lead(&plan, &shared, &stops) {
            Ok(()) | Err(Error::Cancelled | Error::Open(AdminError::Held { .. })) => Ok(()),
            Err(Error::Volume(volume::Error::Device(volume::Fault::Lost))) => Ok(()),
            Err(error) => Err(error.to_string()),
        })?;
        Ok(Self { board, admission, stop, thread })
    }
}

fn lead(plan: &Plan, board: &Arc<Mutex<Board>>, stop: &Stop) -> Result<(), Error> {
    let station = Rc::new(RefCell::new(Station::start(&plan.setup)?));
    let image = station.borrow_mut().open(&plan.admission.image, OpenMode::Exclusive, &|| !stop.asked())?;
    let is_meant = station.borrow().client().info(image).is_some_and(|info| info.id == plan.image);
    let result = if is_meant { answer(plan, &station, image, board, stop) } else { Ok(()) };
    plan.near.iter().for_each(|near| near.leaders.put(vec![(plan.image, None)]));

    let mut station = station.borrow_mut();
    write_record(&mut station, plan.image, None);
    station.with(|client, env| client.close(env, image));
    let end = station.mono().plus_ms(GIVE_BACK_MS);
    while (station.client().gives_back() || station.client().is_busy()) && station.mono() < end {
        station.poll(Duration::from_millis(TICK_MS))?;
    }
    result
}

/// Puts or deletes the record of the leader, if this client still holds the volume.
fn write_record(station: &mut Station, image: ImageId, record: Option<&placement::files::Leader>) {
    let (lease, name) = (station.client().session().0, leader_key(image));
    let write = match record.and_then(|record| serde_json::to_string(record).ok()) {
        Some(value) => Write::Put { key: name, value, lease: Some(lease) },
        None => Write::Delete { key: name },
    };
    let compares = vec![Compare::Bound { key: key::holder_alive(image), lease }];
    station.with(|client, env| client.meta(env, MetaRequest::Txn { compares, writes: vec![write] }));
}

fn listen(station: &mut Station, first: SocketAddr) -> Result<u16, Error> {
    let ports = (0..LEADS_MAX as u16).map(|more| first.port().saturating_add(more));
    let mut tries = ports.map(|port| {
        station.with(|_, env| env.listen(SocketAddr::new(first.ip(), port), Framing::Frames, Token(0)))
    });
    let bound = tries.find(|bound| *bound != Err(NetError::InUse)).unwrap_or(Err(NetError::InUse));
    let failed =
        |error| reactor::backend::CoreError::Transport(format!("cannot listen at {first}: {error}").into());
    Ok(bound.map_err(failed)?.port())
}

fn answer(
    plan: &Plan,
    station: &Rc<RefCell<Station>>,
    image: ImageHandle,
    board: &Arc<Mutex<Board>>,
    stop: &Stop,
) -> Result<(), Error> {
    let address = SocketAddr::new(plan.listen.1, listen(&mut station.borrow_mut(), plan.listen.0)?);
    let front = Rc::new(RefCell::new(Front::new(plan.image, &station.borrow(), plan.admission.clone())));
    // Also while the database waits. Returns whether to go on.
    let pump = {
        let (station, front, board, stop) = (station.clone(), front.clone(), board.clone(), stop.clone());
        let (stop_at, began) = (Rc::new(std::cell::Cell::new(None)), station.borrow_mut().mono());
        move || {
            let (mut station, admission) = (station.borrow_mut(), locked(&board).admission.take());
            front.borrow_mut().pump(&mut station, admission);
            while station.next_admin().is_some() {}
            let now = station.mono();
            stop_at.set(stop_at.get().or(stop.asked().then(|| now.plus_ms(GIVE_BACK_MS))));
            let is_held = |until: Mono| now < until.max(began).plus_ms(UNSURE_MS);
            station.client().held_until(image).is_some_and(is_held) && stop_at.get().is_none_or(|at| now < at)
        }
    };
    let (place, now) = {
        let mut station = station.borrow_mut();
        let seed = station.with(|_, env| env.random());
        let client = station.client();
        let (cluster, generation) =
            (client.cluster().map_or(0, |id| id.0 as u64), client.generation_of(image).unwrap_or(0));
        (
            Place {
                image: plan.image,
                generation,
                cluster,
                hold: client.hold_of(image),
                seed,
                ..Place::default()
            },
            station.now(),
        )
    };
    let mut leader = Leader::open(ImageDevice::boxed(station, image, pump.clone()), place, now)?;
    leader.set_limits(locked(board).limits);
    tracing::info!(%address, "leading {}", plan.admission.image);
    let calls = Calls::new(station.borrow().poster());
    plan.near.iter().for_each(|near| near.leaders.put(vec![(plan.image, Some(calls.clone()))]));
    let via = plan.near.as_ref().map_or(0, |near| near.via);

    let (mut requests, mut tick_at, mut published) = (0, Mono(0), None::<(Mono, (u64, u64))>);
    while pump() && !stop.asked() {
        for news in std::mem::take(&mut front.borrow_mut().news) {
            match news {
                News::Request(request) => leader.submit(*request),
                News::Gone(connection) => leader.forget(connection),
            }
        }
        for (id, mut call) in calls.take() {
            mark_clients(&mut call, false);
            leader.submit(Request { asker: Asker(NEAR, id), via, call });
        }
        let now = station.borrow_mut().now();
        leader.turn(now)?;
        let space = (now.mono >= tick_at).then(|| leader.space()).transpose()?;

        let (mut station, mut front, mut near) = (station.borrow_mut(), front.borrow_mut(), Vec::new());
        let (now, held_until) = (station.mono(), station.client().held_until(image).unwrap_or_default());
        for (asker, answer) in leader.answers(now, held_until) {
            requests += 1;
            match asker {
                Asker(NEAR, id) => near.push((id, answer)),
                _ => station.with(|_, env| front.answer(env, asker, &answer)),
            }
        }
        plan.near.iter().for_each(|to| to.answers.put(std::mem::take(&mut near)));
        if let Some(space) = space {
            tick_at = now.plus_ms(TICK_MS);
            station.with(|_, env| front.tick(env));
            let (mut board, (commits, clients, locks)) = (locked(board), leader.counts());
            leader.set_limits(board.limits);
            board.figures =
                Some(Figures { space, requests, commits, backlog: leader.backlog(), clients, locks });
            let (used_bytes, files) = (space.used_bytes, space.files);
            let is_due = |(at, said): (Mono, _)| match board.is_unpublished {
                true => at.plus_ms(5 * TICK_MS) <= now,
                false => at.plus_ms(PUBLISH_MS) <= now && said != (used_bytes, files),
            };
            if published.is_none_or(is_due) {
                let record = placement::files::Leader { host: plan.host.clone(), address, used_bytes, files };
                write_record(&mut station, plan.image, Some(&record));
                published = Some((now, (used_bytes, files)));
            }
        }
        // What has come during the commit has woken nobody.
        let is_idle = front.news.is_empty() && calls.is_empty() && !station.has_events();
        station.poll(Duration::from_nanos(if is_idle { leader.due().min(tick_at).since(now) } else { 0 }))?;
    }
    tracing::info!("no longer leading {}", plan.admission.image);
    if pump() {
        leader.commit()?;
    }
    Ok(())
}
