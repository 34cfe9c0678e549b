//! The steps of every request: the checks of host and origin, routing, authentication, parsing, and the work itself.

use crate::answer::{ApiError, Body, Response, json, json_text, with_content_type};
use crate::answers::ReadOutput;
use crate::fields::{self, Fields, Query, schema_of};
use crate::paging::{Paging, Rows};
use crate::route::{Action, Change, Completion, Flow, NoFields, Route, ServiceRoute, prepare};
use crate::routes::{self, DryRun, Login, PREFIX, RunOptions, Session, TASK_ORDER, WAIT_MAX_S};
use crate::seal::SealedPlan;
use crate::service::{Caller, DryRunOutput, NewTask, Service, Work};
use crate::sessions::{Digest, SESSION_PREFIX, TokenKind};
use crate::streams::{self, RequestBody};
use crate::tasks::{Idempotency, Task, TaskResult};
use crate::viewer::{MirrorScope, NO_KEYS};
use crate::{command, downloads, guard, openapi, page, seal};
use admin_cluster::operation::done;
use admin_cluster::{Error, Kind};
use admin_volumes::objects;
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode, Version};
use serde_json::Value;
use std::cell::OnceCell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use support_http::{ConnectionState, RejectReason, RequestHandler, Tls};
use tokio::time::timeout;
use wire::access::Key;

/// How many seconds a request waits for its operation before it gets a task instead, unless it sets `wait`.
const DEFAULT_WAIT_S: u64 = 5;
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;

/// Takes the place of `Authorization` where a proxy needs that for its own credentials.
const AUTHORIZATION_HEADER: &str = "drystone-authorization";
const HEALTH_PATH: &str = "/healthz";
/// The routes that probe the nodes when the cluster does not answer. A page begins with one of them.
const OUTAGE_ROUTES: [&str; 3] = ["status", "session", "session/login"];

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

/// The key or the session's token.
fn bearer_token(head: &Parts) -> Result<Option<&str>, ApiError> {
    let value = head.headers.get(AUTHORIZATION_HEADER).or(head.headers.get(header::AUTHORIZATION));
    let Some(value) = value else { return Ok(None) };

    match value.to_str().ok().and_then(|text| text.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(Some(token.trim())),
        // A proxy has passed on its own credentials.
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("basic") => Ok(None),
        _ => Err(ApiError::unauthorized("the header Authorization has to be `Bearer KEY`")),
    }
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

fn lacks_keys() -> ApiError {
    ApiError::new(Kind::Denied, "without keys this service changes nothing").hint(NO_KEYS)
}

fn parse_key(text: &str) -> Result<Key, ApiError> {
    text.parse().map_err(|why| ApiError::unauthorized(format!("that is not a key: {why}")))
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
        let takes_post = self.find_route(head.uri.path()).is_some_and(|matched| matched.route.is_post());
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

        // A balancer's check may have any `Host`. It passes without a quorum too, since the page is needed most then.
        if head.uri.path() == HEALTH_PATH {
            check_method(head, Method::GET)?;
            return Ok(with_content_type("text/plain", Body::Full(Some("ok\n".into()))));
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
            Action::Read { read, order, lasts: ttl, is_search } => {
                let caller = self.authenticate(head, MirrorScope::Full).await?;
                let paging = match order {
                    Some(_) => Some(fields::parse::<Paging>(&query.take(&self.paging_schema)?)?),
                    None => None,
                };
                let fields = query.take(&route.fields)?;
                query.end()?;

                let page = paging.as_ref().zip(*order).filter(|_| *is_search);
                let search = page.map(|(paging, order)| paging.of_images(order)).transpose()?;

                let mut cache_key = request_fingerprint(route, &fields);
                cache_key.extend(search.as_ref().map(|search| search.prefix()));
                let read = read.clone();
                let output = self
                    .service
                    .read(&caller, cache_key, *ttl, move |context| read(context, &fields, search))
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
            Action::Change(change) => self.handle_change(head, route, change, query, body, link.peer).await,
            Action::DownloadTicket => self.issue_download(head, query, body).await,
            Action::Download => self.download(head, route, query, link.peer).await,
            Action::Own(action) => self.handle_service_route(head, *action, id, query, body).await,
        }
    }

    /// A file of the page, or the OpenAPI document. Neither needs a key.
    fn static_file(&self, path: &str) -> Result<Response, ApiError> {
        if let Some(file) = page::file(path) {
            return Ok(file);
        }

        if path.strip_prefix(PREFIX) == Some("openapi.json") {
            let document = self.openapi_document.get_or_init(|| openapi::text(&self.routes).into());
            return Ok(json_text(document.clone()));
        }

        Err(ApiError::new(Kind::NotFound, "there is no such route")
            .hint(format!("{PREFIX}openapi.json lists them")))
    }

    async fn authenticate(&self, head: &Parts, scope: MirrorScope) -> Result<Caller, ApiError> {
        let key = match bearer_token(head)? {
            Some(token) if token.starts_with(SESSION_PREFIX) => {
                self.redeem(TokenKind::Session, token).await?
            }
            Some(text) => Some(parse_key(text)?),
            None => None,
        };
        self.check_key(head, key, scope).await
    }

    async fn check_key(
        &self,
        head: &Parts,
        key: Option<Key>,
        scope: MirrorScope,
    ) -> Result<Caller, ApiError> {
        let route = head.uri.path().trim_start_matches(PREFIX);
        match self.service.authenticate(key, scope).await {
            Err(error) if OUTAGE_ROUTES.contains(&route) => {
                Err(self.service.explain_outage(key, error).await)
            }
            result => result,
        }
    }

    /// Returns the key that a token stands for.
    async fn redeem(&self, kind: TokenKind, token: &str) -> Result<Option<Key>, ApiError> {
        self.service.sessions.redeem(self.service.own_contact(), kind, token).await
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
            ServiceRoute::Login => self.login(head, fields::parse(&fields)?).await,
            ServiceRoute::Logout => self.logout(head).await,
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
            ApiError::from(Error::not_found("task", id)).hint("only the service that runs a task knows it, until it restarts; a load balancer may have chosen another")
        })
    }

    async fn login(&self, head: &Parts, login: Login) -> Result<Response, ApiError> {
        let key = match (&login.token, &login.key) {
            (None, Some(text)) => Some(parse_key(text)?),
            (Some(token), None) => self.redeem(TokenKind::Link, token).await?,
            _ => return Err(ApiError::invalid("a login takes a token or a key")),
        };
        let caller = self.check_key(head, key, MirrorScope::Minimal).await?;

        let session = TokenKind::Session.new_token()?;
        self.service
            .sessions
            .issue(self.service.own_contact(), TokenKind::Session, &session, key, caller.role())
            .await;
        json(&Session { session, who: caller.view.identity })
    }

    /// A logout does not check the key, so that a session can end while the cluster is unreachable.
    async fn logout(&self, head: &Parts) -> Result<Response, ApiError> {
        if let Some(token) = bearer_token(head)?.filter(|token| token.starts_with(SESSION_PREFIX)) {
            self.service.sessions.revoke(self.service.own_contact(), token).await?;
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
        peer: IpAddr,
    ) -> Result<Response, ApiError> {
        let caller = self.authenticate(head, MirrorScope::Minimal).await?;
        let RunOptions { dry_run, wait, as_task, seal } =
            fields::parse(&query.take(&self.run_options_schema)?)?;
        if caller.key.is_none() && (!dry_run || change.operation.connects_out) {
            return Err(lacks_keys());
        }
        if wait.is_some_and(|seconds| seconds > WAIT_MAX_S) {
            return Err(ApiError::invalid(format!("wait is at most {WAIT_MAX_S} seconds")));
        }

        // The body holds either the data to upload, or the fields.
        let is_object = route.path == objects::PUT.route;
        let mut upload = None;
        let fields = if change.flow == Flow::In {
            check_raw_body(head)?;
            let mut fields = query.take(&route.fields)?;
            if let Some(length) = body.length().filter(|_| is_object && !dry_run) {
                fields.entry("size").or_insert(length.into());
            }
            upload = Some(body);
            fields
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

        if change.flow != Flow::Nowhere
            && (idempotency.is_some() || wait.is_some() || as_task || seal.is_some())
        {
            return Err(ApiError::invalid(
                "a request with data lasts as long as its work: leave out wait, as_task, seal and Idempotency-Key",
            ));
        }
        if let Some(seal) = seal {
            work = seal::verify_and_run(seal, (change.prepare)(&fields)?, work);
        }

        let new_task =
            NewTask { operation: route.path, idempotency, peer, pipe: None, work: require_completion(work) };
        if change.flow == Flow::Out {
            self.run_download(head, &caller, new_task).await
        } else if let Some(body) = upload {
            if body.is_empty() && !is_object {
                return Err(ApiError::invalid("the request has no data")
                    .hint("send the disk or the stream as its body"));
            }
            self.run_upload(&caller, new_task, body).await
        } else {
            self.run_task(&caller, new_task, Duration::from_secs(wait.unwrap_or(DEFAULT_WAIT_S)), as_task)
                .await
        }
    }

    async fn issue_download(
        &self,
        head: &Parts,
        query: Query,
        body: RequestBody,
    ) -> Result<Response, ApiError> {
        let caller = self.authenticate(head, MirrorScope::Minimal).await?;
        if caller.key.is_none() {
            return Err(lacks_keys());
        }
        query.end()?;

        // A page cannot show the error of a download, so whatever can be foreseen is refused now.
        let fields = fields::of_body(&body.read_to_end().await?)?;
        self.service.dry_run(&caller, prepare(&objects::GET, &fields)?).await?;
        json(&downloads::issue(&self.service, &caller, &fields).await?)
    }

    async fn download(
        &self,
        head: &Parts,
        route: &Route,
        mut query: Query,
        peer: IpAddr,
    ) -> Result<Response, ApiError> {
        let mut fields = query.take(&route.fields)?;
        query.end()?;
        let caller = downloads::redeem(&self.service, &mut fields).await?;

        let work = require_completion(prepare(&objects::GET, &fields)?);
        let new_task = NewTask { operation: objects::GET.route, idempotency: None, peer, pipe: None, work };
        let mut response = self.run_download(head, &caller, new_task).await?;

        downloads::name_file(&mut response, &fields);
        Ok(response)
    }

    async fn run_download(
        &self,
        head: &Parts,
        caller: &Caller,
        mut new_task: NewTask,
    ) -> Result<Response, ApiError> {
        if head.version < Version::HTTP_11 {
            return Err(ApiError::invalid(
                "a download needs HTTP/1.1: with 1.0 one that is cut off would look whole",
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
        as_task: bool,
    ) -> Result<Response, ApiError> {
        let task = self.service.start_task(caller, new_task).await?;
        let has_ended = !wait.is_zero() && timeout(wait, task.wait()).await.is_ok();
        if has_ended && !as_task {
            return self.deliver_result(caller, &task).await;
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
