//! Uploads of objects and parts.

use crate::checksum::{ChecksumKind, Digests, VerifiedDigests};
use crate::context::RequestContext;
use crate::details;
use crate::encryption::Encryption;
use crate::error::{ErrorCode, Result, ensure};
use crate::multipart::{find_open_upload, part_number};
use crate::payload::Payload;
use crate::response::Response;
use s3_crypto::DataKey;
use s3_gateway::{ObjectWriter, Store};
use s3_protocol::{
    BeginReply, Condition, Details, Error, Op, PART_BYTES_MAX, StoredVersion, UploadId, VersionChange,
};
use std::ops::RangeInclusive;

/// What new data is written as.
pub(crate) struct Destination {
    pub encryption: Encryption,
    pub key: Option<DataKey>,
    /// The number of the part, or 0 for a whole object.
    pub part: u32,
}

impl Destination {
    /// A whole object. Its details get its sealed key.
    pub async fn new_object(ctx: &RequestContext, details: &mut Details) -> Result<Self> {
        let encryption = Encryption::of_new_object(ctx)?;
        let key = encryption.create_key(&ctx.endpoint, details).await?;
        Ok(Self { encryption, key, part: 0 })
    }

    /// Reserves space for data whose size is within these bounds. What the leader would refuse at the commit is refused here,
    /// before the client sends the data.
    pub async fn open_writer(
        &self,
        store: &Store,
        begin_reply: &BeginReply,
        sizes: RangeInclusive<u64>,
    ) -> Result<ObjectWriter> {
        let (min_size, max_size) = sizes.into_inner();
        ensure(
            min_size <= PART_BYTES_MAX,
            ErrorCode::EntityTooLarge,
            "more than 5 GiB have to come in parts",
        )?;
        if begin_reply.room_bytes.is_some_and(|available| available < min_size) {
            return Err(Error::QuotaExceeded.into());
        }
        if begin_reply.is_pool_full && max_size > 0 {
            return Err(Error::NoSpace.into());
        }

        Ok(store.writer_with_key(max_size.min(PART_BYTES_MAX), self.key.clone(), self.part).await?)
    }

    /// Turns the digests of the data into those that are stored.
    pub fn finish(&self, mut digests: VerifiedDigests) -> VerifiedDigests {
        self.encryption.conceal_etag(self.key.as_ref(), &mut digests);
        digests
    }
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
    destination: &Destination,
    kind: Option<ChecksumKind>,
) -> Result<(ObjectWriter, VerifiedDigests)> {
    let digests = Digests::from_headers(&ctx.request, kind)?;
    let mut payload = Payload::new(&ctx.request, ctx.chain.take(), digests)?;
    let length = payload.length.ok_or_else(|| {
        ErrorCode::MissingContentLength.error("the data's length has to be announced, in one way")
    })?;

    let mut writer = destination.open_writer(&ctx.endpoint.store, &ctx.begin_reply, length..=length).await?;
    while let Some(data) = payload.next(&mut ctx.body).await? {
        ctx.endpoint.counters.record_received(data.len());
        writer.write(&data).await?;
    }
    Ok((writer, destination.finish(payload.finish()?)))
}

pub(crate) async fn put(ctx: &mut RequestContext) -> Result<Response> {
    let details = details::from_headers(ctx)?;
    let mut details = details::authorize(ctx, details)?;
    let name = ctx.object_name()?;
    let condition = precheck_condition(ctx)?;

    let destination = Destination::new_object(ctx, &mut details).await?;
    let (writer, digests) = receive(ctx, &destination, None).await?;
    let stored =
        writer.commit(|extent| Op::Put { name, data: digests.data(extent), details, condition }).await?;

    Ok(digests
        .response()
        .stored(&stored)
        .checksum_type(digests.checksum.as_ref())
        .encryption(&destination.encryption))
}

/// The part that a request uploads or copies into.
pub(crate) struct NewPart {
    pub upload: UploadId,
    pub destination: Destination,
    /// The checksum that the upload requires of its parts.
    pub checksum_kind: Option<ChecksumKind>,
}

impl NewPart {
    pub async fn from_request(ctx: &RequestContext) -> Result<Self> {
        let number = part_number(&ctx.request)?
            .ok_or_else(|| ErrorCode::InvalidArgument.error("a part needs a partNumber"))?;
        let (id, upload) = find_open_upload(ctx)?;

        let checksum_kind = upload.entry.checksum.as_ref().and_then(ChecksumKind::of);
        let encryption = Encryption::of_upload(ctx, &upload.details)?;
        let key = encryption.open_key(&ctx.endpoint, &upload.details).await?;
        Ok(Self { upload: id, destination: Destination { encryption, key, part: number }, checksum_kind })
    }
}

pub(crate) async fn part(ctx: &mut RequestContext) -> Result<Response> {
    let name = ctx.object_name()?;
    let NewPart { upload, destination, checksum_kind } = NewPart::from_request(ctx).await?;
    let number = destination.part;

    let (writer, digests) = receive(ctx, &destination, checksum_kind).await?;
    writer.commit::<()>(|extent| Op::PutPart { name, upload, number, data: digests.data(extent) }).await?;

    Ok(digests.response().encryption(&destination.encryption))
}

/// Changes the tags, locks or ACL of an existing version.
pub(crate) async fn update_object(ctx: &RequestContext, change: VersionChange) -> Result<Response> {
    ctx.object()?;

    let op = Op::Change { name: ctx.object_name()?, version: ctx.version, change };
    let stored: StoredVersion = ctx.call(op).await?;
    Ok(Response::ok().version("x-amz-version-id", &ctx.begin_reply, stored.version))
}
