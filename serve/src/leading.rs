//! The thread that leads one file system or store: it holds the volume, publishes its address, and takes turns.

use crate::front::{Admission, Front, News};
use crate::lead::{Figures, Lead, Origin};
use crate::locked;
use client::{AdminError, ImageHandle, OpenMode};
use files::{Now, Place, ReplyTo};
use files_gateway::{AnswerOf, Error, EventLoop, ImageDevice, Mailbox, Protocol, Setup};
use placement::{files::leader_key, key};
use reactor::backend::Poster;
use reactor::{Framing, Mono, NetError, Token};
use s3::StoreConfig;
use serve_election::LEADS_MAX;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::Stop;
use wire::control::{Compare, MetaRequest, Write};
use wire::{ImageId, SessionId};

/// The loop's longest sleep, in milliseconds.
const TICK_MS: u64 = 100;
/// How often its record says what the files take, at most.
const PUBLISH_MS: u64 = 5_000;
/// How long it tries to give the volume back.
const GIVE_BACK_MS: u64 = 1_000;
/// How long it goes on without being sure of its hold. After a rebuild of the metadata nobody would tell it that the hold is gone.
const UNSURE_MS: u64 = 2_000;
/// The connection of the first gateway in this process.
const NEAR: u64 = u64::MAX - (1 << 16);

/// What the supervisor and the thread tell each other.
#[derive(Default)]
pub(crate) struct Board {
    /// The thread takes it.
    pub admission: Option<Admission>,
    pub terms: StoreConfig,
    /// The newest format of its kind that all services can lead.
    pub format: u32,
    /// Its share of what the service has for caches.
    pub cache_bytes: u64,
    /// A moment, and the cluster's date then in milliseconds. Stores go by it, and not by this host's clock.
    pub date: Option<(Mono, u64)>,
    /// The metadata has no record of a leader.
    pub is_unpublished: bool,
    /// From the moment when it answers.
    pub figures: Option<Figures>,
}

/// How leaders reach a gateway in their own process.
pub(crate) struct Near<P: Protocol> {
    /// A volume has a leader here, or no longer has.
    pub leaders: Mailbox<(ImageId, Option<Calls<P>>)>,
    pub answers: Mailbox<(u64, AnswerOf<P>)>,
    /// The gateway's session.
    via: u64,
}

type Calls<P> = Mailbox<(u64, <P as Protocol>::Call)>;

impl<P: Protocol> Near<P> {
    pub(crate) fn new(poster: Poster, answers: Mailbox<(u64, AnswerOf<P>)>, session: SessionId) -> Self {
        Self { leaders: Mailbox::new(poster), answers, via: session.0 }
    }
}

impl<P: Protocol> Clone for Near<P> {
    fn clone(&self) -> Self {
        Self { leaders: self.leaders.clone(), answers: self.answers.clone(), via: self.via }
    }
}

/// What a thread needs to begin.
pub(crate) struct Plan {
    pub setup: Setup,
    pub image: ImageId,
    pub admission: Admission,
    pub host: String,
    /// The first port to try, and the address that others are told.
    pub listen: (SocketAddr, std::net::IpAddr),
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
    pub(crate) fn start<L: Lead>(
        plan: Plan,
        board: Board,
        nears: Vec<Near<L::Protocol>>,
    ) -> Result<Self, admin::Error> {
        let (board, stop) = (Arc::new(Mutex::new(board)), Stop::never());
        let (admission, shared, stops) = (plan.admission.clone(), board.clone(), stop.clone());
        let thread =
            support_os::process::thread("leader", move || match lead::<L>(&plan, &nears, &shared, &stops) {
                Ok(()) | Err(Error::Cancelled | Error::Open(AdminError::Held { .. })) => Ok(()),
                Err(Error::Volume(volume::Error::Device(volume::Fault::Lost))) => Ok(()),
                Err(error) => Err(error.to_string()),
            })?;
        Ok(Self { board, admission, stop, thread })
    }
}

fn lead<L: Lead>(
    plan: &Plan,
    nears: &[Near<L::Protocol>],
    board: &Arc<Mutex<Board>>,
    stop: &Stop,
) -> Result<(), Error> {
    let station = Rc::new(RefCell::new(EventLoop::start(&plan.setup)?));
    let image = station.borrow_mut().open(&plan.admission.image, OpenMode::Exclusive, &|| !stop.asked())?;
    let is_meant = station.borrow().client().info(image).is_some_and(|info| info.id == plan.image);
    let result = if is_meant { answer::<L>(plan, nears, &station, image, board, stop) } else { Ok(()) };
    nears.iter().for_each(|near| near.leaders.put(vec![(plan.image, None)]));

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
fn write_record(station: &mut EventLoop, image: ImageId, record: Option<&placement::files::Leader>) {
    let (lease, name) = (station.client().session().0, leader_key(image));
    let write = match record.and_then(|record| serde_json::to_string(record).ok()) {
        Some(value) => Write::Put { key: name, value, lease: Some(lease) },
        None => Write::Delete { key: name },
    };
    let compares = vec![Compare::Bound { key: key::holder_alive(image), lease }];
    station.with(|client, env| client.meta(env, MetaRequest::Txn { compares, writes: vec![write] }));
}

fn listen(station: &mut EventLoop, first: SocketAddr) -> Result<u16, Error> {
    let ports = (0..LEADS_MAX as u16).map(|more| first.port().saturating_add(more));
    let mut tries = ports.map(|port| {
        station.with(|_, env| env.listen(SocketAddr::new(first.ip(), port), Framing::Frames, Token(0)))
    });
    let bound = tries.find(|bound| *bound != Err(NetError::InUse)).unwrap_or(Err(NetError::InUse));
    let failed =
        |error| reactor::backend::CoreError::Transport(format!("cannot listen at {first}: {error}").into());
    Ok(bound.map_err(failed)?.port())
}

fn clocks(station: &mut EventLoop, board: &Mutex<Board>) -> Now {
    let now = station.now();
    let wall = locked(board).date.map(|(at, ms)| {
        volume::WallTime(ms.saturating_mul(1_000_000).saturating_add(now.mono.since(at)) as i64)
    });
    Now { wall: wall.unwrap_or(now.wall), ..now }
}

fn answer<L: Lead>(
    plan: &Plan,
    nears: &[Near<L::Protocol>],
    station: &Rc<RefCell<EventLoop>>,
    image: ImageHandle,
    board: &Arc<Mutex<Board>>,
    stop: &Stop,
) -> Result<(), Error> {
    let address = SocketAddr::new(plan.listen.1, listen(&mut station.borrow_mut(), plan.listen.0)?);
    let front = Rc::new(RefCell::new(Front::<L>::new(plan.image, &station.borrow(), plan.admission.clone())));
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
            clocks(&mut station, board),
        )
    };
    let terms = locked(board).terms;
    let mut leader = L::open(ImageDevice::boxed(station, image, pump.clone()), place, terms, now)?;
    tracing::info!(%address, "leading {}", plan.admission.image);
    // Each with its calls, and the answers of this turn.
    let mut nears: Vec<_> =
        nears.iter().map(|near| (near, Mailbox::new(station.borrow().poster()), Vec::new())).collect();
    nears.iter().for_each(|(near, calls, _)| near.leaders.put(vec![(plan.image, Some(calls.clone()))]));

    let (mut requests, mut tick_at, mut published) = (0, Mono(0), None::<(Mono, (u64, u64))>);
    while pump() && !stop.asked() {
        for news in std::mem::take(&mut front.borrow_mut().news) {
            match news {
                News::Call(from, call) => leader.submit(from, call),
                News::Gone(connection) => leader.forget(connection),
            }
        }
        for (connection, (near, calls, _)) in (NEAR..).zip(&nears) {
            for (id, call) in calls.take() {
                leader
                    .submit(Origin { asker: ReplyTo(connection, id), via: near.via, is_reader: false }, call);
            }
        }
        let Board { format, cache_bytes, .. } = *locked(board);
        leader.limit_cache(cache_bytes)?;
        leader.migrate(format)?;
        let now = clocks(&mut station.borrow_mut(), board);
        leader.turn(now)?;
        let figures = (now.mono >= tick_at).then(|| leader.figures()).transpose()?;

        let (mut station, mut front) = (station.borrow_mut(), front.borrow_mut());
        let (now, held_until) = (station.mono(), station.client().held_until(image).unwrap_or_default());
        for (asker, answer) in leader.answers(now, held_until) {
            requests += 1;
            match asker.0.checked_sub(NEAR).and_then(|index| nears.get_mut(index as usize)) {
                Some((_, _, answers)) => answers.push((asker.1, answer)),
                None => station.with(|_, env| front.answer(env, asker, &answer)),
            }
        }
        nears.iter_mut().for_each(|(near, _, answers)| near.answers.put(std::mem::take(answers)));
        if let Some(figures @ Figures { used_bytes, files, .. }) = figures {
            tick_at = now.plus_ms(TICK_MS);
            station.with(|_, env| front.tick(env));
            let mut board = locked(board);
            leader.set_terms(board.terms);
            board.figures = Some(Figures { requests, ..figures });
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
        let is_idle = front.news.is_empty()
            && nears.iter().all(|(_, calls, _)| calls.is_empty())
            && !station.has_events();
        station.poll(Duration::from_nanos(if is_idle { leader.due().min(tick_at).since(now) } else { 0 }))?;
    }
    tracing::info!("no longer leading {}", plan.admission.image);
    if pump() {
        leader.commit()?;
    }
    Ok(())
}
