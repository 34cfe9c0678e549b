//! Uploads of objects and parts.

use crate::checksum::{ChecksumKind, Digests, VerifiedDigests};
use crate::context::RequestContext;
use crate::details;
use crate::error::{ErrorCode, Result, ensure};
use crate::multipart::{find_open_upload, part_number};
use crate::payload::Payload;
use crate::response::Response;
use s3_gateway::ObjectWriter;
use s3_protocol::{Condition, Error, Op, PART_BYTES_MAX, StoredVersion, UploadId, VersionChange};

/// Reserves space for data whose size is within these bounds. What the leader would refuse at the commit is refused here,
/// before the client sends the data.
pub(crate) async fn open_writer(ctx: &RequestContext, min_size: u64, max_size: u64) -> Result<ObjectWriter> {
    ensure(min_size <= PART_BYTES_MAX, ErrorCode::EntityTooLarge, "more than 5 GiB have to come in parts")?;
    if ctx.begin_reply.room_bytes.is_some_and(|available| available < min_size) {
        return Err(Error::QuotaExceeded.into());
    }
    if ctx.begin_reply.is_pool_full && max_size > 0 {
        return Err(Error::NoSpace.into());
    }

    Ok(ctx.endpoint.store.writer(max_size.min(PART_BYTES_MAX)).await?)
}

/// Checks the condition of a write before the client sends the data. The leader checks it again at the commit.
pub(crate) fn precheck_condition(ctx: &RequestContext) -> Result<Condition> {
    let condition = details::write_condition(&ctx.request)?;
    condition.check(ctx.begin_reply.object.as_ref().map(|object| &object.entry))?;
    Ok(condition)
}

/// Writes the body's data and verifies it. The caller commits the writer.
async fn receive(
    ctx: &mut RequestContext,
    kind: Option<ChecksumKind>,
) -> Result<(ObjectWriter, VerifiedDigests)> {
    let digests = Digests::from_headers(&ctx.request, kind)?;
    let mut payload = Payload::new(&ctx.request, ctx.chain.take(), digests)?;
    let length = payload.length.ok_or_else(|| {
        ErrorCode::MissingContentLength.error("the data's length has to be announced, in one way")
    })?;

    let mut writer = open_writer(ctx, length, length).await?;
    while let Some(data) = payload.next(&mut ctx.body).await? {
        ctx.endpoint.counters.record_received(data.len());
        writer.write(&data).await?;
    }
    Ok((writer, payload.finish()?))
}

pub(crate) async fn put(ctx: &mut RequestContext) -> Result<Response> {
    let details = details::from_headers(ctx)?;
    let details = details::authorize(ctx, details)?;
    let name = ctx.object_name()?;
    let condition = precheck_condition(ctx)?;

    let (writer, digests) = receive(ctx, None).await?;
    let stored =
        writer.commit(|extent| Op::Put { name, data: digests.data(extent), details, condition }).await?;

    Ok(digests.response().stored(&stored).checksum_type(digests.checksum.as_ref()))
}

/// The part that a request uploads or copies into.
pub(crate) struct NewPart {
    pub upload: UploadId,
    pub number: u32,
    /// The checksum that the upload requires of its parts.
    pub checksum_kind: Option<ChecksumKind>,
}

impl NewPart {
    pub fn from_request(ctx: &RequestContext) -> Result<Self> {
        let number = part_number(&ctx.request)?
            .ok_or_else(|| ErrorCode::InvalidArgument.error("a part needs a partNumber"))?;
        let (id, upload) = find_open_upload(ctx)?;

        let checksum_kind = upload.entry.checksum.as_ref().and_then(ChecksumKind::of);
        Ok(Self { upload: id, number, checksum_kind })
    }
}

pub(crate) async fn part(ctx: &mut RequestContext) -> Result<Response> {
    let name = ctx.object_name()?;
    let NewPart { upload, number, checksum_kind } = NewPart::from_request(ctx)?;

    let (writer, digests) = receive(ctx, checksum_kind).await?;
    writer.commit::<()>(|extent| Op::PutPart { name, upload, number, data: digests.data(extent) }).await?;

    Ok(digests.response())
}

/// Changes the tags or locks of an existing version.
pub(crate) async fn update_object(ctx: &RequestContext, change: VersionChange) -> Result<Response> {
    ctx.object()?;

    let op = Op::Change { name: ctx.object_name()?, version: ctx.version, change };
    let stored: StoredVersion = ctx.call(op).await?;
    Ok(Response::ok().version("x-amz-version-id", &ctx.begin_reply, stored.version))
}
