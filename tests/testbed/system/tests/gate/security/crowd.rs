//! Many clients of one key, for the tests of its shares.

use super::tenants::Tenants;
use reactor::backend::{CoreOptions, ForeignCore};
use reactor::session::{Identity, Link, Refusal};
use reactor::{ConnId, Env, Event, Service, frames};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use support_os::deadline::Deadline;
use testbed_system::LIMIT;
use wire::access::{Key, SessionClaim};
use wire::control::{ControlMsg, MetaReply, MetaRequest, Role};

/// Many sessions of one key on one thread.
#[derive(Default)]
pub struct Sessions {
    pub links: BTreeMap<ConnId, (Link, Identity<'static>)>,
    greetings: Vec<Result<(), Refusal>>,
    pub replies: Vec<MetaReply>,
    /// For each subscription, whether it was answered or its connection closed.
    pub subscriptions: Vec<bool>,
}

impl Service for Sessions {
    fn start(&mut self, _: &mut dyn Env) {}

    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Connected { conn } => {
                let (link, me) = self.links.get_mut(&conn).unwrap();
                link.connected(env, me, 1);
            }
            Event::Frame { conn, frame } => {
                let (link, me) = self.links.get_mut(&conn).unwrap();
                if link.ready().is_none() {
                    self.greetings
                        .extend(link.answered(env, me, None, &frame).map(|answer| answer.map(drop)));
                    return;
                }
                match frames::bytes_of(&frame).map(ControlMsg::decode) {
                    Some(Ok(ControlMsg::MetaReply { reply, .. })) => self.replies.push(reply),
                    Some(Ok(ControlMsg::Snapshot { more: false, .. })) => self.subscriptions.push(true),
                    _ => {}
                }
            }
            Event::Closed { .. } => self.subscriptions.push(false),
            _ => {}
        }
    }

    fn flush(&mut self, _: &mut dyn Env) {}
}

pub struct Crowd {
    pub core: ForeignCore<Sessions>,
    key: Key,
}

impl Crowd {
    /// With this many connections to the first node's control core.
    pub fn of(tenants: &Tenants, who: &str, count: usize) -> Self {
        let options = CoreOptions { arena_bytes: 4 << 20, registered_bytes_max: 0, ..CoreOptions::default() };
        let core = ForeignCore::new(options, net_tcp::TcpTransport::boxed(), Sessions::default()).unwrap();
        let file = tenants.file(if who == "root" { "administrator" } else { who });
        if !file.exists() {
            tenants.ok("root", &format!("key create administrator --role admin --output {}", file.display()));
        }

        let mut crowd = Self { core, key: std::fs::read_to_string(file).unwrap().parse().unwrap() };
        (0..count).for_each(|_| crowd.connect(tenants.cluster.fleet.controls()[0]).unwrap());
        crowd
    }

    pub fn until(&mut self, done: impl Fn(&Sessions) -> bool) {
        let deadline = Deadline::after(LIMIT);
        while !done(self.core.service()) {
            assert!(!deadline.passed(), "the node does not answer");
            self.core.poll(Some(Duration::from_millis(50))).unwrap();
        }
    }

    pub fn connect(&mut self, at: SocketAddr) -> Result<(), Refusal> {
        let claim = SessionClaim(support_os::random_u128().unwrap() as u64);
        let me =
            Identity { key: Some(self.key), claim, ..Identity::new(None, Role::Client, claim.session()) };
        self.core.with(|sessions, env| {
            let mut link = Link::default();
            sessions.links.insert(link.connect(env, at), (link, me));
        });

        self.until(|sessions| !sessions.greetings.is_empty());
        self.core.service_mut().greetings.remove(0)
    }

    /// Sends a request on each connection. It is made from the session's number.
    pub fn send(&mut self, ticket: u64, request: impl Fn(u64) -> MetaRequest) {
        self.core.with(|sessions, env| {
            for (conn, (_, me)) in &sessions.links {
                let message = ControlMsg::Meta { ticket, request: request(me.claim.session().0) };
                env.send(*conn, frames::control(&message).unwrap()).unwrap();
            }
        });
    }

    /// Like `send`, and returns how many requests have succeeded.
    pub fn ask(&mut self, request: impl Fn(u64) -> MetaRequest) -> usize {
        self.send(1, request);
        self.until(|sessions| sessions.replies.len() == sessions.links.len());
        self.core
            .service_mut()
            .replies
            .drain(..)
            .filter(|reply| !matches!(reply, MetaReply::Failed { .. }))
            .count()
    }
}
