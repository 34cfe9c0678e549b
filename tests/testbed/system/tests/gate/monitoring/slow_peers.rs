//! Peers that are slow, not dead: real sockets beneath the pages' server.
#![allow(clippy::disallowed_methods, reason = "the peers of a core, outside any loop")]

use net_tcp::TcpTransport;
use reactor::backend::{CoreOptions, ForeignCore};
use reactor::{CloseReason, Env, Event, Framing, Service, Token};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;
use support_metrics::http::Http;
use support_os::deadline::Deadline;
use testbed_system::wait_until;

const TURN: Option<Duration> = Some(Duration::from_millis(10));

/// Answers every request with its page.
#[derive(Default)]
struct Server {
    http: Http,
    page: String,
    outcome: Option<Result<(), CloseReason>>,
}

impl Service for Server {
    fn start(&mut self, _: &mut dyn Env) {}
    fn event(&mut self, env: &mut dyn Env, event: Event) {
        match event {
            Event::Accepted { conn, .. } => self.http.accept(env, conn),
            Event::Bytes { conn, bytes } if self.http.bytes(env, conn, bytes.as_slice()).is_some() => {
                self.http.answer(env, conn, 200, "text/plain", &self.page);
            }
            Event::Connected { .. } => self.outcome = Some(Ok(())),
            Event::Closed { reason, .. } => self.outcome = Some(Err(reason)),
            _ => {}
        }
    }
    fn flush(&mut self, _: &mut dyn Env) {}
}

fn server(page_bytes: usize) -> ForeignCore<Server> {
    let server = Server { page: "x".repeat(page_bytes), ..Server::default() };
    ForeignCore::new(CoreOptions::default(), TcpTransport::boxed(), server).unwrap()
}

/// The head and the length of the body that a client gets who reads only after a pause.
fn fetch(method: &str, page_bytes: usize, pause: Duration) -> (String, usize) {
    let mut core = server(page_bytes);
    let at = core.with(|_, env| env.listen(([127, 0, 0, 1], 0).into(), Framing::Raw, Token(1))).unwrap();
    let mut peer = TcpStream::connect(at).unwrap();
    peer.write_all(format!("{method} /metrics HTTP/1.1\r\n\r\n").as_bytes()).unwrap();
    peer.set_nonblocking(true).unwrap();
    let (pause, mut answer) = (Deadline::after(pause), String::new());
    wait_until("the end of the answer", || {
        core.poll(TURN).unwrap();
        core.with(|server, env| server.http.on_tick(env));
        pause.passed() && peer.read_to_string(&mut answer).is_ok()
    });
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.len())
}

/// Longer than a request may take, and than a dead host is waited for.
const PAUSE: Duration = Duration::from_secs(8);

#[test]
fn a_reader_that_pauses_gets_a_page_larger_than_the_kernels_buffer() {
    assert_eq!(fetch("GET", 16 << 20, PAUSE).1, 16 << 20);
}

#[test]
fn a_reader_that_pauses_gets_a_page_that_was_left_to_the_kernel() {
    assert_eq!(fetch("GET", 1 << 20, PAUSE).1, 1 << 20);
}

#[test]
fn head_is_get_without_the_body() {
    assert_eq!(fetch("HEAD", 5, Duration::ZERO), (fetch("GET", 5, Duration::ZERO).0, 0));
}

#[test]
fn a_connection_survives_a_lost_syn() {
    // The kernel drops SYNs while the queue of a listener is full.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::listen(&listener, 0).unwrap();
    let at = listener.local_addr().unwrap();
    let _queued = TcpStream::connect(at).unwrap();
    let mut core = server(0);
    core.with(|_, env| env.connect(at, Framing::Raw));
    core.poll(TURN).unwrap();
    assert_eq!(core.service().outcome, None);
    let _taken = listener.accept().unwrap();
    while core.service().outcome.is_none() {
        core.poll(TURN).unwrap();
    }
    assert_eq!(core.service().outcome, Some(Ok(())));
}
