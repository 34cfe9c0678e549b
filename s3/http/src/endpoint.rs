//! The way of every request: route, signature, rights, operation.

use crate::answer::{Answer, Body};
use crate::bounds::{Held, Memo};
use crate::call::{Call, PUBLIC_BLOCK, Signer};
use crate::failure::{Code, Result};
use crate::payload::Inflow;
use crate::policy::Policy;
use crate::request::Request;
use crate::route::{Operation, check_headers, route};
use crate::signature::Claim;
use crate::{Counts, access, bucket, copy, cors, delete, form, list, lock, multipart, read, tags, write};
use hyper::body::Incoming;
use hyper::{Method, Response};
use ring::rand::{SystemRandom, generate};
use s3_gateway::Store;
use s3_protocol::{Begin, Begun, Error, Op, POLICY, make};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use support_http::Tls;
use support_http::{Link, RejectReason, Site};
use tokio::time::{Instant, timeout};

/// No bucket can have this name.
const HEALTH_PATH: &str = "/_health";
/// A gateway is healthy if its leader has answered this lately, or does so within this time.
const HEALTH_TIME: Duration = Duration::from_secs(8);

/// What one thread needs to answer for one store.
pub struct Endpoint {
    pub(crate) store: Store,
    pub(crate) tls: Option<Tls>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) signing_keys: Memo<ring::hmac::Key>,
    pub(crate) policies: Memo<Result<Policy>>,
    pub(crate) cors: Memo<Result<Vec<cors::Rule>>>,
    domains: Vec<String>,
    last_request: Cell<u64>,
    heard_at: Cell<Option<Instant>>,
}

impl Endpoint {
    /// A host `BUCKET.DOMAIN` means that bucket.
    pub fn new(store: Store, domains: Vec<String>, tls: Option<Tls>, counts: Arc<Counts>) -> Self {
        let first = generate(&SystemRandom::new()).map_or(0, |random| u64::from_le_bytes(random.expose()));
        let (signing_keys, policies, cors, heard_at) = Default::default();
        Self {
            store,
            tls,
            counts,
            signing_keys,
            policies,
            cors,
            domains,
            last_request: first.into(),
            heard_at,
        }
    }

    pub(crate) async fn begin(&self, begin: Begin) -> Result<Begun, Error> {
        let begun = self.store.call(Op::Begin(begin)).await?;
        self.heard_at.set(Some(Instant::now()));
        Ok(begun)
    }

    async fn health(&self) -> Result<Answer> {
        if self.heard_at.get().is_none_or(|at| at.elapsed() > HEALTH_TIME) {
            timeout(HEALTH_TIME, self.begin(Begin::default())).await.unwrap_or(Err(Error::Unavailable))?;
        }
        Ok(Answer::text("text/plain", "ok\n".into()))
    }
}

impl Site for Endpoint {
    type Body = Body;

    fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    async fn respond(self: Rc<Self>, request: hyper::Request<Incoming>, link: Rc<Link>) -> Response<Body> {
        self.last_request.set(self.last_request.get().wrapping_add(1));
        let id = format!("{:016X}", self.last_request.get());
        let (head, body) = request.into_parts();
        let mut call =
            Call::new(self, link, id, Request::new(head.method, head.uri, head.headers), Inflow::new(body));
        let (mut name, mut held) = ("Unknown", Held::default());
        let outcome =
            handle(&mut call, &mut name).await.and_then(|answer| match held.cover(answer.text.len()) {
                // A change has been made, and must not be reported as refused.
                Err(error) if call.request.method.is_safe() => Err(error.into()),
                _ => Ok(answer),
            });
        let answer = outcome.unwrap_or_else(|failure| {
            let (path, code, why) = (call.request.uri.path(), failure.code, &failure.message);
            if code == Code::InternalError {
                tracing::warn!(request = call.id, operation = name, ?path, ?why, "an S3 request has failed");
            } else {
                tracing::debug!(
                    request = call.id,
                    operation = name,
                    ?path,
                    ?code,
                    ?why,
                    "an S3 request is refused"
                );
            }
            failure.field("Resource", path).answer(&call.id)
        });
        let mut answer =
            cors::decorate(&call, answer).with("x-amz-request-id", &call.id).fixed("server", "Drystone");
        if !call.inflow.has_ended() {
            call.link.has_unread.set(true);
            answer = answer.fixed("connection", "close");
        }
        call.endpoint.counts.answered(name, answer.status);
        answer.into_response(held)
    }
}

async fn handle(call: &mut Call, name: &mut &'static str) -> Result<Answer> {
    call.request.locate(&call.endpoint.domains)?;
    let request = &call.request;
    if request.uri.path() == HEALTH_PATH && !request.is_host_style && request.method.is_safe() {
        *name = "Health";
        return Box::pin(call.endpoint.health()).await;
    }
    match call.link.refusal {
        Some(RejectReason::Surplus) => return Err(Error::SlowDown.into()),
        Some(RejectReason::NotTls) => {
            return Err(Code::InvalidRequest.says("this port speaks TLS: use https://"));
        }
        None => {}
    }
    if request.method == Method::OPTIONS {
        *name = "Preflight";
        return Box::pin(cors::preflight(call)).await;
    }
    let (operation, resource) = route(request)?;
    *name = operation.name();
    authenticate(call, operation, resource).await?;
    call.request.restore_headers()?;
    check_headers(&call.request, operation)?;
    call.admit(operation)?;
    match operation {
        Operation::GetObject | Operation::HeadObject => read::get(call).await,
        Operation::PutObject => write::put(call).await,
        // Apart, so that the frequent ones need not move the state of the rare ones about.
        _ => Box::pin(perform(call, operation, resource)).await,
    }
}

/// Asks the leader for all that the request is judged by, and finds out who has signed it.
async fn authenticate(call: &mut Call, operation: Operation, resource: &str) -> Result<()> {
    let request = &call.request;
    let claim = Claim::of(request)?;
    // Taken for none, it would name the current version.
    Code::InvalidArgument.unless(request.parameter("versionId") != Some(""), "the versionId is empty")?;
    call.version = request.parsed("versionId")?;
    let is_new =
        matches!(operation, Operation::PutObject | Operation::CopyObject) || resource.starts_with("upload");
    Code::InvalidArgument.unless(call.version.is_none() || !is_new, "this operation takes no versionId")?;
    let mut documents = vec![POLICY.to_owned(), PUBLIC_BLOCK.to_owned()];
    documents.extend(request.headers.contains_key("origin").then(|| cors::DOCUMENT.to_owned()));
    if request.key.is_empty() && !resource.is_empty() && !documents.iter().any(|name| name == resource) {
        documents.push(resource.to_owned());
    }
    if operation == Operation::GetBucketLifecycleConfiguration {
        documents.push(crate::lifecycle::MINIMUM_SIZE.to_owned());
    }
    let named = |name: &String| Some(name.clone()).filter(|name| !name.is_empty());
    let begin = make!(Begin {
        access_key: claim.as_ref().map(|claim| claim.access_key.to_owned()),
        bucket: named(&request.bucket),
        documents,
        key: named(&request.key).filter(|_| operation != Operation::DeleteObject),
        version: call.version,
        upload: request.parameter("uploadId").and_then(|id| id.parse().ok()),
    });
    call.begun = call.endpoint.begin(begin).await?;
    if let Some(claim) = claim {
        let key = call.begun.access_key.as_ref().ok_or(Error::NoSuchAccessKey)?;
        call.chain = claim.verify(request, &key.secret, call.begun.now_ms, &call.endpoint.signing_keys)?;
        let kind = if claim.until_ms.is_some() { "REST-QUERY-STRING" } else { "REST-HEADER" };
        call.signer = call.begun.access_key.take().map(|key| Signer { key, kind, is_v4: claim.v4.is_some() });
    }
    Ok(())
}

async fn perform(call: &mut Call, operation: Operation, resource: &str) -> Result<Answer> {
    use Operation::*;
    match operation {
        GetObject | HeadObject => read::get(call).await,
        GetObjectAttributes => read::attributes(call).await,
        PutObject => write::put(call).await,
        PostObject => form::post(call).await,
        CopyObject => copy::object(call).await,
        DeleteObject => delete::one(call).await,
        DeleteObjects => delete::many(call).await,

        CreateMultipartUpload => multipart::create(call).await,
        UploadPart => write::part(call).await,
        UploadPartCopy => copy::part(call).await,
        CompleteMultipartUpload => multipart::complete(call).await,
        AbortMultipartUpload => multipart::abort(call).await,
        ListParts => multipart::list_parts(call).await,

        ListObjects => list::objects(call).await,
        ListObjectsV2 => list::objects_v2(call).await,
        ListObjectVersions => list::versions(call).await,
        ListMultipartUploads => list::uploads(call).await,
        ListBuckets => list::buckets(call).await,

        GetObjectTagging => tags::get(call),
        PutObjectTagging => tags::put(call).await,
        DeleteObjectTagging => tags::delete(call).await,
        GetObjectRetention => lock::get_retention(call),
        PutObjectRetention => lock::put_retention(call).await,
        GetObjectLegalHold => lock::get_hold(call),
        PutObjectLegalHold => lock::put_hold(call).await,
        GetObjectLockConfiguration => lock::get_configuration(call),
        PutObjectLockConfiguration => lock::put_configuration(call).await,

        GetObjectAcl | GetBucketAcl => access::get_acl(call),
        PutObjectAcl | PutBucketAcl => access::put_acl(call).await,
        GetBucketOwnershipControls => Ok(access::get_ownership()),
        PutBucketOwnershipControls => access::put_ownership(call).await,
        PutBucketPolicy => access::put_policy(call).await,
        GetBucketPolicyStatus => Ok(access::policy_status(call)),
        PutPublicAccessBlock => access::put_public_block(call).await,

        CreateBucket => bucket::create(call).await,
        DeleteBucket => bucket::delete(call).await,
        HeadBucket => Ok(bucket::head()),
        GetBucketLocation => Ok(bucket::location()),
        GetBucketVersioning => bucket::get_versioning(call),
        PutBucketVersioning => bucket::put_versioning(call).await,
        PutBucketTagging => tags::put_of_bucket(call).await,
        PutBucketCors => cors::put(call).await,
        PutBucketLifecycleConfiguration => crate::lifecycle::put(call).await,
        DeleteBucketLifecycle => crate::lifecycle::delete(call).await,
        GetBucketPolicy => bucket::document(call, resource, Code::NoSuchBucketPolicy),
        GetPublicAccessBlock => bucket::document(call, resource, Code::NoSuchPublicAccessBlockConfiguration),
        GetBucketTagging => bucket::document(call, resource, Code::NoSuchTagSet),
        GetBucketCors => bucket::document(call, resource, Code::NoSuchCORSConfiguration),
        GetBucketLifecycleConfiguration => crate::lifecycle::get(call),
        DeleteBucketPolicy | DeletePublicAccessBlock | DeleteBucketTagging | DeleteBucketCors => {
            Ok(bucket::set_document(call, resource, None).await?.status(204))
        }
    }
}
