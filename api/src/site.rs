//! The steps of every request: the checks of host and origin, routing, authentication, parsing, and the work itself.

use crate::answer::{ApiError, Body, Response, json, json_text};
use crate::answers::ReadOutput;
use crate::fields::{self, Fields, Query, schema_of};
use crate::paging::{Paging, Rows};
use crate::route::{Action, Change, Completion, Flow, NoFields, Route, ServiceRoute};
use crate::routes::{self, DryRun, Login, PREFIX, RunOptions, Session, TASK_ORDER, WAIT_MAX_S};
use crate::seal::SealedPlan;
use crate::service::{Caller, DryRunOutput, NewTask, Service, Work};
use crate::sessions::{Digest, SESSION_PREFIX, TokenKind};
use crate::streams::{self, RequestBody};
use crate::tasks::{Idempotency, Task, TaskResult};
use crate::viewer::{MirrorScope, NO_KEYS};
use crate::{command, guard, openapi, page, seal};
use admin::operations::done;
use admin::{Error, Kind};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode, Version};
use serde_json::Value;
use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;
use support_http::{ConnectionState, RejectReason, RequestHandler, Tls};
use tokio::time::{Instant, timeout};
use wire::access::Key;

/// How many seconds a request waits for its operation before it gets a task instead, unless it sets `wait`.
const DEFAULT_WAIT_S: u64 = 5;
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// The header for what the command prints on standard error.
const NOTE_HEADER: &str = "drystone-note";
/// A note is cut to this length, since proxies refuse long headers.
const NOTE_CHARS_MAX: usize = 1000;

/// Handles the API's requests.
pub(crate) struct Api {
    pub service: Rc<Service>,
    tls: Option<Tls>,
    hosts: Vec<String>,
    routes: Vec<Route>,
    openapi_document: OnceCell<Bytes>,
    paging_schema: Value,
    run_options_schema: Value,
}

struct RouteMatch<'a> {
    route: &'a Route,
    /// What the path has in place of `{id}`. It is empty for a route without one.
    id: &'a str,
}

impl RequestHandler for Api {
    type Body = Body;

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    async fn respond(self: Rc<Self>, request: Request<Incoming>, link: Rc<ConnectionState>) -> Response {
        let (head, body) = request.into_parts();
        let body = RequestBody::new(body, link.clone());

        let mut response = match self.handle(&head, body, &link).await {
            Ok(response) => response,
            Err(refusal) => {
                if refusal.status == StatusCode::INTERNAL_SERVER_ERROR {
                    tracing::warn!(path = ?head.uri.path(), why = ?refusal.error.message, "a request to the API has failed");
                }
                refusal.to_response()
            }
        };

        let status = response.status();
        let headers = response.headers_mut();
        headers
            .append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(page::CONTENT_SECURITY_POLICY));
        headers.append(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.append(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        headers.append(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if status == StatusCode::METHOD_NOT_ALLOWED {
            headers.append(header::ALLOW, HeaderValue::from_static(self.allowed_methods(&head)));
        }
        if link.has_unread.get() {
            headers.append(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

/// Where `GET` is expected, `HEAD` is accepted too.
fn check_method(head: &Parts, expected: Method) -> Result<(), ApiError> {
    if head.method == expected || (head.method == Method::HEAD && expected == Method::GET) {
        return Ok(());
    }
    Err(ApiError::invalid(format!("this route takes {expected}")).status(StatusCode::METHOD_NOT_ALLOWED))
}

/// The key or the session's token in `Authorization`.
fn bearer_token(head: &Parts) -> Result<Option<&str>, ApiError> {
    let Some(value) = head.headers.get(header::AUTHORIZATION) else { return Ok(None) };

    if let Ok(text) = value.to_str()
        && let Some((scheme, token)) = text.split_once(' ')
        && scheme.eq_ignore_ascii_case("bearer")
    {
        return Ok(Some(token.trim()));
    }
    Err(ApiError::unauthorized("the header Authorization has to be `Bearer KEY`"))
}

/// Shortens a note, and escapes all but printable ASCII, so that a header can hold it.
fn escape_note(note: &str) -> String {
    let mut escaped = String::new();
    for c in note.chars().take(NOTE_CHARS_MAX) {
        if c == ' ' || c.is_ascii_graphic() {
            escaped.push(c);
        } else {
            escaped.extend(c.escape_default());
        }
    }
    escaped
}

/// Refuses an upload in a form or in JSON. The wrapping would become part of the disk.
fn check_raw_body(head: &Parts) -> Result<(), ApiError> {
    let Some(Ok(content_type)) = head.headers.get(header::CONTENT_TYPE).map(HeaderValue::to_str) else {
        return Ok(());
    };

    let content_type = content_type.to_ascii_lowercase();
    if content_type.starts_with("multipart/") || content_type.starts_with("application/json") {
        return Err(ApiError::invalid("the body has to be the data itself, not a form or JSON")
            .hint("send it as application/octet-stream, and put the fields into the query"));
    }
    Ok(())
}

fn parse_key(text: &str) -> Result<Key, ApiError> {
    text.parse().map_err(|why| ApiError::unauthorized(format!("that is no key: {why}")))
}

/// A text that is equal for two requests if they ask for the same.
fn request_fingerprint(route: &Route, fields: &Fields) -> String {
    format!("{} {}", route.path, Value::from(fields.clone()))
}

fn parse_idempotency(head: &Parts, route: &Route, fields: &Fields) -> Result<Option<Idempotency>, ApiError> {
    let Some(value) = head.headers.get("idempotency-key") else { return Ok(None) };

    match value.to_str() {
        Ok(key) if (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) => {
            let request = Digest::of(&request_fingerprint(route, fields));
            Ok(Some(Idempotency { key: Digest::of(key), request }))
        }
        _ => Err(ApiError::invalid(format!(
            "an Idempotency-Key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} characters of ASCII"
        ))),
    }
}

/// Outside of a dry run, an operation that stops at its plan has been interrupted.
fn require_completion(work: Work<Completion>) -> Work<TaskResult> {
    Box::new(|cluster, context| match work(cluster, context)? {
        Completion::Applied(result) => Ok(result),
        Completion::Planned(_) => Err(Error::Interrupted),
    })
}

impl Api {
    pub fn new(service: Service, tls: Option<Tls>, hosts: Vec<String>) -> Self {
        Self {
            service: Rc::new(service),
            tls,
            hosts,
            routes: routes::all(),
            openapi_document: OnceCell::new(),
            paging_schema: schema_of::<Paging>(),
            run_options_schema: schema_of::<RunOptions>(),
        }
    }

    fn find_route<'a>(&'a self, path: &'a str) -> Option<RouteMatch<'a>> {
        let path = path.strip_prefix(PREFIX)?;

        self.routes.iter().find_map(|route| {
            let id = match route.path.split_once("{id}") {
                Some((before, after)) => path.strip_prefix(before)?.strip_suffix(after)?,
                None if route.path == path => "",
                None => return None,
            };
            if id.contains('/') { None } else { Some(RouteMatch { route, id }) }
        })
    }

    /// The value of `Allow` for a request whose method was refused.
    fn allowed_methods(&self, head: &Parts) -> &'static str {
        let takes_post = match self.find_route(head.uri.path()) {
            Some(matched) => matched.route.is_post(),
            None => head.method != Method::POST,
        };
        if takes_post { "POST" } else { "GET, HEAD" }
    }

    async fn handle(
        &self,
        head: &Parts,
        body: RequestBody,
        link: &ConnectionState,
    ) -> Result<Response, ApiError> {
        match link.reject_reason {
            Some(RejectReason::NotTls) => {
                return Err(ApiError::invalid("this port speaks TLS: use https://"));
            }
            Some(RejectReason::TooManyConnections) => return Err(ApiError::overloaded("connections")),
            None => {}
        }
        guard::check(&head.headers, link.local, &self.hosts)?;

        let Some(RouteMatch { route, id }) = self.find_route(head.uri.path()) else {
            let file = self.static_file(head.uri.path())?;
            check_method(head, Method::GET)?;
            return Ok(file);
        };
        check_method(head, if route.is_post() { Method::POST } else { Method::GET })?;

        let mut query = Query::parse(head.uri.query().unwrap_or(""))?;
        match &route.action {
            Action::Read { read, order, lasts: ttl } => {
                let caller = self.authenticate(head, MirrorScope::Full).await?;
                let paging = match order {
                    Some(_) => Some(fields::parse::<Paging>(&query.take(&self.paging_schema)?)?),
                    None => None,
                };
                let fields = query.take(&route.fields)?;
                query.end()?;

                let cache_key = request_fingerprint(route, &fields);
                let read = read.clone();
                let output = self
                    .service
                    .read(&caller, cache_key, *ttl, move |context| read(context, &fields))
                    .await?;

                match &*output {
                    ReadOutput::Json(text) => Ok(json_text(text.clone())),
                    ReadOutput::Listing(rows) => {
                        let paging = paging.ok_or_else(ApiError::internal)?;
                        Ok(json_text(rows.page(&paging)?))
                    }
                }
            }
            Action::Instant(handler) => {
                let caller = self.authenticate(head, MirrorScope::Minimal).await?;
                let fields = query.take(&route.fields)?;
                query.end()?;

                json(&handler(&self.service, &caller.view.identity, &fields)?)
            }
            Action::Change(change) => self.handle_change(head, route, change, query, body).await,
            Action::Own(action) => self.handle_service_route(head, *action, id, query, body).await,
        }
    }

    /// A file of the page, or the OpenAPI document. Neither needs a key.
    fn static_file(&self, path: &str) -> Result<Response, ApiError> {
        if let Some(file) = page::file(path) {
            return Ok(file);
        }

        if path.strip_prefix(PREFIX) == Some("openapi.json") {
            let document =
                self.openapi_document.get_or_init(|| openapi::document(&self.routes).to_string().into());
            return Ok(json_text(document.clone()));
        }

        Err(ApiError::new(Kind::NotFound, "there is no such route")
            .hint(format!("{PREFIX}openapi.json lists them")))
    }

    async fn authenticate(&self, head: &Parts, scope: MirrorScope) -> Result<Caller, ApiError> {
        let key = match bearer_token(head)? {
            Some(token) if token.starts_with(SESSION_PREFIX) => self.redeem(TokenKind::Session, token)?,
            Some(text) => Some(parse_key(text)?),
            None => None,
        };
        self.service.authenticate(key, scope).await
    }

    /// Returns the key that a token stands for.
    fn redeem(&self, kind: TokenKind, token: &str) -> Result<Option<Key>, ApiError> {
        if let Some(ticket) = self.service.sessions.borrow_mut().redeem(kind, token, Instant::now()) {
            return Ok(ticket.key);
        }

        Err(match kind {
            TokenKind::Session => {
                ApiError::unauthorized("this session has ended").hint("`drystone console` prints a new link")
            }
            TokenKind::Link => ApiError::unauthorized("this link was used already, or has expired")
                .hint("`drystone console` prints a new one"),
        })
    }

    /// Handles the routes about the service itself: its sessions and its tasks.
    async fn handle_service_route(
        &self,
        head: &Parts,
        action: ServiceRoute,
        task_id: &str,
        mut query: Query,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let paging =
            if action == ServiceRoute::Tasks { query.take(&self.paging_schema)? } else { Fields::new() };
        query.end()?;

        let fields = fields::of_body(&body.read_to_end().await?)?;
        if action != ServiceRoute::Login {
            let NoFields {} = fields::parse(&fields)?;
        }

        match action {
            ServiceRoute::Login => self.login(fields::parse(&fields)?).await,
            ServiceRoute::Logout => self.logout(head),
            ServiceRoute::Tasks => {
                let tasks = self.visible_tasks(head).await?;
                let rows = Rows::new(TASK_ORDER, tasks.iter().map(|task| task.status()).collect())?;
                Ok(json_text(rows.page(&fields::parse(&paging)?)?))
            }
            ServiceRoute::Task => json(&self.find_task(head, task_id).await?.status()),
            ServiceRoute::Cancel => {
                let task = self.find_task(head, task_id).await?;
                task.cancel();
                json(&task.status())
            }
        }
    }

    /// Authenticates the caller, and returns the tasks that it may see.
    async fn visible_tasks(&self, head: &Parts) -> Result<Vec<Rc<Task>>, ApiError> {
        let caller = self.authenticate(head, MirrorScope::Minimal).await?;
        let rights = &caller.view.identity.rights;

        let tasks = self.service.tasks.borrow();
        Ok(tasks.owned_by(caller.owner).filter(|task| task.is_visible_to(rights)).cloned().collect())
    }

    async fn find_task(&self, head: &Parts, id: &str) -> Result<Rc<Task>, ApiError> {
        let tasks = self.visible_tasks(head).await?;
        tasks.into_iter().find(|task| task.id == id).ok_or_else(|| {
            ApiError::from(Error::not_found("task", id)).hint("a service forgets its tasks when it restarts")
        })
    }

    async fn login(&self, login: Login) -> Result<Response, ApiError> {
        let key = match (&login.token, &login.key) {
            (None, Some(text)) => Some(parse_key(text)?),
            (Some(token), None) => self.redeem(TokenKind::Link, token)?,
            _ => return Err(ApiError::invalid("a login takes a token or a key")),
        };
        let identity = self.service.authenticate(key, MirrorScope::Minimal).await?.view.identity;

        let session = self.service.sessions.borrow_mut().issue(TokenKind::Session, key, Instant::now())?;
        json(&Session { session, who: identity })
    }

    /// A logout does not ask the cluster, so that a session can end while the cluster is unreachable.
    fn logout(&self, head: &Parts) -> Result<Response, ApiError> {
        if let Some(token) = bearer_token(head)? {
            self.service.sessions.borrow_mut().revoke(token);
        }
        json(&done("logged out".to_owned())?.reply)
    }

    async fn handle_change(
        &self,
        head: &Parts,
        route: &Route,
        change: &Change,
        mut query: Query,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let caller = self.authenticate(head, MirrorScope::Minimal).await?;
        let RunOptions { dry_run, wait, seal } = fields::parse(&query.take(&self.run_options_schema)?)?;
        if caller.key.is_none() && (!dry_run || change.operation.connects_out) {
            return Err(
                ApiError::new(Kind::Denied, "without keys this service changes nothing").hint(NO_KEYS)
            );
        }
        if wait.is_some_and(|seconds| seconds > WAIT_MAX_S) {
            return Err(ApiError::invalid(format!("wait is at most {WAIT_MAX_S} seconds")));
        }

        // The body holds either the data to upload, or the fields.
        let mut upload = None;
        let fields = if change.flow == Flow::In {
            check_raw_body(head)?;
            upload = Some(body);
            query.take(&route.fields)?
        } else {
            fields::of_body(&body.read_to_end().await?)?
        };
        query.end()?;

        let mut work = (change.prepare)(&fields)?;
        let idempotency = parse_idempotency(head, route, &fields)?;
        if dry_run {
            let DryRunOutput { result, notes } =
                self.service.dry_run(&caller, seal::plan_and_seal(work)).await?;
            let SealedPlan { plan, seal } = result.ok_or_else(ApiError::internal)?;
            return json(&DryRun { plan, notes, seal, command: command::line(change.operation, &fields) });
        }

        if change.flow != Flow::Nowhere && (idempotency.is_some() || wait.is_some() || seal.is_some()) {
            return Err(ApiError::invalid(
                "a request with data lasts as long as its work: leave out wait, seal and Idempotency-Key",
            ));
        }
        if let Some(seal) = seal {
            work = seal::verify_and_run(seal, (change.prepare)(&fields)?, work);
        }

        let new_task =
            NewTask { operation: route.path, idempotency, pipe: None, work: require_completion(work) };
        if change.flow == Flow::Out {
            self.run_download(head, &caller, new_task).await
        } else if let Some(body) = upload {
            self.run_upload(&caller, new_task, body).await
        } else {
            self.run_task(&caller, new_task, Duration::from_secs(wait.unwrap_or(DEFAULT_WAIT_S))).await
        }
    }

    async fn run_download(
        &self,
        head: &Parts,
        caller: &Caller,
        mut new_task: NewTask,
    ) -> Result<Response, ApiError> {
        if head.version < Version::HTTP_11 {
            return Err(ApiError::invalid(
                "an export needs HTTP/1.1: with 1.0 one that is cut off would look whole",
            )
            .hint("a proxy may speak 1.0; nginx needs `proxy_http_version 1.1`"));
        }

        let (pipe, task_end) = streams::pipe_from_task()?;
        new_task.pipe = Some(task_end);
        let task = self.service.start_task(caller, new_task).await?;

        streams::stream_output(pipe, task).await
    }

    async fn run_upload(
        &self,
        caller: &Caller,
        mut new_task: NewTask,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        if body.is_empty() {
            return Err(
                ApiError::invalid("the request has no data").hint("send the disk or the stream as its body")
            );
        }

        let (pipe, task_end) = streams::pipe_to_task()?;
        new_task.pipe = Some(task_end);
        let task = self.service.start_task(caller, new_task).await?;

        body.stream_to_task(pipe, task.clone()).await?;
        self.deliver_result(caller, &task).await
    }

    /// Responds with the task's result if it comes within `wait`, and otherwise with `202` and the task.
    async fn run_task(
        &self,
        caller: &Caller,
        new_task: NewTask,
        wait: Duration,
    ) -> Result<Response, ApiError> {
        let task = self.service.start_task(caller, new_task).await?;
        if !wait.is_zero()
            && let Ok(result) = timeout(wait, self.deliver_result(caller, &task)).await
        {
            return result;
        }

        let mut response = json(&task.status())?;
        *response.status_mut() = StatusCode::ACCEPTED;
        // An id consists of hexadecimal digits, so the value is always valid.
        if let Ok(location) = HeaderValue::try_from(format!("{PREFIX}tasks/own/{}", task.id)) {
            response.headers_mut().append(header::LOCATION, location);
        }
        Ok(response)
    }

    async fn deliver_result(&self, caller: &Caller, task: &Task) -> Result<Response, ApiError> {
        let outcome = task.wait().await;
        self.service.tasks.borrow_mut().forget_delivered(caller.owner, task);

        let mut response = match &*outcome {
            Ok(output) => json(&output.result)?,
            Err(error) => return Err(error.clone()),
        };
        for note in task.control.notes() {
            // An escaped note is always a valid value.
            if let Ok(value) = HeaderValue::try_from(escape_note(&note)) {
                response.headers_mut().append(NOTE_HEADER, value);
            }
        }
        Ok(response)
    }
}
