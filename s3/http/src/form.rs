//! Uploads from a browser's form, under a signed policy.

use crate::answer::Answer;
use crate::call::{Call, Signer};
use crate::checksum::Digests;
use crate::details::{self, KEPT};
use crate::failure::{Code, Failure, Result};
use crate::form_data::{FIELDS_BYTES_MAX, Fields, Form, malformed};
use crate::multipart::{about, location};
use crate::request::{check_key, encode, header};
use crate::route::{Operation, check_headers};
use crate::signature::{ALGORITHM, is_same, mismatch, sign_v2, sign_v4, signing_key, split_credential};
use crate::time::parse_iso;
use crate::{tags, write, xml::Node};
use base64::prelude::{BASE64_STANDARD, Engine};
use s3_protocol::{Begin, Condition, Error, Op, make};
use serde_json::Value;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

const SIGNING: [&str; 4] = ["x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature"];

/// Checks the fields against the form's policy, and gives the sizes that it allows.
pub fn check_policy(policy: &[u8], fields: &Fields, now_ms: u64) -> Result<RangeInclusive<u64>> {
    let invalid = || {
        Code::InvalidPolicyDocument
            .says("the form's policy needs an expiration and conditions as S3 defines them")
    };
    let policy: Value = serde_json::from_slice(policy).map_err(|_| invalid())?;
    let until_ms =
        policy.get("expiration").and_then(Value::as_str).and_then(parse_iso).ok_or_else(invalid)?;
    let (mut sizes, mut demands) = (0..=u64::MAX, Vec::new());
    for condition in policy.get("conditions").and_then(Value::as_array).ok_or_else(invalid)? {
        let size =
            |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok()).ok_or_else(invalid);
        match (condition.as_object().filter(|it| !it.is_empty()), condition.as_array().map(Vec::as_slice)) {
            (Some(pairs), _) => {
                demands.extend(pairs.iter().map(|(name, value)| ("eq", name.as_str(), value)))
            }
            (_, Some([how, least, most])) if how == "content-length-range" => {
                sizes = size(least)?.max(*sizes.start())..=size(most)?.min(*sizes.end());
            }
            (_, Some([Value::String(how), Value::String(name), value])) => {
                demands.push((how, name.strip_prefix('$').ok_or_else(invalid)?, value))
            }
            _ => return Err(invalid()),
        }
    }
    Code::AccessDenied.unless(now_ms <= until_ms, "the form's policy has expired")?;
    let refused =
        |why: &str, name: &str| Code::AccessDenied.says(format!("the form's policy {why} the field {name}"));
    let mut covered =
        BTreeSet::from(["policy", "signature", "x-amz-signature", "awsaccesskeyid"].map(str::to_owned));
    for (how, name, value) in demands {
        let (name, wanted) =
            (name.to_ascii_lowercase(), value.as_str().map_or_else(|| value.to_string(), str::to_owned));
        let found = fields.get(&name).map_or("", String::as_str);
        let holds = match &*how.to_ascii_lowercase() {
            "eq" => found == wanted,
            // A browser goes by the last of several types.
            "starts-with" if name == "content-type" => {
                found.split(',').all(|kind| kind.trim().starts_with(&wanted))
            }
            "starts-with" => found.starts_with(&wanted),
            _ => return Err(invalid()),
        };
        if !holds {
            return Err(refused("wants another value in", &name));
        }
        covered.insert(name);
    }
    let is_free = |name: &str| name.starts_with("x-ignore-") || name.starts_with("x-amz-checksum-");
    fields
        .keys()
        .find(|name| !covered.contains(*name) && !is_free(name))
        .map_or(Ok(sizes), |name| Err(refused("does not name", name)))
}

/// Finds out who has signed the form, if anybody has. Gives the sizes that are allowed.
async fn authenticate(call: &mut Call, fields: &Fields) -> Result<RangeInclusive<u64>> {
    let field = |name: &str| fields.get(name).map(String::as_str);
    let incomplete =
        || Code::InvalidArgument.says("a signed form needs a policy, an access key and a signature");
    let (access_key, scope, signature) =
        match (field("x-amz-credential"), field("awsaccesskeyid"), field("policy")) {
            (None, None, None) => return Ok(0..=u64::MAX),
            (Some(credential), ..) => {
                let is_known = field("x-amz-algorithm") == Some(ALGORITHM);
                let (access_key, scope) =
                    split_credential(credential).filter(|_| is_known).ok_or_else(incomplete)?;
                (access_key, Some(scope), field("x-amz-signature"))
            }
            (None, access_key, _) => (access_key.ok_or_else(incomplete)?, None, field("signature")),
        };
    let (policy, signature) = field("policy").zip(signature).ok_or_else(incomplete)?;
    let begun = call.endpoint.begin(make!(Begin { access_key: Some(access_key.to_owned()) })).await?;
    let key = begun.access_key.ok_or(Error::NoSuchAccessKey)?;
    let ours = scope.map_or_else(
        || sign_v2(&key.secret, policy),
        |scope| sign_v4(&signing_key(&key.secret, scope), policy),
    );
    if !is_same(&ours, signature) {
        return Err(mismatch());
    }
    let policy = BASE64_STANDARD.decode(policy.replace(['\r', '\n'], "")).unwrap_or_default();
    let sizes = check_policy(&policy, fields, begun.now_ms)?;
    call.signer = Some(Signer { key, kind: "POST", is_v4: scope.is_some() });
    Ok(sizes)
}

/// Makes the request look like a PUT with these headers. Its own are not signed, and say nothing about the object.
fn take_headers(call: &mut Call, fields: &Fields) -> Result<()> {
    let is_of_object =
        |name: &str| name.starts_with("x-amz-") || KEPT.contains(&name) || name == "content-md5";
    let headers = &mut call.request.headers;
    if let Some(name) = headers.keys().find(|name| name.as_str().starts_with("x-amz-")) {
        return Err(Failure::not_implemented(format_args!("the header {name} outside of the form")));
    }
    for name in KEPT.iter().chain(&["content-md5"]) {
        headers.remove(*name);
    }
    for (name, value) in fields {
        let name = if name == "acl" { "x-amz-acl" } else { name };
        if is_of_object(name) && !SIGNING.contains(&name) {
            let (name, value) = header(name, value)?;
            headers.insert(name, value);
        }
    }
    check_headers(&call.request, Operation::PostObject)
}

pub(crate) async fn post(call: &mut Call) -> Result<Answer> {
    let mut form = Form::new(call.request.header("content-type").unwrap_or_default())?;
    let length = call.request.read("content-length", |text| text.parse().ok())?.unwrap_or(u64::MAX);
    let (mut fields, file) = loop {
        if let Some(found) = form.fields(&call.inflow.next().await?.ok_or_else(malformed)?)? {
            break found;
        }
    };
    let key = fields.get("key").map(|key| key.replace("${filename}", &file)).filter(|key| !key.is_empty());
    call.request.key = key.ok_or_else(|| Code::InvalidArgument.says("the form has no key"))?;
    check_key(&call.request.key)?;
    fields.extend([("key".into(), call.request.key.clone()), ("bucket".into(), call.request.bucket.clone())]);
    call.signer = None;
    let sizes = authenticate(call, &fields).await?;
    take_headers(call, &fields)?;
    let mut details = details::of_headers(call)?;
    if let Some(text) = fields.get("tagging") {
        details.tags = tags::of_xml(Node::parse(text.as_bytes())?, tags::OBJECT_TAGS_MAX)?;
    }
    let (details, mut digests) = (details::allowed(call, details)?, Digests::of(&call.request, None)?);
    let least = if length == u64::MAX { 0 } else { length.saturating_sub(2 * FIELDS_BYTES_MAX as u64) };
    let mut writer = write::writer(call, least, length.min(*sizes.end())).await?;
    let (mut data, mut size) = (form.data(&[]), 0);
    loop {
        size += data.len() as u64;
        Code::EntityTooLarge
            .unless(size <= *sizes.end(), "the file is larger than the form's policy allows")?;
        call.endpoint.counts.received(data.len());
        digests.update(&data);
        writer.write(&data).await?;
        if form.is_whole {
            break;
        }
        data = form.data(&call.inflow.next().await?.ok_or_else(malformed)?);
    }
    Code::EntityTooSmall
        .unless(size >= *sizes.start(), "the file is smaller than the form's policy allows")?;
    // What follows the file, such as the button, means nothing.
    let mut after = 0;
    while let Some(more) = call.inflow.next().await? {
        after += more.len();
        if after > FIELDS_BYTES_MAX {
            return Err(malformed());
        }
    }
    let (name, sums, condition) = (call.name()?, digests.finish()?, Condition::default());
    let stored =
        writer.commit(|extent| Op::Put { name, data: sums.data(extent), details, condition }).await?;

    let (request, etag) = (&call.request, sums.etag().to_string());
    let answer = sums.answer().stored(&stored).with("location", location(call));
    let redirect =
        fields.get("success_action_redirect").or(fields.get("redirect")).filter(|url| !url.is_empty());
    Ok(match (redirect, fields.get("success_action_status").map(String::as_str)) {
        (Some(url), _) => {
            let (mark, bucket) = (if url.contains('?') { '&' } else { '?' }, &request.bucket);
            let (key, etag) = (encode(&request.key), encode(&etag));
            answer
                .status(303)
                .with("location", format_args!("{url}{mark}bucket={bucket}&key={key}&etag={etag}"))
        }
        (None, Some("201")) => {
            let mut xml = about(crate::xml::Xml::without_namespace("PostResponse"), request);
            xml.put("Location", location(call)).put("ETag", etag);
            Answer { text: xml.end(), ..answer }.status(201).fixed("content-type", "application/xml")
        }
        (None, Some("200")) => answer,
        (None, _) => answer.status(204),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_needs_a_condition_and_every_condition_holds() {
        let policy = br#"{"expiration": "1970-01-01T00:00:01Z", "conditions":
            [{"bucket": "b"}, ["starts-with", "$Key", "a/"], ["content-length-range", 1, "9"]]}"#;
        let check = |key: &str, more: &str, now_ms| {
            let fields =
                [("bucket", "b"), ("key", key), (more, "x")].map(|(name, value)| (name.into(), value.into()));
            check_policy(policy, &fields.into(), now_ms).map_err(|failure| failure.code)
        };
        assert_eq!(check("a/k", "x-ignore-this", 1000), Ok(1..=9));
        for refused in
            [check("a/k", "policy", 1001), check("b/k", "policy", 0), check("a/k", "content-type", 0)]
        {
            assert_eq!(refused, Err(Code::AccessDenied));
        }
    }
}
