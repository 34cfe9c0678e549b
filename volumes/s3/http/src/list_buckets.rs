//! `ListBuckets`: the buckets that a user owns, and those whose policies grant it something by name.

use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, S3Error, access_denied};
use crate::list::{decode_token, encode_token};
use crate::permissions::{access_documents, is_granted_to};
use crate::request::Request;
use crate::response::Response;
use crate::time::Iso;
use crate::xml::XmlWriter;
use futures_util::stream::{self, StreamExt};
use s3_protocol::{BUCKETS_MAX, BeginRequest, Bucket, Op, PAGE_MAX};

/// How many policies of other users' buckets one request fetches at a time.
const LOOKUPS_IN_FLIGHT_MAX: usize = 16;

async fn is_listed(ctx: &RequestContext, user: &str, bucket: &Bucket) -> Result<bool> {
    if bucket.owner == user {
        return Ok(true);
    }

    let bucket = Some(bucket.name.clone());
    let begin = BeginRequest { bucket, documents: access_documents(), ..BeginRequest::default() };
    Ok(is_granted_to(&ctx.endpoint.begin(begin).await?, user))
}

/// Fetches one bucket more than the limit, if there is one.
async fn fetch(ctx: &RequestContext, user: &str, limit: usize) -> Result<Vec<Bucket>> {
    let prefix = ctx.request.parameter_or_empty("prefix");
    let mut after = decode_token(&ctx.request)?.unwrap_or_default();

    let mut buckets = Vec::new();
    loop {
        let op = Op::Buckets { owner: None, prefix: prefix.to_owned(), after, limit: PAGE_MAX };
        let page: Vec<Bucket> = ctx.call(op).await?;
        let Some(last) = page.last() else { return Ok(buckets) };
        after = last.name.clone();

        let mut verdicts = stream::iter(page)
            .map(async |bucket| {
                is_listed(ctx, user, &bucket).await.map(|is_listed| is_listed.then_some(bucket))
            })
            .buffered(LOOKUPS_IN_FLIGHT_MAX);
        while let Some(listed) = verdicts.next().await {
            buckets.extend(listed?);
            if buckets.len() > limit {
                return Ok(buckets);
            }
        }
    }
}

/// Whoever opens the port in a browser is looking for the console.
fn refuse_anonymous(request: &Request) -> S3Error {
    if !request.header("accept").is_some_and(|types| types.contains("text/html")) {
        return access_denied();
    }
    ErrorCode::AccessDenied.error(
        "This port answers S3 clients. The web console has a port of its own: `drystone console` on this host prints a link to it.",
    )
}

pub(crate) async fn list(ctx: &RequestContext) -> Result<Response> {
    let user = ctx.user().ok_or_else(|| refuse_anonymous(&ctx.request))?;
    let limit = ctx.request.parse_parameter("max-buckets")?.unwrap_or(BUCKETS_MAX);
    if !(1..=BUCKETS_MAX).contains(&limit) {
        return Err(ErrorCode::InvalidArgument.error("max-buckets has to be from 1 to 10,000"));
    }

    let mut buckets = fetch(ctx, user, limit).await?;
    let is_truncated = buckets.len() > limit;
    buckets.truncate(limit);

    let mut xml = XmlWriter::new("ListAllMyBucketsResult");
    xml.user("Owner", user);
    xml.open("Buckets");
    for bucket in &buckets {
        xml.open("Bucket");
        xml.element("Name", &bucket.name);
        xml.element("CreationDate", Iso(bucket.created_ms));
        xml.close("Bucket");
    }
    xml.close("Buckets");

    if is_truncated && let Some(last) = buckets.last() {
        xml.element("ContinuationToken", encode_token(&last.name));
    }
    xml.optional("Prefix", ctx.request.parameter("prefix"));
    Ok(Response::xml(xml))
}
