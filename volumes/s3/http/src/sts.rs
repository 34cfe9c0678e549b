//! STS's `AssumeRole`, which gives the caller a temporary key with at most its own rights. There are no roles.

use crate::checksum::Digests;
use crate::context::RequestContext;
use crate::credentials::Session;
use crate::endpoint::authenticate;
use crate::error::{ErrorCode, Result, S3Error, access_denied, ensure};
use crate::policy::Policy;
use crate::request::{header, parse_query};
use crate::response::Response;
use crate::time::Iso;
use crate::xml::{XmlWriter, replace_forbidden};
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use s3_protocol::{BeginRequest, Error};
use std::ops::RangeInclusive;

pub(crate) const OPERATION: &str = "AssumeRole";
const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";
const BODY_BYTES_MAX: usize = 64 << 10;
/// The limit on a policy without its white space. Its token then fits into the 8 KiB that proxies allow a header.
const POLICY_BYTES_MAX: usize = 4 << 10;
const DURATIONS_S: RangeInclusive<u64> = 900..=365 * 24 * 60 * 60;
const DEFAULT_DURATION_S: u64 = 3600;

/// The beginnings of the parameters that narrow nothing, and so can be left without effect. Any other is refused.
const LABELS: [&str; 7] =
    ["Version", "RoleArn", "RoleSessionName", "ExternalId", "SourceIdentity", "Tags", "TransitiveTagKeys"];

/// What the caller asks for.
struct SessionRequest {
    duration_s: u64,
    policy: Option<String>,
}

fn parse_duration(text: &str) -> Result<u64> {
    let duration_s = text.parse().ok().filter(|duration_s| DURATIONS_S.contains(duration_s));
    duration_s.ok_or_else(|| {
        ErrorCode::InvalidParameterValue.error("DurationSeconds has to be from 900 to 31,536,000")
    })
}

/// Validates a session policy, and returns it without white space.
fn parse_policy(text: &str) -> Result<String> {
    let malformed = |message| ErrorCode::MalformedPolicyDocument.error(message);
    let policy = Policy::parse_session(text).map_err(|error| malformed(error.message))?;
    policy.validate_session().map_err(|error| malformed(error.message))?;

    let compact = serde_json::from_str::<serde_json::Value>(text).map_err(|_| Error::Invalid)?.to_string();
    ensure(
        compact.len() <= POLICY_BYTES_MAX,
        ErrorCode::PackedPolicyTooLarge,
        "a session policy has at most 4 KiB",
    )?;
    Ok(compact)
}

impl SessionRequest {
    fn parse(parameters: &[(String, String)]) -> Result<Self> {
        let action = parameters.iter().find(|(name, _)| name == "Action").map(|(_, value)| value.as_str());
        ensure(action == Some(OPERATION), ErrorCode::InvalidAction, "the only action is AssumeRole")?;

        let mut request = Self { duration_s: DEFAULT_DURATION_S, policy: None };
        for (name, value) in parameters {
            match name.as_str() {
                "Action" => {}
                "DurationSeconds" => request.duration_s = parse_duration(value)?,
                "Policy" if request.policy.is_none() => request.policy = Some(parse_policy(value)?),
                // An empty list of policies comes in this form.
                "PolicyArns" if value.is_empty() => {}
                _ if LABELS.iter().any(|label| name.starts_with(label)) => {}
                _ => {
                    return Err(
                        ErrorCode::InvalidParameterValue.error(format!("{name} is not supported here"))
                    );
                }
            }
        }
        Ok(request)
    }
}

/// Reads the parameters of the query and the body, and verifies the signature, which covers both.
async fn receive_parameters(ctx: &mut RequestContext) -> Result<Vec<(String, String)>> {
    let digests = Digests::from_headers(&ctx.request, None)?;
    let body = ctx.read_body(digests, BODY_BYTES_MAX).await?;

    let text =
        str::from_utf8(&body).map_err(|_| ErrorCode::InvalidParameterValue.error("the body is not UTF-8"))?;
    let mut parameters = parse_query(text)?;
    parameters.extend(ctx.request.query.iter().cloned());

    // Unlike S3's clients, those of STS sign the body's hash without sending it.
    let (name, value) = header("x-amz-content-sha256", &hex::encode(digest(&SHA256, &body)))?;
    ctx.request.headers.entry(name).or_insert(value);
    authenticate(ctx, BeginRequest::default()).await?;
    Ok(parameters)
}

fn new_access_key_id() -> Result<String> {
    let random: [u8; 8] = generate(&SystemRandom::new()).map_err(|_| Error::Io)?.expose();
    Ok(format!("ASIA{}", hex::encode_upper(random)))
}

pub(crate) async fn assume_role(ctx: &mut RequestContext) -> Result<Response> {
    let request = SessionRequest::parse(&receive_parameters(ctx).await?)?;
    let signer = ctx.signer.as_ref().ok_or_else(access_denied)?;
    // Version 2 does not cover the body, so an overheard signature could be traded for a key.
    ensure(signer.is_v4, ErrorCode::AccessDenied, "AssumeRole needs a signature of version 4")?;
    ensure(signer.session.is_none(), ErrorCode::AccessDenied, "a temporary key cannot assume a role")?;

    let session = Session {
        access_key: new_access_key_id()?,
        expires_ms: (ctx.begin_reply.now_ms / 1000 + request.duration_s) * 1000,
        policy: request.policy,
    };
    let issued = session.issue(&signer.key);

    let mut xml = XmlWriter::in_namespace("AssumeRoleResponse", NAMESPACE);
    xml.open("AssumeRoleResult").open("Credentials");
    xml.element("AccessKeyId", &session.access_key);
    xml.element("SecretAccessKey", issued.secret);
    xml.element("SessionToken", issued.token);
    xml.element("Expiration", Iso(session.expires_ms));
    xml.close("Credentials").open("AssumedRoleUser");
    xml.element("Arn", format_args!("arn:aws:iam:::user/{}", signer.key.user));
    xml.element("AssumedRoleId", &session.access_key);
    xml.close("AssumedRoleUser").close("AssumeRoleResult");
    xml.open("ResponseMetadata").element("RequestId", &ctx.id).close("ResponseMetadata");
    Ok(Response::xml(xml))
}

/// STS's errors have a form of their own.
pub(crate) fn error_response(error: &S3Error, request_id: &str) -> Response {
    let status = error.code.status();

    let mut xml = XmlWriter::in_namespace("ErrorResponse", NAMESPACE);
    xml.open("Error");
    xml.element("Type", if status.is_server_error() { "Receiver" } else { "Sender" });
    xml.element("Code", error.code.name());
    xml.element("Message", replace_forbidden(&error.message));
    xml.close("Error").element("RequestId", request_id);
    Response::xml(xml).status(status)
}
