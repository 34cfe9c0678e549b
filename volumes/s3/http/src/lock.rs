//! The settings of object lock. The leader enforces them.

use crate::bucket::apply_setting;
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::response::Response;
use crate::time::{Iso, parse_iso};
use crate::write::update_object;
use crate::xml::{Element, XmlWriter, malformed};
use s3_protocol::{BucketSetting, DefaultRetention, Error, LockMode, Retention, VersionChange};

const YEARS_MAX: i64 = 100;
const DAYS_MAX: i64 = YEARS_MAX * 365;

pub(crate) fn mode_name(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Governance => "GOVERNANCE",
        LockMode::Compliance => "COMPLIANCE",
    }
}

pub(crate) fn parse_mode(text: &str) -> Option<LockMode> {
    [LockMode::Governance, LockMode::Compliance].into_iter().find(|mode| mode_name(*mode) == text)
}

pub(crate) fn hold_name(is_on: bool) -> &'static str {
    if is_on { "ON" } else { "OFF" }
}

pub(crate) fn parse_hold(text: &str) -> Option<bool> {
    match text {
        "ON" => Some(true),
        "OFF" => Some(false),
        _ => None,
    }
}

pub(crate) fn check_lockable(ctx: &RequestContext) -> Result<()> {
    if ctx.bucket()?.is_lockable { Ok(()) } else { Err(Error::NotLockable.into()) }
}

/// A request has to give both a mode and a date, or neither.
pub(crate) fn validate_retention(
    ctx: &RequestContext,
    mode: Option<LockMode>,
    until_ms: Option<u64>,
) -> Result<Option<Retention>> {
    match (mode, until_ms) {
        (None, None) => Ok(None),
        (Some(mode), Some(until_ms)) if until_ms > ctx.begin_reply.now_ms => {
            Ok(Some(Retention { mode, until_ms }))
        }
        (Some(_), Some(_)) => Err(ErrorCode::InvalidArgument.error("a retention has to end in the future")),
        _ => Err(ErrorCode::InvalidArgument.error("a retention needs a mode and a date")),
    }
}

fn no_such_lock() -> S3Error {
    ErrorCode::NoSuchObjectLockConfiguration.error("the version has no such lock")
}

pub(crate) fn get_retention(ctx: &RequestContext) -> Result<Response> {
    let object = ctx.object()?;
    check_lockable(ctx)?;
    let retention = object.details.retention.ok_or_else(no_such_lock)?;

    let mut xml = XmlWriter::new("Retention");
    xml.element("Mode", mode_name(retention.mode));
    xml.element("RetainUntilDate", Iso(retention.until_ms));
    Ok(Response::xml(xml))
}

pub(crate) async fn put_retention(ctx: &mut RequestContext) -> Result<Response> {
    let body = ctx.read_xml().await?;
    body.check_children(&["Mode", "RetainUntilDate"])?;
    check_lockable(ctx)?;

    let mode = body.parse_child("Mode", parse_mode)?;
    let until_ms = body.parse_child("RetainUntilDate", parse_iso)?;
    let retention = validate_retention(ctx, mode, until_ms)?;
    drop(body);

    ctx.requested.retention = retention;
    ctx.authorize("PutObjectRetention")?;
    let bypasses_governance = ctx.bypasses_governance(ctx.target())?;

    update_object(ctx, VersionChange::Retention(retention, bypasses_governance)).await
}

pub(crate) fn get_hold(ctx: &RequestContext) -> Result<Response> {
    let object = ctx.object()?;
    check_lockable(ctx)?;
    let is_on = object.details.legal_hold.ok_or_else(no_such_lock)?;

    let mut xml = XmlWriter::new("LegalHold");
    xml.element("Status", hold_name(is_on));
    Ok(Response::xml(xml))
}

pub(crate) async fn put_hold(ctx: &mut RequestContext) -> Result<Response> {
    let body = ctx.read_xml().await?;
    body.check_children(&["Status"])?;
    let is_on = body.switch("Status", "ON", "OFF")?;
    drop(body);

    ctx.requested.legal_hold = Some(is_on);
    ctx.authorize("PutObjectLegalHold")?;
    check_lockable(ctx)?;

    update_object(ctx, VersionChange::LegalHold(is_on)).await
}

pub(crate) fn get_configuration(ctx: &RequestContext) -> Result<Response> {
    let bucket = ctx.bucket()?;
    ensure(
        bucket.is_lockable,
        ErrorCode::ObjectLockConfigurationNotFoundError,
        "the bucket has no object lock",
    )?;

    let mut xml = XmlWriter::new("ObjectLockConfiguration");
    xml.element("ObjectLockEnabled", "Enabled");
    if let Some(retention) = bucket.default_retention {
        let unit = if retention.is_years { "Years" } else { "Days" };
        xml.open("Rule").open("DefaultRetention");
        xml.element("Mode", mode_name(retention.mode));
        xml.element(unit, retention.count);
        xml.close("DefaultRetention").close("Rule");
    }
    Ok(Response::xml(xml))
}

fn parse_default_retention(rule: &Element) -> Result<DefaultRetention> {
    let incomplete = || malformed("a default retention needs Mode, and either Days or Years");

    rule.check_children(&["DefaultRetention"])?;
    let retention = rule.child("DefaultRetention").ok_or_else(incomplete)?;
    retention.check_children(&["Mode", "Days", "Years"])?;

    let mode = retention.parse_child("Mode", parse_mode)?;
    let days = retention.value::<i64>("Days")?;
    let years = retention.value::<i64>("Years")?;
    let mode = mode.ok_or_else(incomplete)?;
    let count = days.xor(years).ok_or_else(incomplete)?;

    let is_years = years.is_some();
    let limit = if is_years { YEARS_MAX } else { DAYS_MAX };
    ensure(
        (1..=limit).contains(&count),
        ErrorCode::InvalidRetentionPeriod,
        "a default retention lasts from a day to 100 years",
    )?;
    Ok(DefaultRetention { mode, count: count as u32, is_years })
}

pub(crate) async fn put_configuration(ctx: &mut RequestContext) -> Result<Response> {
    let configuration = ctx.read_xml().await?;
    configuration.check_children(&["ObjectLockEnabled", "Rule"])?;
    if configuration.required("ObjectLockEnabled")? != "Enabled" {
        return Err(malformed("object lock can only be Enabled"));
    }
    let retention = configuration.child("Rule").map(parse_default_retention).transpose()?;
    drop(configuration);

    apply_setting(ctx, BucketSetting::Lock(retention)).await?;
    Ok(Response::ok())
}
