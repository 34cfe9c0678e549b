//! Translates lifecycle rules from XML into the form that the leader runs.

use crate::bucket::{apply_setting, get_document, serialize_document, set_document};
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::response::Response;
use crate::tags;
use crate::time::parse_iso;
use crate::xml::{Element, malformed};
use s3_protocol::{BucketSetting, DAY_MS, RULES_MAX, Rule};
use std::collections::BTreeSet;

const DOCUMENT: &str = "lifecycle";
/// The name of a header, and of the document that stores it. It concerns only transitions, but Terraform waits until it
/// reads the value back.
pub(crate) const MINIMUM_SIZE: &str = "x-amz-transition-default-minimum-object-size";
const DEFAULT_MINIMUM_SIZE: &str = "all_storage_classes_128K";
const MINIMUM_SIZES: [&str; 2] = [DEFAULT_MINIMUM_SIZE, "varies_by_storage_class"];
const ID_BYTES_MAX: usize = 255;

fn parse_days(element: &Element, name: &str) -> Result<Option<u32>> {
    match element.value::<i32>(name)? {
        None => Ok(None),
        Some(days) if days > 0 => Ok(Some(days.unsigned_abs())),
        Some(_) => Err(ErrorCode::InvalidArgument.error(format!("{name} has to be above 0"))),
    }
}

/// Finds the element whose children select a rule's objects: `And`, `Filter`, or in the old form the rule itself.
///
/// It is strict, since anything that was overlooked in a filter would delete more than was meant.
fn find_filter(rule: &Element) -> Result<&Element> {
    let Some(mut filter) = rule.child("Filter") else { return Ok(rule) };
    if rule.child("Prefix").is_some() {
        return Err(malformed("a rule has both Prefix and Filter"));
    }

    if let Some(and) = filter.child("And") {
        filter.check_children(&["And"])?;
        filter = and;
    }

    if filter.children.is_empty() && !filter.text.trim().is_empty() {
        return Err(malformed("a filter has text of its own"));
    }
    filter.check_children(&["Prefix", "Tag*", "ObjectSizeGreaterThan", "ObjectSizeLessThan"])?;
    Ok(filter)
}

fn read_filter(filter: &Element, rule: &mut Rule) -> Result<()> {
    if let Some(prefix) = filter.child("Prefix") {
        prefix.check_children(&[])?;
        rule.prefix = prefix.text.clone();
    }

    rule.tags = tags::from_children(filter, tags::OBJECT_TAGS_MAX)?;
    rule.size_above = filter.value("ObjectSizeGreaterThan")?;
    rule.size_below = filter.value("ObjectSizeLessThan")?;
    Ok(())
}

fn read_expiration(expiration: &Element, rule: &mut Rule) -> Result<()> {
    expiration.check_children(&["Days", "Date", "ExpiredObjectDeleteMarker"])?;
    rule.expire_days = parse_days(expiration, "Days")?;
    rule.expire_at_ms = expiration.parse_child("Date", parse_iso)?;
    rule.removes_lone_markers = expiration.value("ExpiredObjectDeleteMarker")?.unwrap_or(false);

    if let Some(date_ms) = rule.expire_at_ms {
        ensure(date_ms % DAY_MS == 0, ErrorCode::InvalidArgument, "Date has to be at midnight, UTC")?;
        if rule.expire_days.is_some() {
            return Err(malformed("an expiration has both Days and Date"));
        }
    }
    Ok(())
}

fn read_actions(element: &Element, rule: &mut Rule) -> Result<()> {
    if let Some(expiration) = element.child("Expiration") {
        read_expiration(expiration, rule)?;
    }

    if let Some(noncurrent) = element.child("NoncurrentVersionExpiration") {
        noncurrent.check_children(&["NoncurrentDays", "NewerNoncurrentVersions"])?;
        rule.old_kept = noncurrent.value("NewerNoncurrentVersions")?.unwrap_or(0);

        // As with MinIO, a rule may keep a number of versions whatever their age.
        if rule.old_kept == 0 {
            noncurrent.required("NoncurrentDays")?;
        }
        rule.old_days = Some(parse_days(noncurrent, "NoncurrentDays")?.unwrap_or(0));
    }

    if let Some(abort) = element.child("AbortIncompleteMultipartUpload") {
        abort.check_children(&["DaysAfterInitiation"])?;
        abort.required("DaysAfterInitiation")?;
        rule.abort_days = parse_days(abort, "DaysAfterInitiation")?;
    }
    Ok(())
}

fn parse_rule(element: &Element) -> Result<Rule> {
    if element.children.iter().any(|child| child.name.ends_with("Transition")) {
        return Err(S3Error::not_implemented("a transition to another storage class"));
    }
    element.check_children(&[
        "ID",
        "Status",
        "Prefix",
        "Filter",
        "Expiration",
        "NoncurrentVersionExpiration",
        "AbortIncompleteMultipartUpload",
    ])?;

    let mut rule = Rule { id: element.required("ID")?.to_owned(), ..Rule::default() };
    read_filter(find_filter(element)?, &mut rule)?;
    read_actions(element, &mut rule)?;

    let filters_by_tag_or_size =
        !rule.tags.is_empty() || rule.size_above.is_some() || rule.size_below.is_some();
    if filters_by_tag_or_size && (rule.abort_days.is_some() || rule.removes_lone_markers) {
        return Err(ErrorCode::InvalidRequest.error("uploads and delete markers have no tags and no size"));
    }

    let has_action =
        element.child("Expiration").is_some() || rule.old_days.is_some() || rule.abort_days.is_some();
    ensure(has_action, ErrorCode::InvalidRequest, "a rule has no action")?;
    Ok(rule)
}

fn assign_missing_ids(rules: &mut [Element]) {
    let used_ids: BTreeSet<String> =
        rules.iter().filter_map(|rule| rule.text("ID").map(str::to_owned)).collect();
    let free_ids = (1..).map(|number| format!("rule-{number}")).filter(|id| !used_ids.contains(id));
    let unnamed_rules = rules.iter_mut().filter(|rule| rule.text("ID").is_none_or(str::is_empty));

    for (rule, id) in unnamed_rules.zip(free_ids) {
        rule.children.retain(|child| child.name != "ID");
        rule.children.insert(0, Element::leaf("ID", id));
    }
}

/// Validates all rules, and returns the enabled ones. Rules without an id get one in the configuration.
pub fn parse(configuration: &mut Element) -> Result<Vec<Rule>> {
    configuration.check_children(&["Rule*"])?;
    if !(1..=RULES_MAX).contains(&configuration.children.len()) {
        return Err(malformed("there have to be 1 to 1,000 rules"));
    }
    assign_missing_ids(&mut configuration.children);

    let mut ids = BTreeSet::new();
    let mut enabled_rules = Vec::new();
    for element in &configuration.children {
        let rule = parse_rule(element)?;
        let is_enabled = element.switch("Status", "Enabled", "Disabled")?;

        if rule.id.len() > ID_BYTES_MAX || !ids.insert(rule.id.clone()) {
            return Err(ErrorCode::InvalidArgument.error("a rule's ID is too long, or is that of another"));
        }
        if is_enabled {
            enabled_rules.push(rule);
        }
    }
    Ok(enabled_rules)
}

pub(crate) async fn put(ctx: &mut RequestContext) -> Result<Response> {
    let mut configuration = ctx.read_xml().await?;
    let rules = parse(&mut configuration)?;
    let text = serialize_document("LifecycleConfiguration", configuration)?;
    let minimum = ctx.request.header(MINIMUM_SIZE).filter(|value| MINIMUM_SIZES.contains(value));

    apply_setting(ctx, BucketSetting::Lifecycle { rules, name: DOCUMENT.to_owned(), text: Some(text) })
        .await?;
    set_document(ctx, MINIMUM_SIZE, minimum.map(str::to_owned)).await?;
    Ok(Response::ok().header(MINIMUM_SIZE, minimum.unwrap_or(DEFAULT_MINIMUM_SIZE)))
}

pub(crate) fn get(ctx: &RequestContext) -> Result<Response> {
    let minimum = ctx.begin_reply.document(MINIMUM_SIZE).unwrap_or(DEFAULT_MINIMUM_SIZE);
    let response = get_document(ctx, DOCUMENT, ErrorCode::NoSuchLifecycleConfiguration)?;
    Ok(response.header(MINIMUM_SIZE, minimum))
}

pub(crate) async fn delete(ctx: &RequestContext) -> Result<Response> {
    let no_rules = BucketSetting::Lifecycle { rules: Vec::new(), name: DOCUMENT.to_owned(), text: None };
    apply_setting(ctx, no_rules).await?;
    Ok(Response::no_content())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(filter: &str) -> Result<Vec<Rule>> {
        let rule = "<Status>Enabled</Status><Expiration><Days>3</Days></Expiration>";
        parse(&mut Element::parse(format!("<L><Rule>{rule}{filter}</Rule></L>").as_bytes())?)
    }

    #[test]
    fn all_of_a_filter_reaches_the_leader_or_the_rule_is_refused() {
        let and = "<And><Prefix>a/</Prefix><Tag><Key>k</Key><Value>v</Value></Tag><ObjectSizeLessThan>9</ObjectSizeLessThan></And>";
        let tags = vec![("k".into(), "v".into())];
        let rule = Rule {
            id: "rule-1".into(),
            prefix: "a/".into(),
            tags,
            size_below: Some(9),
            expire_days: Some(3),
            ..Rule::default()
        };
        assert_eq!(read(&format!("<Filter>{and}</Filter>")), Ok(vec![rule]));

        for filter in [
            "<Suffix>a</Suffix>",
            "a/",
            "<Prefix>a</Prefix><Prefix>b</Prefix>",
            &format!("<Prefix>b</Prefix>{and}"),
        ] {
            assert_eq!(
                read(&format!("<Filter>{filter}</Filter>")).unwrap_err().code,
                ErrorCode::MalformedXML,
                "{filter}"
            );
        }
        assert_eq!(read("<Transition/>").unwrap_err().code, ErrorCode::NotImplemented);
    }
}
