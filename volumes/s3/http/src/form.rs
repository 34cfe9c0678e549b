//! `PostObject`: uploads from a browser's form, under a signed policy.

use crate::checksum::{Digests, VerifiedDigests};
use crate::context::RequestContext;
use crate::credentials::{Credentials, TOKEN_HEADER};
use crate::details::{self, STORED_HEADERS};
use crate::error::{ErrorCode, Result, S3Error};
use crate::form_data::{FIELDS_BYTES_MAX, Fields, FormDecoder, FormHead, malformed};
use crate::form_policy::{self, ANY_SIZE};
use crate::multipart::{object_url, write_bucket_and_key};
use crate::request::{check_key, encode, header};
use crate::response::Response;
use crate::route::{Operation, check_headers};
use crate::signature::{ALGORITHM, Credential, constant_time_eq, mismatch, sign_v2, sign_v4, signing_key};
use crate::tags;
use crate::write::Destination;
use crate::xml::{Element, XmlWriter};
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::StatusCode;
use s3_gateway::ObjectWriter;
use s3_protocol::{BeginRequest, Condition, Op, StoredVersion};
use std::ops::RangeInclusive;

const SIGNATURE_FIELDS: [&str; 4] = ["x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature"];
const UNKNOWN_LENGTH: u64 = u64::MAX;

/// The signature in a form's fields, before it is verified.
struct FormSignature<'a> {
    access_key: &'a str,
    /// Only version 4 has a scope.
    scope: Option<&'a str>,
    /// The policy in base64, which is the text that is signed.
    policy: &'a str,
    signature: &'a str,
}

impl<'a> FormSignature<'a> {
    /// Returns `None` if a field is missing or invalid.
    fn parse(fields: &'a Fields) -> Option<Self> {
        let policy = fields.get("policy")?;

        let Some(credential) = fields.get("x-amz-credential") else {
            let access_key = fields.get("awsaccesskeyid")?;
            return Some(Self { access_key, scope: None, policy, signature: fields.get("signature")? });
        };

        if fields.get("x-amz-algorithm")? != ALGORITHM {
            return None;
        }
        let Credential { access_key, scope } = Credential::parse(credential)?;
        Some(Self { access_key, scope: Some(scope), policy, signature: fields.get("x-amz-signature")? })
    }
}

/// Verifies the form's signature and policy, unless the form is anonymous. Returns the file sizes that are allowed.
async fn authenticate(ctx: &mut RequestContext, fields: &Fields) -> Result<RangeInclusive<u64>> {
    // Only the form's signature counts, and not one in the request's headers.
    ctx.signer = None;

    let is_signed =
        ["x-amz-credential", "awsaccesskeyid", "policy"].iter().any(|name| fields.contains_key(*name));
    if !is_signed {
        return Ok(ANY_SIZE);
    }
    let Some(FormSignature { access_key, scope, policy, signature }) = FormSignature::parse(fields) else {
        return Err(
            ErrorCode::InvalidArgument.error("a signed form needs a policy, an access key and a signature")
        );
    };

    let credentials = Credentials::new(access_key, fields.get(TOKEN_HEADER).map(String::as_str))?;
    let begin = BeginRequest { access_key: Some(credentials.stored_key()), ..BeginRequest::default() };
    let mut begin_reply = ctx.endpoint.begin(begin).await?;
    let known = credentials.resolve(&mut begin_reply)?;

    let expected = match scope {
        Some(scope) => sign_v4(&signing_key(&known.secret, scope), policy),
        None => sign_v2(&known.secret, policy),
    };
    if !constant_time_eq(&expected, signature) {
        return Err(mismatch());
    }

    let policy =
        BASE64_STANDARD.decode(policy.replace(['\r', '\n'], "")).map_err(|_| form_policy::invalid())?;
    let sizes = form_policy::check(&policy, fields, begin_reply.now_ms)?;

    ctx.signer = Some(known.into_signer("POST", scope.is_some()));
    Ok(sizes)
}

/// Makes the request look like a PUT that has the form's fields as headers. The request's own headers are not signed, and
/// say nothing about the object.
fn replace_headers(ctx: &mut RequestContext, fields: &Fields) -> Result<()> {
    let headers = &mut ctx.request.headers;
    if let Some(name) = headers.keys().find(|name| name.as_str().starts_with("x-amz-")) {
        return Err(S3Error::not_implemented(format_args!("the header {name} outside of the form")));
    }

    for name in STORED_HEADERS {
        headers.remove(name);
    }
    headers.remove("content-md5");

    for (name, value) in fields {
        let name = if name == "acl" { "x-amz-acl" } else { name };
        let describes_object =
            name.starts_with("x-amz-") || STORED_HEADERS.contains(&name) || name == "content-md5";
        if describes_object && !SIGNATURE_FIELDS.contains(&name) {
            let (name, value) = header(name, value)?;
            headers.insert(name, value);
        }
    }
    check_headers(&ctx.request, Operation::PostObject)
}

/// Reads the body up to the file, and takes the request's key from it.
async fn receive_fields(ctx: &mut RequestContext, form: &mut FormDecoder) -> Result<Fields> {
    let FormHead { mut fields, file_name } = loop {
        let input = ctx.body.next().await?.ok_or_else(malformed)?;
        if let Some(head) = form.decode_head(&input)? {
            break head;
        }
    };

    let key = fields.get("key").map_or("", String::as_str).replace("${filename}", &file_name);
    if key.is_empty() {
        return Err(ErrorCode::InvalidArgument.error("the form has no key"));
    }
    ctx.request.key = key;
    check_key(&ctx.request.key)?;

    // The policy is checked against the key and the bucket that are really written.
    fields.insert("key".into(), ctx.request.key.clone());
    fields.insert("bucket".into(), ctx.request.bucket.clone());
    Ok(fields)
}

async fn receive_file(
    ctx: &mut RequestContext,
    form: &mut FormDecoder,
    sizes: &RangeInclusive<u64>,
    digests: &mut Digests,
    writer: &mut ObjectWriter,
) -> Result<()> {
    let mut size = 0;
    // The start of the file may have arrived with the fields.
    let mut data = form.decode_file(&[]);
    loop {
        size += data.len() as u64;
        if size > *sizes.end() {
            return Err(ErrorCode::EntityTooLarge.error("the file is larger than the form's policy allows"));
        }

        ctx.endpoint.counters.record_received(data.len());
        digests.update(&data);
        writer.write(&data).await?;
        if form.has_file_ended {
            break;
        }

        let input = ctx.body.next().await?.ok_or_else(malformed)?;
        data = form.decode_file(&input);
    }

    if size < *sizes.start() {
        return Err(ErrorCode::EntityTooSmall.error("the file is smaller than the form's policy allows"));
    }
    Ok(())
}

/// The fields after the file, such as the submit button, mean nothing.
async fn discard_rest(ctx: &mut RequestContext) -> Result<()> {
    let mut discarded = 0;
    while let Some(input) = ctx.body.next().await? {
        discarded += input.len();
        if discarded > FIELDS_BYTES_MAX {
            return Err(malformed());
        }
    }
    Ok(())
}

pub(crate) async fn post(ctx: &mut RequestContext) -> Result<Response> {
    let mut form = FormDecoder::new(ctx.request.header("content-type").unwrap_or(""))?;
    let body_length = ctx.request.numeric_header("content-length")?.unwrap_or(UNKNOWN_LENGTH);
    let fields = receive_fields(ctx, &mut form).await?;

    let sizes = authenticate(ctx, &fields).await?;
    replace_headers(ctx, &fields)?;

    let mut details = details::from_headers(ctx)?;
    if let Some(text) = fields.get("tagging") {
        details.tags = tags::from_xml(Element::parse(text.as_bytes())?, tags::OBJECT_TAGS_MAX)?;
    }
    let mut details = details::authorize(ctx, details)?;
    let mut digests = Digests::from_headers(&ctx.request, None)?;

    // The file is the body without the fields before and after it.
    let min_size = match body_length {
        UNKNOWN_LENGTH => 0,
        length => length.saturating_sub(2 * FIELDS_BYTES_MAX as u64),
    };
    let max_size = body_length.min(*sizes.end());
    let destination = Destination::new_object(ctx, &mut details).await?;
    let mut writer =
        destination.open_writer(&ctx.endpoint.store, &ctx.begin_reply, min_size..=max_size).await?;
    receive_file(ctx, &mut form, &sizes, &mut digests, &mut writer).await?;
    discard_rest(ctx).await?;

    let name = ctx.object_name()?;
    let digests = destination.finish(digests.finish()?);
    let condition = Condition::default();
    let stored =
        writer.commit(|extent| Op::Put { name, data: digests.data(extent), details, condition }).await?;

    Ok(success_response(ctx, &fields, &digests, &stored).encryption(&destination.encryption))
}

/// Builds the response that the form's `success_action_*` fields ask for.
fn success_response(
    ctx: &RequestContext,
    fields: &Fields,
    digests: &VerifiedDigests,
    stored: &StoredVersion,
) -> Response {
    let etag = digests.etag().to_string();
    let mut response = digests.response().stored(stored).header("location", object_url(ctx));

    let redirect = fields.get("success_action_redirect").or(fields.get("redirect"));
    if let Some(url) = redirect
        && !url.is_empty()
    {
        let separator = if url.contains('?') { '&' } else { '?' };
        let bucket = &ctx.request.bucket;
        let key = encode(&ctx.request.key);
        let etag = encode(&etag);
        return response
            .status(StatusCode::SEE_OTHER)
            .header("location", format_args!("{url}{separator}bucket={bucket}&key={key}&etag={etag}"));
    }

    match fields.get("success_action_status").map(String::as_str) {
        Some("200") => response,
        Some("201") => {
            let mut xml = XmlWriter::without_namespace("PostResponse");
            write_bucket_and_key(&mut xml, &ctx.request);
            xml.element("Location", object_url(ctx));
            xml.element("ETag", etag);

            response.text = xml.finish();
            response.status(StatusCode::CREATED).static_header("content-type", "application/xml")
        }
        _ => response.status(StatusCode::NO_CONTENT),
    }
}
