//! Multipart uploads, from their beginning to their end.

use crate::answer::{Answer, patiently};
use crate::bounds::XML_BYTES_MAX;
use crate::call::Call;
use crate::checksum::{self, Digests, KINDS, Kind, type_of};
use crate::details::{self, Quoted};
use crate::failure::{Code, Result};
use crate::request::{Request, encode_path};
use crate::time::Iso;
use crate::xml::{Node, Xml, is_forbidden, malformed};
use md5::{Digest, Md5};
use s3_protocol::*;

pub(crate) fn part_number(request: &Request) -> Result<Option<u32>> {
    let number = request.parsed("partNumber")?;
    Code::InvalidArgument.unless(
        number.is_none_or(|it| (1..=PARTS_MAX).contains(&it)),
        "partNumber has to be from 1 to 10,000",
    )?;
    Ok(number)
}

/// Complete or not.
fn upload(call: &Call) -> Result<(UploadId, &Upload), Error> {
    let id = call.request.parameter("uploadId").and_then(|id| id.parse().ok());
    id.zip(call.begun.upload.as_ref()).ok_or(Error::NoSuchUpload)
}

pub(crate) fn open_upload(call: &Call) -> Result<(UploadId, &Upload), Error> {
    upload(call).ok().filter(|(_, upload)| upload.outcome.is_none()).ok_or(Error::NoSuchUpload)
}

/// An answer that begins with bucket and key. The client knows both, and must be able to parse the rest.
pub(crate) fn about(mut xml: Xml, request: &Request) -> Xml {
    xml.put("Bucket", &request.bucket).put("Key", request.key.replace(is_forbidden, "\u{fffd}"));
    xml
}

/// The URL of the request's object.
pub(crate) fn location(call: &Call) -> String {
    let (request, scheme) = (&call.request, if call.endpoint.tls.is_some() { "https" } else { "http" });
    let bucket = if request.is_host_style { String::new() } else { format!("/{}", request.bucket) };
    format!("{scheme}://{}{bucket}/{}", request.header("host").unwrap_or_default(), encode_path(&request.key))
}

fn asks_for_composite(request: &Request) -> Result<Option<bool>> {
    request.read("x-amz-checksum-type", |text| {
        ["COMPOSITE", "FULL_OBJECT"].contains(&text).then_some(text == "COMPOSITE")
    })
}

pub(crate) async fn create(call: &mut Call) -> Result<Answer> {
    let details = details::allowed(call, details::of_headers(call)?)?;
    let kind = Kind::named(&call.request, "x-amz-checksum-algorithm")?;
    let checksum = match (kind, asks_for_composite(&call.request)?) {
        (None, None) => None,
        (Some(kind), asked) if asked != Some(false) || kind.crc().is_some() => {
            let is_composite = asked.unwrap_or(kind.algorithm != Algorithm::Crc64Nvme);
            Some(make!(Checksum { algorithm: kind.algorithm, is_composite }))
        }
        _ => return Err(Code::InvalidRequest.says("the type of the checksum does not go with its algorithm")),
    };
    let id: UploadId =
        call.ask(Op::CreateUpload { name: call.name()?, details, checksum: checksum.clone() }).await?;
    let mut xml = about(Xml::new("InitiateMultipartUploadResult"), &call.request);
    xml.put("UploadId", id);
    let answer = Answer::xml(xml).maybe("x-amz-checksum-algorithm", kind.map(|kind| kind.name));
    Ok(answer.maybe("x-amz-checksum-type", checksum.as_ref().map(type_of)))
}

pub(crate) async fn abort(call: &Call) -> Result<Answer> {
    call.ask::<()>(Op::Abort { name: call.name()?, upload: open_upload(call)?.0 }).await?;
    Ok(Answer::new(204))
}

/// A page of parts. Writes where it begins and ends.
pub(crate) async fn parts_after(
    call: &Call,
    xml: &mut Xml,
    upload: UploadId,
    after: u32,
    most: u32,
) -> Result<Vec<Part>> {
    let page = |after, most| call.ask::<Vec<Part>>(Op::Parts { upload, from: PartsFrom::After(after), most });
    let most = most.min(PAGE_MAX);
    let parts = if most > 0 { page(after, most).await? } else { Vec::new() };
    let last = parts.last().map_or(after, |part| part.number);
    let is_truncated = !parts.is_empty() && !page(last, 1).await?.is_empty();
    xml.put("PartNumberMarker", after)
        .put("NextPartNumberMarker", last)
        .put("MaxParts", most)
        .put("IsTruncated", is_truncated);
    Ok(parts)
}

pub(crate) async fn list_parts(call: &Call) -> Result<Answer> {
    let (request, owner, (id, upload)) = (&call.request, &call.bucket()?.owner, open_upload(call)?);
    let mut xml = about(Xml::new("ListPartsResult"), request);
    xml.put("UploadId", id).user("Initiator", owner).user("Owner", owner).put("StorageClass", "STANDARD");
    xml.checksum_kind(upload.entry.checksum.as_ref());
    let (after, most) = (
        request.parsed("part-number-marker")?.unwrap_or(0),
        request.parsed("max-parts")?.unwrap_or(PAGE_MAX),
    );
    let parts = parts_after(call, &mut xml, id, after, most).await?;
    xml.each("Part", &parts, |xml, part| {
        xml.put("PartNumber", part.number)
            .put("LastModified", Iso(part.modified_ms))
            .put("ETag", Quoted(part.etag));
        xml.put("Size", part.size).checksum(part.checksum.as_ref(), 0)
    });
    Ok(Answer::xml(xml).abort_time(upload.expiry.as_ref()))
}

/// A part as the client names it.
pub struct Named {
    number: u32,
    md5: [u8; 16],
    checksum: Option<(Algorithm, String)>,
}

/// The parts that a `CompleteMultipartUpload` names.
pub fn parse(node: Node) -> Result<Vec<Named>> {
    let named = |node: &Node| {
        let number = node.value("PartNumber")?.ok_or_else(|| malformed("a part has no PartNumber"))?;
        let md5 = u128::from_str_radix(node.needed("ETag")?.trim().trim_matches('"'), 16)
            .map_err(|_| Error::InvalidPart)?;
        let given = |kind: &Kind| {
            node.text(kind.element).filter(|text| !text.is_empty()).map(|it| (kind.algorithm, it.to_owned()))
        };
        Ok(Named { number, md5: md5.to_be_bytes(), checksum: KINDS.iter().find_map(given) })
    };
    if !(1..=PARTS_MAX as usize).contains(&node.only(&["Part*"])?.children.len()) {
        return Err(malformed("there have to be 1 to 10,000 parts"));
    }
    let parts = node.children.iter().map(named).collect::<Result<Vec<_>>>()?;
    Code::InvalidPartOrder
        .unless(parts.is_sorted_by(|a, b| a.number < b.number), "the parts are not in ascending order")?;
    Ok(parts)
}

/// Those of the uploaded parts that are named.
fn choose<'a>(named: &[Named], uploaded: &'a [Part]) -> Result<Vec<&'a Part>> {
    let find = |named: &Named| {
        let part = uploaded.get(uploaded.binary_search_by_key(&named.number, |part| part.number).ok()?)?;
        let fits = |(algorithm, text): &(Algorithm, String)| {
            part.checksum
                .as_ref()
                .is_some_and(|own| own.algorithm == *algorithm && checksum::text(own, 0) == *text)
        };
        (part.etag.md5 == named.md5 && named.checksum.as_ref().is_none_or(fits)).then_some(part)
    };
    let missing = |named: &Named| {
        Code::InvalidPart
            .says("a part is missing, or has another ETag or checksum")
            .field("PartNumber", named.number)
    };
    let parts =
        named.iter().map(|named| find(named).ok_or_else(|| missing(named))).collect::<Result<Vec<_>>>()?;
    let are_large = parts.iter().rev().skip(1).all(|part| part.size >= PART_BYTES_MIN);
    Code::EntityTooSmall.unless(are_large, "every part but the last needs at least 5 MiB")?;
    Ok(parts)
}

/// The object's checksum. One that the client gives is checked even if it had announced none.
fn whole_checksum(
    request: &Request,
    announced: Option<&Checksum>,
    parts: &[&Part],
) -> Result<Option<Checksum>> {
    let (given, asked) = (Kind::given(request)?, asks_for_composite(request)?);
    let Some(kind) = announced.and_then(Kind::of).or(given.map(|it| it.0)) else { return Ok(None) };
    let looks_composite = kind.crc().is_none() || given.is_some_and(|it| it.1.contains('-'));
    let is_composite = announced.map(|it| it.is_composite).or(asked).unwrap_or(looks_composite);
    let is_alike = asked.is_none_or(|asked| asked == is_composite) && given.is_none_or(|it| it.0 == kind);
    let whole = kind.combine(is_composite, parts).filter(|_| is_alike);
    let whole = whole.ok_or_else(|| {
        Code::InvalidRequest.says("the checksum is of another kind than the upload's or its parts'")
    })?;
    let fits = |(_, text): (Kind, &str)| {
        [0, parts.len() as u32].iter().any(|count| checksum::text(&whole, *count) == text)
    };
    Code::BadDigest.unless(given.is_none_or(fits), "the parts do not fit the object's checksum")?;
    Ok(Some(whole))
}

pub(crate) async fn complete(call: &mut Call) -> Result<Answer> {
    // The checksums among the headers are the object's, and not the body's.
    let named = parse(Node::parse(&call.text(Digests::of_md5(&call.request, None)?, XML_BYTES_MAX).await?)?)?;
    let (request, (id, upload)) = (&call.request, upload(call)?);
    let md5 = named.iter().fold(Md5::new(), |md5, part| md5.chain_update(part.md5)).finalize().into();
    let etag = make!(Etag { md5, parts: named.len() as u32 });
    let mut xml = about(Xml::new("CompleteMultipartUploadResult"), request);
    xml.put("Location", location(call)).put("ETag", Quoted(etag));
    let answer = move |checksum: Option<&Checksum>, stored: &Stored| {
        xml.checksum(checksum, etag.parts).maybe("ChecksumType", checksum.map(type_of));
        Answer::xml(xml).stored(stored)
    };
    match &upload.outcome {
        Some(stored) if upload.entry.etag == etag => {
            return Ok(answer(upload.entry.checksum.as_ref(), stored));
        }
        Some(_) => return Err(Error::NoSuchUpload.into()),
        None => {}
    }
    let uploaded = call.endpoint.store.parts(id).await?;
    let parts = choose(&named, &uploaded)?;
    let size: u64 = parts.iter().map(|part| part.size).sum();
    Code::EntityTooLarge.unless(size <= OBJECT_BYTES_MAX, "an object has at most 5 TiB")?;
    let announced = request.read("x-amz-mp-object-size", |text| text.parse::<u64>().ok())?;
    Code::InvalidRequest
        .unless(announced.is_none_or(|it| it == size), "the parts do not add up to x-amz-mp-object-size")?;
    let checksum = whole_checksum(request, upload.entry.checksum.as_ref(), &parts)?;
    let parts = parts.iter().map(|part| (part.number, part.address)).collect();
    let op = Op::Complete {
        name: call.name()?,
        upload: id,
        parts,
        etag,
        checksum: checksum.clone(),
        condition: details::condition(request)?,
    };
    let store = call.endpoint.store.clone();
    patiently(call.id.clone(), async move { Ok(answer(checksum.as_ref(), &store.call(op).await?)) }).await
}
