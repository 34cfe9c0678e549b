//! The steps of every request: routing, authentication, authorization and the operation itself.

use crate::access_log::{AccessLogEntry, AccessLogSink};
use crate::access_log_fields::{RequestOutcome, log_fields};
use crate::bounds::{MemoCache, MemoryReservation};
use crate::context::RequestContext;
use crate::credentials::{Credentials, TOKEN_HEADER};
use crate::error::{ErrorCode, Result, S3Error, store_closed};
use crate::health::{HEALTH_OPERATION, Probe};
use crate::metrics::EndpointCounters;
use crate::payload::RequestBody;
use crate::permissions::access_documents;
use crate::policy::Policy;
use crate::proxy::{DoubtfulPolicies, TrustedProxies};
use crate::request::Request;
use crate::response::{Body, Response};
use crate::route::{Operation, check_headers, route};
use crate::signature::Authorization;
use crate::{
    access, acl, bucket, copy, cors, delete, encryption, form, lifecycle, list, list_buckets, lock,
    multipart, read, sts, tags, write,
};
use hyper::Method;
use hyper::body::Incoming;
use ring::rand::{SystemRandom, generate};
use s3_crypto::MasterKeyFile;
use s3_gateway::Store;
use s3_protocol::{BeginReply, BeginRequest, Error, Op, VersionId};
use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use support_http::{ConnectionState, RejectReason, Tls};
use tokio::time::Instant;

/// What the endpoints of all stores and threads of a service share.
#[derive(Clone, Default)]
pub struct EndpointConfig {
    pub tls: Option<Tls>,
    pub master_keys: MasterKeyFile,
    pub access_log: Option<AccessLogSink>,
    /// `None` if nobody has said whether there are proxies. None is trusted then.
    pub trusted_proxies: Option<TrustedProxies>,
    /// Unlike the rest, each store has its own dialect and condition.
    pub policy_dialect: placement::files::PolicyDialect,
    pub condition: crate::SharedCondition,
}

/// Serves the S3 requests for one store on one thread.
pub struct Endpoint {
    pub(crate) store: Store,
    pub(crate) config: EndpointConfig,
    pub(crate) counters: Arc<EndpointCounters>,
    pub(crate) doubtful_policies: DoubtfulPolicies,
    pub(crate) signing_keys: MemoCache<ring::hmac::Key>,
    pub(crate) policies: MemoCache<Result<Policy>>,
    pub(crate) session_policies: MemoCache<Result<Policy>>,
    pub(crate) cors: MemoCache<Result<Vec<cors::CorsRule>>>,
    pub(crate) last_leader_reply: Cell<Option<Instant>>,
    domains: Vec<String>,
    request_ids: RequestIds,
}

/// The IDs by which requests are found in the log.
pub(crate) struct RequestIds(Cell<u64>);

impl RequestIds {
    pub fn new() -> Self {
        // Any start will do if there is no random one.
        let first = generate(&SystemRandom::new()).map_or(0, |random| u64::from_le_bytes(random.expose()));
        Self(Cell::new(first))
    }

    pub fn next(&self) -> String {
        let id = self.0.get().wrapping_add(1);
        self.0.set(id);
        format!("{id:016X}")
    }
}

impl Endpoint {
    /// For each of the domains, a request to the host `BUCKET.DOMAIN` addresses that bucket.
    pub fn new(
        store: Store,
        domains: Vec<String>,
        config: EndpointConfig,
        counters: Arc<EndpointCounters>,
        doubtful_policies: DoubtfulPolicies,
    ) -> Self {
        Self {
            store,
            config,
            counters,
            doubtful_policies,
            signing_keys: MemoCache::default(),
            policies: MemoCache::default(),
            session_policies: MemoCache::default(),
            cors: MemoCache::default(),
            last_leader_reply: Cell::new(None),
            domains,
            request_ids: RequestIds::new(),
        }
    }

    pub(crate) async fn begin(&self, begin: BeginRequest) -> Result<BeginReply, Error> {
        let begin_reply = self.store.call(Op::Begin(begin)).await?;
        self.last_leader_reply.set(Some(Instant::now()));
        Ok(begin_reply)
    }

    pub(crate) async fn respond(
        self: Rc<Self>,
        request: hyper::Request<Incoming>,
        link: Rc<ConnectionState>,
    ) -> hyper::Response<Body> {
        let id = self.request_ids.next();
        let access_log = self.config.access_log.clone().map(|sink| (sink, Instant::now()));
        let (head, body) = request.into_parts();
        let request = Request::new(head.method, head.uri, head.headers);
        let mut ctx = RequestContext::new(self, link, id, request, RequestBody::new(body));

        let mut operation = "Unknown";
        let mut reservation = MemoryReservation::default();
        let result = handle(&mut ctx, &mut operation).await.and_then(|response| {
            match reservation.grow_to(response.text.len()) {
                // Only a read fails for lack of memory. A change has been made, and must not be reported as refused.
                Err(error) if ctx.request.method.is_safe() => Err(error.into()),
                _ => Ok(response),
            }
        });
        let error = result.as_ref().err().map(|error| error.code);
        let response = result.unwrap_or_else(|error| report_error(&ctx, operation, error));

        let mut response = cors::add_headers(&ctx, response).finish(&ctx.id, &ctx.link, ctx.body.has_ended());

        let status = response.status.as_u16();
        ctx.endpoint.counters.record_request(operation, status);
        if let Some((sink, started)) = access_log {
            let outcome = RequestOutcome { operation, status, error };
            response.body.log_entry =
                Some(Box::new(AccessLogEntry::new(sink, log_fields(&ctx, &outcome), started)));
        }
        response.into_http(reservation)
    }
}

/// Logs an error, and turns it into a response.
fn report_error(ctx: &RequestContext, operation: &str, error: S3Error) -> Response {
    let error = ctx.endpoint.config.condition.name_limit(error);
    let path = ctx.request.uri.path();
    let code = error.code;
    let why = &error.message;
    if code == ErrorCode::InternalError {
        tracing::warn!(request = ctx.id, operation, ?path, ?why, "an S3 request has failed");
    } else {
        tracing::debug!(request = ctx.id, operation, ?path, ?code, ?why, "an S3 request is refused");
    }

    if operation == sts::OPERATION {
        return sts::error_response(&error, &ctx.id);
    }
    error.field("Resource", path).into_response(&ctx.id)
}

/// Sets `operation_name` as soon as it is known, so that errors are counted under it too.
async fn handle(ctx: &mut RequestContext, operation_name: &mut &'static str) -> Result<Response> {
    ctx.request.parse_target(&ctx.endpoint.domains)?;
    let store = ctx.endpoint.store.clone();

    if let Some(probe) = Probe::of(&ctx.request) {
        *operation_name = HEALTH_OPERATION;
        return Box::pin(probe.answer(ctx)).await;
    }

    check_link(&ctx.link)?;
    let _waiting_place = if store.is_closed() { None } else { ctx.endpoint.config.condition.admit()? };

    // A request to a store that is being closed may fail for that before it hears of it.
    match store.unless_closed(pin!(serve(ctx, operation_name))).await {
        Some(Err(_)) if store.is_closed() => Err(store_closed()),
        result => result.unwrap_or_else(|| Err(store_closed())),
    }
}

pub(crate) fn check_link(link: &ConnectionState) -> Result<()> {
    match link.reject_reason {
        Some(RejectReason::TooManyConnections) => Err(Error::SlowDown.into()),
        Some(RejectReason::NotTls) => {
            Err(ErrorCode::InvalidRequest.error("this port speaks TLS: use https://"))
        }
        None => Ok(()),
    }
}

async fn serve(ctx: &mut RequestContext, operation_name: &mut &'static str) -> Result<Response> {
    let request = &ctx.request;
    if request.method == Method::OPTIONS {
        *operation_name = "Preflight";
        return Box::pin(cors::preflight(ctx)).await;
    }
    if request.method == Method::POST && request.bucket.is_empty() {
        *operation_name = sts::OPERATION;
        return Box::pin(sts::assume_role(ctx)).await;
    }

    let operation = route(request)?;
    *operation_name = operation.name();

    ctx.version = requested_version(request, operation)?;
    let begin = BeginRequest {
        access_key: None,
        bucket: non_empty(&request.bucket),
        documents: needed_documents(request, operation),
        key: if operation == Operation::DeleteObject { None } else { non_empty(&request.key) },
        version: ctx.version,
        upload: multipart::upload_id(request),
    };
    authenticate(ctx, begin).await?;

    ctx.request.restore_headers()?;
    check_headers(&ctx.request, operation)?;
    ctx.preauthorize(operation)?;

    match operation {
        Operation::GetObject | Operation::HeadObject => read::get(ctx).await,
        Operation::PutObject => write::put(ctx).await,
        // The rare operations are boxed, so that the frequent ones need not move their large futures around.
        _ => Box::pin(dispatch(ctx, operation)).await,
    }
}

fn requested_version(request: &Request, operation: Operation) -> Result<Option<VersionId>> {
    // If an empty id counted as absent, it would name the current version.
    if request.parameter("versionId") == Some("") {
        return Err(ErrorCode::InvalidArgument.error("the versionId is empty"));
    }

    let version = request.parse_parameter("versionId")?;
    let is_upload = matches!(operation, Operation::PutObject | Operation::CopyObject)
        || operation.subresource().starts_with("upload");
    if is_upload && version.is_some() {
        return Err(ErrorCode::InvalidArgument.error("this operation takes no versionId"));
    }
    Ok(version)
}

/// Fetches the request's access key from the leader together with all else that it depends on, and verifies its signature.
pub(crate) async fn authenticate(ctx: &mut RequestContext, mut begin: BeginRequest) -> Result<()> {
    let request = &ctx.request;
    let Some(authorization) = Authorization::parse(request)? else {
        ctx.begin_reply = ctx.endpoint.begin(begin).await?;
        return Ok(());
    };

    let credentials = Credentials::new(authorization.access_key, request.header_or_hoisted(TOKEN_HEADER))?;
    begin.access_key = Some(credentials.stored_key());
    ctx.begin_reply = ctx.endpoint.begin(begin).await?;

    let known = credentials.resolve(&mut ctx.begin_reply)?;
    ctx.chain =
        authorization.verify(request, &known.secret, ctx.begin_reply.now_ms, &ctx.endpoint.signing_keys)?;

    let auth_type = if authorization.is_presigned() { "REST-QUERY-STRING" } else { "REST-HEADER" };
    ctx.signer = Some(known.into_signer(auth_type, authorization.is_v4()));
    Ok(())
}

fn non_empty(name: &str) -> Option<String> {
    if name.is_empty() { None } else { Some(name.to_owned()) }
}

/// The names of the bucket's documents that the request is checked against, or returns.
fn needed_documents(request: &Request, operation: Operation) -> Vec<String> {
    let mut documents = access_documents();
    if request.headers.contains_key("origin") {
        documents.push(cors::DOCUMENT.to_owned());
    }

    let subresource = operation.subresource();
    let is_bucket_subresource = request.key.is_empty() && !subresource.is_empty();
    if is_bucket_subresource && !documents.iter().any(|name| name == subresource) {
        documents.push(subresource.to_owned());
    }
    if operation == Operation::GetBucketLifecycleConfiguration {
        documents.push(lifecycle::MINIMUM_SIZE.to_owned());
    }
    documents
}

async fn dispatch(ctx: &mut RequestContext, operation: Operation) -> Result<Response> {
    let subresource = operation.subresource();

    match operation {
        Operation::GetObject | Operation::HeadObject => read::get(ctx).await,
        Operation::GetObjectAttributes => read::attributes(ctx).await,
        Operation::PutObject => write::put(ctx).await,
        Operation::PostObject => form::post(ctx).await,
        Operation::CopyObject => copy::object(ctx).await,
        Operation::DeleteObject => delete::one(ctx).await,
        Operation::DeleteObjects => delete::many(ctx).await,

        Operation::CreateMultipartUpload => multipart::create(ctx).await,
        Operation::UploadPart => write::part(ctx).await,
        Operation::UploadPartCopy => copy::part(ctx).await,
        Operation::CompleteMultipartUpload => multipart::complete(ctx).await,
        Operation::AbortMultipartUpload => multipart::abort(ctx).await,
        Operation::ListParts => multipart::list_parts(ctx).await,

        Operation::ListObjects => list::objects(ctx).await,
        Operation::ListObjectsV2 => list::objects_v2(ctx).await,
        Operation::ListObjectVersions => list::versions(ctx).await,
        Operation::ListMultipartUploads => list::uploads(ctx).await,
        Operation::ListBuckets => list_buckets::list(ctx).await,

        Operation::GetObjectTagging => tags::get(ctx),
        Operation::PutObjectTagging => tags::put(ctx).await,
        Operation::DeleteObjectTagging => tags::delete(ctx).await,
        Operation::GetObjectRetention => lock::get_retention(ctx),
        Operation::PutObjectRetention => lock::put_retention(ctx).await,
        Operation::GetObjectLegalHold => lock::get_hold(ctx),
        Operation::PutObjectLegalHold => lock::put_hold(ctx).await,
        Operation::GetObjectLockConfiguration => lock::get_configuration(ctx),
        Operation::PutObjectLockConfiguration => lock::put_configuration(ctx).await,

        Operation::GetObjectAcl => acl::get_of_object(ctx),
        Operation::PutObjectAcl => acl::put_on_object(ctx).await,
        Operation::GetBucketAcl => acl::get_of_bucket(ctx),
        Operation::PutBucketAcl => acl::put_on_bucket(ctx).await,
        Operation::GetBucketOwnershipControls => acl::get_ownership(ctx),
        Operation::PutBucketOwnershipControls => acl::put_ownership(ctx).await,
        Operation::DeleteBucketOwnershipControls => acl::delete_ownership(ctx).await,
        Operation::PutBucketPolicy => access::put_policy(ctx).await,
        Operation::GetBucketPolicyStatus => Ok(access::policy_status(ctx)),
        Operation::PutPublicAccessBlock => access::put_public_block(ctx).await,

        Operation::CreateBucket => bucket::create(ctx).await,
        Operation::DeleteBucket => bucket::delete(ctx).await,
        Operation::HeadBucket => Ok(bucket::head()),
        Operation::GetBucketLocation => Ok(bucket::location()),
        Operation::GetBucketVersioning => bucket::get_versioning(ctx),
        Operation::PutBucketVersioning => bucket::put_versioning(ctx).await,
        Operation::PutBucketTagging => tags::put_on_bucket(ctx).await,
        Operation::PutBucketCors => cors::put(ctx).await,
        Operation::PutBucketLifecycleConfiguration => lifecycle::put(ctx).await,
        Operation::DeleteBucketLifecycle => lifecycle::delete(ctx).await,
        Operation::GetBucketPolicy => bucket::get_document(ctx, subresource, ErrorCode::NoSuchBucketPolicy),
        Operation::GetPublicAccessBlock => {
            bucket::get_document(ctx, subresource, ErrorCode::NoSuchPublicAccessBlockConfiguration)
        }
        Operation::GetBucketTagging => bucket::get_document(ctx, subresource, ErrorCode::NoSuchTagSet),
        Operation::GetBucketCors => {
            bucket::get_document(ctx, subresource, ErrorCode::NoSuchCORSConfiguration)
        }
        Operation::GetBucketLifecycleConfiguration => lifecycle::get(ctx),
        Operation::PutBucketEncryption => encryption::put_default(ctx).await,
        Operation::GetBucketEncryption => {
            bucket::get_document(ctx, subresource, ErrorCode::ServerSideEncryptionConfigurationNotFoundError)
        }

        Operation::GetBucketAccelerateConfiguration => Ok(bucket::empty_setting("AccelerateConfiguration")),
        Operation::GetBucketLogging => Ok(bucket::empty_setting("BucketLoggingStatus")),
        Operation::GetBucketNotificationConfiguration => {
            Ok(bucket::empty_setting("NotificationConfiguration"))
        }
        Operation::PutBucketNotificationConfiguration => bucket::put_notifications(ctx).await,
        Operation::GetBucketRequestPayment => Ok(bucket::request_payment()),
        Operation::GetBucketWebsite => Err(bucket::no_setting(ErrorCode::NoSuchWebsiteConfiguration)),
        Operation::GetBucketReplication => {
            Err(bucket::no_setting(ErrorCode::ReplicationConfigurationNotFoundError))
        }

        Operation::DeleteBucketPolicy
        | Operation::DeleteBucketEncryption
        | Operation::DeletePublicAccessBlock
        | Operation::DeleteBucketTagging
        | Operation::DeleteBucketCors => {
            bucket::set_document(ctx, subresource, None).await?;
            Ok(Response::no_content())
        }
    }
}
