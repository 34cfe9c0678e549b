//! Uploads of objects and parts.

use crate::answer::Answer;
use crate::call::Call;
use crate::checksum::{Digests, Kind, Sums, type_of};
use crate::details::{self, Quoted};
use crate::failure::{Code, Result};
use crate::multipart::{open_upload, part_number};
use crate::payload::Payload;
use s3_gateway::Writer;
use s3_protocol::{Change, Condition, Error, Etag, Op, PART_BYTES_MAX, Stored, UploadId, make};

/// For `least` to `most` bytes. What the leader would refuse at the end is refused before the data comes.
pub(crate) async fn writer(call: &Call, least: u64, most: u64) -> Result<Writer> {
    Code::EntityTooLarge.unless(least <= PART_BYTES_MAX, "more than 5 GiB have to come in parts")?;
    if call.begun.room_bytes.is_some_and(|room| room < least) {
        return Err(Error::QuotaExceeded.into());
    }
    if call.begun.is_pool_full && most > 0 {
        return Err(Error::NoSpace.into());
    }
    Ok(call.endpoint.store.writer(most.min(PART_BYTES_MAX)).await?)
}

/// Likewise the condition of a new object. The leader checks it again.
pub(crate) fn early_condition(call: &Call) -> Result<Condition> {
    let condition = details::condition(&call.request)?;
    condition.check(call.begun.object.as_ref().map(|object| &object.entry))?;
    Ok(condition)
}

async fn receive(call: &mut Call, kind: Option<Kind>) -> Result<(Writer, Sums)> {
    let mut payload = Payload::new(&call.request, call.chain.take(), Digests::of(&call.request, kind)?)?;
    let length = payload.length.ok_or_else(|| {
        Code::MissingContentLength.says("the data's length has to be announced, in one way")
    })?;
    let mut writer = writer(call, length, length).await?;
    while let Some(data) = payload.next(&mut call.inflow).await? {
        call.endpoint.counts.received(data.len());
        writer.write(&data).await?;
    }
    Ok((writer, payload.finish()?))
}

impl Sums {
    pub fn etag(&self) -> Quoted {
        Quoted(make!(Etag { md5: self.md5 }))
    }

    pub fn answer(&self) -> Answer {
        Answer::new(200).with("etag", self.etag()).checksum(self.checksum.as_ref(), 0)
    }
}

pub(crate) async fn put(call: &mut Call) -> Result<Answer> {
    let details = details::allowed(call, details::of_headers(call)?)?;
    let (name, condition) = (call.name()?, early_condition(call)?);
    let (writer, sums) = receive(call, None).await?;
    let stored =
        writer.commit(|extent| Op::Put { name, data: sums.data(extent), details, condition }).await?;
    Ok(sums.answer().stored(&stored).maybe("x-amz-checksum-type", sums.checksum.as_ref().map(type_of)))
}

/// The upload, the part's number, and the checksum that it needs.
pub(crate) fn new_part(call: &Call) -> Result<(UploadId, u32, Option<Kind>)> {
    let number =
        part_number(&call.request)?.ok_or_else(|| Code::InvalidArgument.says("a part needs a partNumber"))?;
    let (id, upload) = open_upload(call)?;
    Ok((id, number, upload.entry.checksum.as_ref().and_then(Kind::of)))
}

pub(crate) async fn part(call: &mut Call) -> Result<Answer> {
    let (name, (upload, number, kind)) = (call.name()?, new_part(call)?);
    let (writer, sums) = receive(call, kind).await?;
    writer.commit::<()>(|extent| Op::PutPart { name, upload, number, data: sums.data(extent) }).await?;
    Ok(sums.answer())
}

pub(crate) async fn change(call: &Call, change: Change) -> Result<Answer> {
    call.object()?;
    let stored: Stored = call.ask(Op::Change { name: call.name()?, version: call.version, change }).await?;
    Ok(Answer::new(200).version("x-amz-version-id", &call.begun, stored.version))
}
