//! The way of every request: host and origin, route, key, fields, work.

use crate::answer::{Answer, Body, Refusal, json, json_text};
use crate::answers::Found;
use crate::fields::{self, Fields, Query, schema_of};
use crate::paging::{Paging, Rows};
use crate::route::{Action, Change, Ended, Flow, NoFields, Own, Route};
use crate::routes::{self, DryRun, Login, Manner, PREFIX, Session, TASK_ORDER, WAIT_MAX_S};
use crate::service::{Caller, Service, Work};
use crate::sessions::{Digest, Purpose, SESSION_PREFIX};
use crate::streams::{self, Inflow};
use crate::tasks::{Did, Repeat, Task};
use crate::viewer::NO_KEYS;
use crate::{command, guard, openapi, page, seal};
use admin::operations::{Name, done};
use admin::{Error, Kind};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode, Version};
use serde_json::Value;
use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;
use support_http::{Link, RejectReason, Site, Tls};
use tokio::time::{Instant, timeout};
use wire::access::Key;

/// How long an operation may take before its answer is a task, unless the request says it. In seconds.
const WAIT_S: u64 = 5;
/// The longest `Idempotency-Key`.
const REPEAT_NAME_BYTES_MAX: usize = 255;

/// The header for what the command prints on standard error.
const NOTE: &str = "drystone-note";
/// Of each such header. Proxies refuse long ones.
const NOTE_CHARS_MAX: usize = 1000;

/// What answers the API's connections.
pub(crate) struct Api {
    pub service: Rc<Service>,
    tls: Option<Tls>,
    hosts: Vec<String>,
    routes: Vec<Route>,
    document: OnceCell<Bytes>,
    paging: Value,
    manner: Value,
}

impl Site for Api {
    type Body = Body;

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    async fn respond(self: Rc<Self>, request: Request<Incoming>, link: Rc<Link>) -> Answer {
        let (head, body) = request.into_parts();
        let answered = self.answer(&head, Inflow::new(body, link.clone()), &link).await;
        let mut answer = answered.unwrap_or_else(|refusal| {
            if refusal.status == StatusCode::INTERNAL_SERVER_ERROR {
                tracing::warn!(path = ?head.uri.path(), why = ?refusal.error.message, "a request to the API has failed");
            }
            refusal.answer()
        });
        let other_method = if head.method == Method::POST { "GET, HEAD" } else { "POST" };
        let allowed = self
            .route(head.uri.path())
            .map_or(other_method, |(route, _)| if route.is_post() { "POST" } else { "GET, HEAD" });
        let headers = [
            (header::CONTENT_SECURITY_POLICY, Some(page::POLICY)),
            (header::X_CONTENT_TYPE_OPTIONS, Some("nosniff")),
            (header::REFERRER_POLICY, Some("no-referrer")),
            (header::CACHE_CONTROL, Some("no-store")),
            (header::ALLOW, (answer.status() == StatusCode::METHOD_NOT_ALLOWED).then_some(allowed)),
            (header::CONNECTION, link.has_unread.get().then_some("close")),
        ];
        answer.headers_mut().extend(
            headers.into_iter().filter_map(|(name, text)| Some((name, HeaderValue::from_static(text?)))),
        );
        answer
    }
}

fn check_method(head: &Parts, is_post: bool) -> Result<(), Refusal> {
    match (is_post, &head.method) {
        (true, &Method::POST) | (false, &Method::GET | &Method::HEAD) => Ok(()),
        _ => Err(Refusal::invalid(format!("this route takes {}", if is_post { "POST" } else { "GET" }))
            .status(StatusCode::METHOD_NOT_ALLOWED)),
    }
}

/// What follows `Bearer`.
fn credential(head: &Parts) -> Result<Option<&str>, Refusal> {
    let Some(value) = head.headers.get(header::AUTHORIZATION) else { return Ok(None) };
    let parts = value.to_str().ok().and_then(|text| text.split_once(' '));
    let text = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map(|(_, text)| text.trim());
    text.map(Some).ok_or_else(|| Refusal::unknown("the header Authorization has to be `Bearer KEY`"))
}

fn as_header(note: &str) -> Option<HeaderValue> {
    let plain = |c: char| {
        if c == ' ' || c.is_ascii_graphic() { c.to_string() } else { c.escape_default().to_string() }
    };
    note.chars().take(NOTE_CHARS_MAX).map(plain).collect::<String>().parse().ok()
}

/// A form or JSON would become the disk, with all that wraps the data.
fn check_bare(head: &Parts) -> Result<(), Refusal> {
    let kind = head.headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let kind = kind.unwrap_or_default().to_ascii_lowercase();
    match ["multipart/", "application/json"].iter().any(|wrapped| kind.starts_with(wrapped)) {
        true => Err(Refusal::invalid("the body has to be the data itself, not a form or JSON")
            .hint("send it as application/octet-stream, and put the fields into the query")),
        false => Ok(()),
    }
}

fn parse_key(text: &str) -> Result<Key, Refusal> {
    text.parse().map_err(|why| Refusal::unknown(format!("that is no key: {why}")))
}

fn repeat(head: &Parts, path: &str, fields: &Fields) -> Result<Option<Repeat>, Refusal> {
    let Some(name) = head.headers.get("idempotency-key") else { return Ok(None) };
    let name = name.to_str().ok().filter(|name| (1..=REPEAT_NAME_BYTES_MAX).contains(&name.len()));
    let name = name.ok_or_else(|| {
        Refusal::invalid(format!("an Idempotency-Key has 1 to {REPEAT_NAME_BYTES_MAX} characters of ASCII"))
    })?;
    Ok(Some(Repeat {
        name: Digest::of(name),
        request: Digest::of(&format!("{path} {}", Value::from(fields.clone()))),
    }))
}

impl Api {
    pub fn new(service: Service, tls: Option<Tls>, hosts: Vec<String>) -> Self {
        let (paging, manner) = (schema_of::<Paging>(), schema_of::<Manner>());
        Self {
            service: Rc::new(service),
            tls,
            hosts,
            routes: routes::all(),
            document: OnceCell::new(),
            paging,
            manner,
        }
    }

    /// The route of a path, and what stands there for `{id}`.
    fn route<'a>(&self, path: &'a str) -> Option<(&Route, &'a str)> {
        let path = path.strip_prefix(PREFIX)?;
        self.routes.iter().find_map(|route| match route.path.split_once("{id}") {
            None => (route.path == path).then_some((route, "")),
            Some((before, after)) => {
                Some((route, path.strip_prefix(before)?.strip_suffix(after).filter(|id| !id.contains('/'))?))
            }
        })
    }

    async fn answer(&self, head: &Parts, body: Inflow, link: &Link) -> Result<Answer, Refusal> {
        match link.refusal {
            Some(RejectReason::NotTls) => return Err(Refusal::invalid("this port speaks TLS: use https://")),
            Some(_) => return Err(Refusal::crowded("connections")),
            None => guard::check(&head.headers, link.local, &self.hosts)?,
        }
        let path = head.uri.path();
        let Some((route, id)) = self.route(path) else {
            let document = || {
                json_text(
                    self.document.get_or_init(|| openapi::document(&self.routes).to_string().into()).clone(),
                )
            };
            let file = page::file(path)
                .or_else(|| (path.strip_prefix(PREFIX) == Some("openapi.json")).then(document));
            let file = file.ok_or_else(|| {
                Refusal::new(Kind::NotFound, "there is no such route")
                    .hint(format!("{PREFIX}openapi.json lists them"))
            })?;
            return check_method(head, false).map(|()| file);
        };
        check_method(head, route.is_post())?;
        let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
        match &route.action {
            Action::Read { read, order, lasts } => {
                let caller = self.caller(head, true).await?;
                let paging =
                    order.map(|_| fields::parse::<Paging>(&query.take(&self.paging)?)).transpose()?;
                let (fields, read) = (query.take(&route.fields)?, read.clone());
                query.end()?;
                let question = format!("{} {}", route.path, Value::from(fields.clone()));
                match (
                    &*self.service.read(&caller, (question, *lasts), move |it| read(it, &fields)).await?,
                    paging,
                ) {
                    (Found::Json(text), _) => Ok(json_text(text.clone())),
                    (Found::Listing(rows), paging) => {
                        rows.page(&paging.ok_or_else(Refusal::broken)?).map(json_text)
                    }
                }
            }
            Action::Instant(answer) => {
                let (caller, fields) = (self.caller(head, false).await?, query.take(&route.fields)?);
                query.end()?;
                json(&answer(&self.service, &caller.sight.who, &fields)?)
            }
            Action::Change(change) => self.change(head, (route, change), query, body).await,
            Action::Own(own) => self.own(head, (*own, id), query, body).await,
        }
    }

    async fn caller(&self, head: &Parts, reads: bool) -> Result<Caller, Refusal> {
        let key = match credential(head)? {
            Some(token) if token.starts_with(SESSION_PREFIX) => {
                let key = self.service.sessions.borrow_mut().redeem(Purpose::Session, token, Instant::now());
                key.ok_or_else(|| {
                    Refusal::unknown("this session has ended").hint("`drystone console` prints a new link")
                })?
            }
            text => text.map(parse_key).transpose()?,
        };
        self.service.caller(key, reads).await
    }

    async fn own(
        &self,
        head: &Parts,
        (own, id): (Own, &str),
        mut query: Query,
        body: Inflow,
    ) -> Result<Answer, Refusal> {
        let paging = if own == Own::Tasks { query.take(&self.paging)? } else { Fields::new() };
        query.end()?;
        let fields = fields::of_body(&body.whole().await?)?;
        if own == Own::Login {
            return self.login(fields::parse(&fields)?).await;
        }
        let NoFields {} = fields::parse(&fields)?;
        if own == Own::Logout {
            // It needs no cluster: a session can end while that is lost.
            credential(head)?.into_iter().for_each(|token| self.service.sessions.borrow_mut().end(token));
            return json(&done("logged out".to_owned())?.reply);
        }
        let caller = self.caller(head, false).await?;
        let tasks = self.service.tasks.borrow();
        let mut visible = tasks.of(caller.owner).filter(|task| task.is_shown_to(&caller.sight.who.rights));
        if own == Own::Tasks {
            let rows = Rows::new(TASK_ORDER, visible.map(|task| task.shown()).collect())?;
            return rows.page(&fields::parse(&paging)?).map(json_text);
        }
        let task = visible.find(|task| task.id == id);
        let task = task.ok_or_else(|| {
            Refusal::from(Error::not_found("task", id)).hint("a service forgets its tasks when it restarts")
        })?;
        if own == Own::Cancel {
            task.cancel();
        }
        json(&task.shown())
    }

    async fn login(&self, login: Login) -> Result<Answer, Refusal> {
        let sessions = &self.service.sessions;
        let key = match (&login.token, &login.key) {
            (None, Some(text)) => Some(parse_key(text)?),
            (Some(token), None) => {
                let key = sessions.borrow_mut().redeem(Purpose::Link, token, Instant::now());
                key.ok_or_else(|| {
                    Refusal::unknown("this link was used already, or has expired")
                        .hint("`drystone console` prints a new one")
                })?
            }
            _ => return Err(Refusal::invalid("a login takes a token or a key")),
        };
        let who = self.service.caller(key, false).await?.sight.who;
        let session = sessions.borrow_mut().issue(Purpose::Session, key, Instant::now())?;
        json(&Session { session, who })
    }

    async fn change(
        &self,
        head: &Parts,
        (route, change): (&Route, &Change),
        mut query: Query,
        body: Inflow,
    ) -> Result<Answer, Refusal> {
        let caller = self.caller(head, false).await?;
        let Manner { dry_run, wait, seal } = fields::parse(&query.take(&self.manner)?)?;
        if caller.key.is_none() && (!dry_run || change.name == Name::SendImage) {
            return Err(Refusal::new(Kind::Denied, "without keys this service changes nothing").hint(NO_KEYS));
        }
        if wait.is_some_and(|seconds| seconds > WAIT_MAX_S) {
            return Err(Refusal::invalid(format!("wait is at most {WAIT_MAX_S} seconds")));
        }
        let (fields, data) = match change.flow {
            Flow::In => {
                check_bare(head)?;
                (query.take(&route.fields)?, Some(body))
            }
            _ => (fields::of_body(&body.whole().await?)?, None),
        };
        query.end()?;
        let (work, name) = ((change.prepare)(&fields)?, (route.path, repeat(head, route.path, &fields)?));
        if dry_run {
            let ((Ended::Planned(plan), seal), notes) =
                self.service.dry_run(&caller, seal::giving(work)).await?
            else {
                return Err(Refusal::broken());
            };
            return json(&DryRun { plan, notes, seal, command: command::line(change.pattern, &fields) });
        }
        if change.flow != Flow::Nowhere && (name.1.is_some() || wait.is_some() || seal.is_some()) {
            return Err(Refusal::invalid(
                "a request with data lasts as long as its work: leave out wait, seal and Idempotency-Key",
            ));
        }
        let work = match seal {
            Some(seal) => seal::checking(seal, (change.prepare)(&fields)?, work),
            None => work,
        };
        let work: Work<Did> = Box::new(|cluster, context| match work(cluster, context)? {
            Ended::Did(did) => Ok(did),
            Ended::Planned(_) => Err(Error::Interrupted),
        });
        if change.flow == Flow::Out {
            if head.version < Version::HTTP_11 {
                return Err(Refusal::invalid(
                    "an export needs HTTP/1.1: with 1.0 one that is cut off would look whole",
                )
                .hint("a proxy may speak 1.0; nginx needs `proxy_http_version 1.1`"));
            }
            let (pipe, end) = streams::pipe_out()?;
            return streams::outflow(pipe, self.service.start(&caller, name, Some(end), work).await?).await;
        }
        if let Some(data) = data {
            if data.is_empty() {
                return Err(Refusal::invalid("the request has no data")
                    .hint("send the disk or the stream as its body"));
            }
            let (pipe, end) = streams::pipe_in()?;
            let task = self.service.start(&caller, name, Some(end), work).await?;
            data.feed(pipe, task.clone()).await?;
            return self.result(&caller, &task).await;
        }
        let task = self.service.start(&caller, name, None, work).await?;
        let wait = Duration::from_secs(wait.unwrap_or(WAIT_S));
        if !wait.is_zero()
            && let Ok(answer) = timeout(wait, self.result(&caller, &task)).await
        {
            return answer;
        }
        let mut answer = json(&task.shown())?;
        *answer.status_mut() = StatusCode::ACCEPTED;
        answer.headers_mut().extend(
            format!("{PREFIX}tasks/own/{}", task.id).parse::<HeaderValue>().map(|at| (header::LOCATION, at)),
        );
        Ok(answer)
    }

    async fn result(&self, caller: &Caller, task: &Task) -> Result<Answer, Refusal> {
        let end = task.ended().await;
        self.service.tasks.borrow_mut().delivered(caller.owner, task);
        let mut answer = json(&(*end).as_ref().map_err(Refusal::clone)?.result)?;
        answer.headers_mut().extend(
            task.running
                .notes()
                .iter()
                .filter_map(|note| Some((HeaderName::from_static(NOTE), as_header(note)?))),
        );
        Ok(answer)
    }
}
