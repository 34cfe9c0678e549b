//! Object lock. The leader enforces it.

use crate::answer::Answer;
use crate::bucket::set;
use crate::call::Call;
use crate::failure::{Code, Result};
use crate::time::{Iso, parse_iso};
use crate::write::change;
use crate::xml::{Node, Xml, malformed};
use s3_protocol::{Change, DefaultRetention, Error, LockMode, Retention, Setting, make};

const YEARS_MAX: i64 = 100;

pub(crate) fn mode_name(mode: LockMode) -> &'static str {
    if mode == LockMode::Governance { "GOVERNANCE" } else { "COMPLIANCE" }
}

pub(crate) fn parse_mode(text: &str) -> Option<LockMode> {
    [LockMode::Governance, LockMode::Compliance].into_iter().find(|mode| mode_name(*mode) == text)
}

pub(crate) fn hold_name(is_on: bool) -> &'static str {
    if is_on { "ON" } else { "OFF" }
}

pub(crate) fn check_lockable(call: &Call) -> Result<()> {
    if call.bucket()?.is_lockable { Ok(()) } else { Err(Error::NotLockable.into()) }
}

/// Of both, or of neither.
pub(crate) fn retention(
    call: &Call,
    mode: Option<LockMode>,
    until_ms: Option<u64>,
) -> Result<Option<Retention>> {
    Code::InvalidArgument
        .unless(mode.is_some() == until_ms.is_some(), "a retention needs a mode and a date")?;
    Code::InvalidArgument
        .unless(until_ms.is_none_or(|it| it > call.begun.now_ms), "a retention has to end in the future")?;
    Ok(mode.zip(until_ms).map(|(mode, until_ms)| make!(Retention { mode, until_ms })))
}

fn setting<T>(call: &Call, found: Option<T>) -> Result<T> {
    check_lockable(call)?;
    found.ok_or_else(|| Code::NoSuchObjectLockConfiguration.says("the version has no such lock"))
}

pub(crate) fn get_retention(call: &Call) -> Result<Answer> {
    let (retention, mut xml) = (setting(call, call.object()?.details.retention)?, Xml::new("Retention"));
    xml.put("Mode", mode_name(retention.mode)).put("RetainUntilDate", Iso(retention.until_ms));
    Ok(Answer::xml(xml))
}

pub(crate) async fn put_retention(call: &mut Call) -> Result<Answer> {
    let given = call.xml().await?;
    given.only(&["Mode", "RetainUntilDate"])?;
    check_lockable(call)?;
    call.asked.retention =
        retention(call, given.read("Mode", parse_mode)?, given.read("RetainUntilDate", parse_iso)?)?;
    drop(given);
    call.allow("PutObjectRetention")?;
    change(call, Change::Retention(call.asked.retention, call.bypasses_governance(call.target())?)).await
}

pub(crate) fn get_hold(call: &Call) -> Result<Answer> {
    let mut xml = Xml::new("LegalHold");
    xml.put("Status", hold_name(setting(call, call.object()?.details.legal_hold)?));
    Ok(Answer::xml(xml))
}

pub(crate) async fn put_hold(call: &mut Call) -> Result<Answer> {
    let is_on = call.xml().await?.only(&["Status"])?.either("Status", hold_name(true), hold_name(false))?;
    call.asked.legal_hold = Some(is_on);
    call.allow("PutObjectLegalHold")?;
    check_lockable(call)?;
    change(call, Change::LegalHold(is_on)).await
}

pub(crate) fn get_configuration(call: &Call) -> Result<Answer> {
    let (bucket, mut xml) = (call.bucket()?, Xml::new("ObjectLockConfiguration"));
    Code::ObjectLockConfigurationNotFoundError.unless(bucket.is_lockable, "the bucket has no object lock")?;
    xml.put("ObjectLockEnabled", "Enabled").each("Rule", bucket.default_retention, |xml, it| {
        let unit = if it.is_years { "Years" } else { "Days" };
        xml.nest("DefaultRetention", |xml| xml.put("Mode", mode_name(it.mode)).put(unit, it.count))
    });
    Ok(Answer::xml(xml))
}

fn default_retention(given: Node) -> Result<Option<DefaultRetention>> {
    if given.only(&["ObjectLockEnabled", "Rule"])?.needed("ObjectLockEnabled")? != "Enabled" {
        return Err(malformed("object lock can only be Enabled"));
    }
    let Some(rule) = given.child("Rule") else { return Ok(None) };
    let node = rule
        .only(&["DefaultRetention"])?
        .child("DefaultRetention")
        .unwrap_or(rule)
        .only(&["Mode", "Days", "Years"])?;
    let (mode, count, is_years) =
        match (node.read("Mode", parse_mode)?, node.value::<i64>("Days")?, node.value("Years")?) {
            (Some(mode), Some(days), None) => (mode, days, false),
            (Some(mode), None, Some(years)) => (mode, years, true),
            _ => return Err(malformed("a default retention needs Mode, and either Days or Years")),
        };
    let most = if is_years { YEARS_MAX } else { YEARS_MAX * 365 };
    Code::InvalidRetentionPeriod
        .unless((1..=most).contains(&count), "a default retention lasts from a day to 100 years")?;
    Ok(Some(make!(DefaultRetention { mode, count: count as u32, is_years })))
}

pub(crate) async fn put_configuration(call: &mut Call) -> Result<Answer> {
    let retention = default_retention(call.xml().await?)?;
    set(call, Setting::Lock(retention)).await
}
