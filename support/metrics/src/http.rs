//! HTTP for people and Prometheus: `GET` or `HEAD` of `/metrics`, `/links`, `/images` and `/healthz`, one request per connection.
//! With a configured token, all but `/healthz` need it. Otherwise a program of a closed cluster derives a token from its secret, and
//! shows no names without that.

use crate::pseudonyms;
use reactor::{ConnId, Env, IoBuf, Mono};
use std::collections::BTreeMap;
use wire::access::Secret;
use wire::pages::{BearerToken, NEEDS_TOKEN};

/// HTTP connections: a few scrapers.
pub const HTTP_CONNS_MAX: usize = 64;
/// Bytes of an HTTP request.
pub const HTTP_REQUEST_BYTES_MAX: usize = 8 * 1024;
/// Header lines of an HTTP request.
pub const HTTP_HEADERS_MAX: usize = 64;
/// How long a connection may take to send its HTTP request, in milliseconds.
pub const HTTP_TIMEOUT_MS: u64 = 5_000;

/// What a request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Page {
    /// `/metrics`.
    Metrics,
    /// `/metrics/summed`: the same, with the data cores added up.
    SummedMetrics,
    /// `/links`.
    Links,
    /// `/images`: which images programs of this host use.
    Images,
    /// `/healthz`.
    Health,
}

/// What the bytes of a request come to so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Parsed {
    /// The request is not complete.
    More,
    /// It asks for this page.
    Get(Page),
    /// It is refused with this status and text.
    Error(u16, &'static str),
}

struct Session {
    /// Connections are counted as they come.
    nth: u64,
    since: Mono,
    bytes: Vec<u8>,
    /// It has shown the token, or needs none.
    trusted: bool,
    /// It may read metrics, but the names in them are replaced with the help of this secret.
    disguise: Option<Secret>,
    answered: bool,
}

/// All HTTP connections.
#[derive(Default)]
pub struct Http {
    sessions: BTreeMap<ConnId, Session>,
    accepted: u64,
    token: Option<BearerToken>,
    secret: Option<Secret>,
}

impl Http {
    /// With the token that pages need, if they need one.
    pub fn new(token: Option<BearerToken>) -> Self {
        Self { token, ..Self::default() }
    }

    /// Gives it the program's present secret or key, which an open cluster lacks. To be called before `bytes`.
    pub fn set_secret(&mut self, secret: Option<Secret>) {
        self.secret = secret;
    }

    /// A new connection. If there are too many, it replaces the oldest that has not asked yet, or has not shown the token.
    pub fn accept(&mut self, env: &mut dyn Env, conn: ConnId) {
        self.add(env, conn, false);
    }

    /// The same for one that needs no token.
    pub fn accept_trusted(&mut self, env: &mut dyn Env, conn: ConnId) {
        self.add(env, conn, true);
    }

    fn add(&mut self, env: &mut dyn Env, conn: ConnId, trusted: bool) {
        if self.sessions.len() >= HTTP_CONNS_MAX {
            let idle = self.sessions.iter().filter(|(_, session)| !(session.answered && session.trusted));
            let Some((&oldest, _)) = idle.min_by_key(|(_, session)| session.nth) else {
                return env.close(conn, false);
            };
            self.sessions.remove(&oldest);
            env.close(oldest, false);
        }
        self.accepted += 1;
        let session = Session {
            nth: self.accepted,
            since: env.now(),
            bytes: Vec::new(),
            trusted,
            disguise: None,
            answered: false,
        };
        self.sessions.insert(conn, session);
    }

    /// Whether a connection may be told more than that the program is well or not. Only a configured token restricts that.
    pub fn trusts(&self, conn: ConnId) -> bool {
        self.token.is_none() || self.sessions.get(&conn).is_some_and(|session| session.trusted)
    }

    /// A connection has ended. False when it is no one's here.
    pub fn closed(&mut self, conn: ConnId) -> bool {
        self.sessions.remove(&conn).is_some()
    }

    /// Whether a connection is one of these.
    pub fn has(&self, conn: ConnId) -> bool {
        self.sessions.contains_key(&conn)
    }

    /// Bytes arrived. What is wanted is to be given to `answer`.
    pub fn bytes(&mut self, env: &mut dyn Env, conn: ConnId, bytes: &[u8]) -> Option<Page> {
        let session = self.sessions.get_mut(&conn)?;
        if session.answered {
            return None;
        }
        let room = HTTP_REQUEST_BYTES_MAX.saturating_sub(session.bytes.len());
        let oversized = bytes.len() > room;
        session.bytes.extend_from_slice(bytes.get(..room.min(bytes.len())).unwrap_or(&[]));
        match parse(&session.bytes) {
            Parsed::Get(wanted) => {
                let token = self.token.clone().or_else(|| self.secret.as_ref().map(Secret::metrics_token));
                session.trusted |= token.is_none_or(|token| shows(&session.bytes, &token));
                if session.trusted || wanted == Page::Health {
                    return Some(wanted);
                }

                // The page of links has only addresses and counters.
                if self.token.is_none() && wanted != Page::Images {
                    session.disguise = self.secret.filter(|_| wanted != Page::Links);
                    return Some(wanted);
                }

                let text = "this page needs the header `Authorization: Bearer TOKEN`\n";
                self.answer(env, conn, NEEDS_TOKEN, "text/plain; charset=utf-8", text);
            }
            Parsed::Error(code, text) => self.answer(env, conn, code, "text/plain; charset=utf-8", text),
            Parsed::More if oversized => {
                self.answer(env, conn, 400, "text/plain; charset=utf-8", "request too large\n");
            }
            Parsed::More => {}
        }
        None
    }

    /// Answers and ends the connection.
    pub fn answer(&mut self, env: &mut dyn Env, conn: ConnId, code: u16, kind: &str, body: &str) {
        let mut head_only = false;
        let mut disguised = None;
        if let Some(session) = self.sessions.get_mut(&conn) {
            disguised = session.disguise.map(|secret| pseudonyms::apply(body, &secret));
            head_only = session.bytes.trim_ascii_start().starts_with(b"HEAD ");
            session.answered = true;
            session.bytes = Vec::new();
        }
        let body = disguised.as_deref().unwrap_or(body);

        let reason = match code {
            200 => "OK",
            400 => "Bad Request",
            NEEDS_TOKEN => "Unauthorized",
            404 => "Not Found",
            405 => "Method Not Allowed",
            500 => "Internal Server Error",
            _ => "Service Unavailable",
        };
        let challenge =
            if code == NEEDS_TOKEN { "WWW-Authenticate: Bearer realm=\"drystone\"\r\n" } else { "" };
        let head = format!(
            "HTTP/1.1 {code} {reason}\r\n{challenge}Content-Type: {kind}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
            body.len()
        );
        let mut text = head.into_bytes();
        if !head_only {
            text.extend_from_slice(body.as_bytes());
        }
        let sent = IoBuf::copy_of(&text).is_ok_and(|bytes| env.send_bytes(conn, bytes).is_ok());
        env.close(conn, sent);
    }

    /// Ends connections whose request has not come in time. How long an answer may take is up to the transport.
    pub fn on_tick(&mut self, env: &mut dyn Env) {
        let now = env.now();
        let late = |s: &Session| !s.answered && now > s.since.plus_ms(HTTP_TIMEOUT_MS);
        let conns: Vec<ConnId> = self.sessions.iter().filter(|(_, s)| late(s)).map(|(c, _)| *c).collect();
        for conn in conns {
            // Once is enough: only `Closed` is awaited after this.
            if let Some(session) = self.sessions.get_mut(&conn) {
                session.since = Mono(u64::MAX);
            }
            env.close(conn, false);
        }
    }
}

/// Whether a complete request has the token.
fn shows(bytes: &[u8], token: &BearerToken) -> bool {
    let mut headers = [httparse::EMPTY_HEADER; HTTP_HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let parsed = request.parse(bytes);
    let header = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case("authorization"));
    parsed.is_ok() && header.is_some_and(|header| token.is_in(header.value))
}

/// Parses a request, or its beginning.
pub fn parse(bytes: &[u8]) -> Parsed {
    let mut headers = [httparse::EMPTY_HEADER; HTTP_HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(bytes) {
        Ok(httparse::Status::Partial) => Parsed::More,
        Err(_) => Parsed::Error(400, "bad request\n"),
        Ok(httparse::Status::Complete(_)) => match (request.method, request.path) {
            (Some("GET" | "HEAD"), Some(path)) => match path.split('?').next() {
                Some("/metrics") => Parsed::Get(Page::Metrics),
                Some("/metrics/summed") => Parsed::Get(Page::SummedMetrics),
                Some("/links") => Parsed::Get(Page::Links),
                Some("/images") => Parsed::Get(Page::Images),
                Some("/healthz") => Parsed::Get(Page::Health),
                _ => Parsed::Error(404, "there is /metrics, /links and /healthz\n"),
            },
            _ => Parsed::Error(405, "GET and HEAD only\n"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_told_apart() {
        let code = |text: &str| match parse(text.as_bytes()) {
            Parsed::More => 0,
            Parsed::Get(_) => 200,
            Parsed::Error(code, _) => code,
        };
        assert_eq!(code("GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"), 200);
        assert_eq!(code("GET /healthz?x=1 HTTP/1.0\r\n\r\n"), 200);
        assert_eq!(code("GET /links HTTP/1.1\r\n\r\n"), 200);
        assert_eq!(code("GET / HTTP/1.1\r\n\r\n"), 404);
        assert_eq!(code("POST /metrics HTTP/1.1\r\n\r\n"), 405);
        assert_eq!(code("GET /metrics HTTP/1.1\r\nHost"), 0);
        assert_eq!(code("\x00\x01\x02"), 400);
        let many = format!("GET /metrics HTTP/1.1\r\n{}\r\n", "A: b\r\n".repeat(HTTP_HEADERS_MAX + 1));
        assert_eq!(code(&many), 400);
    }
}
