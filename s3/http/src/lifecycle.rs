//! Lifecycle rules, from XML into what the leader runs.

use crate::answer::Answer;
use crate::bucket::{document, kept, set, set_document};
use crate::call::Call;
use crate::failure::{Code, Failure, Result};
use crate::tags;
use crate::time::parse_iso;
use crate::xml::{Node, malformed};
use s3_protocol::{DAY_MS, RULES_MAX, Rule, Setting, make};
use std::collections::BTreeSet;

const DOCUMENT: &str = "lifecycle";
/// A header, and the document that keeps it. It concerns only transitions, but Terraform waits until it comes back.
pub(crate) const MINIMUM_SIZE: &str = "x-amz-transition-default-minimum-object-size";
const DEFAULT_MINIMUM_SIZE: &str = "all_storage_classes_128K";
const MINIMUM_SIZES: [&str; 2] = [DEFAULT_MINIMUM_SIZE, "varies_by_storage_class"];
const ID_BYTES_MAX: usize = 255;

fn positive(node: &Node, name: &str) -> Result<Option<u32>> {
    let invalid = || Code::InvalidArgument.says(format!("{name} has to be above 0"));
    node.value::<i32>(name)?
        .map(|count| u32::try_from(count).ok().filter(|it| *it > 0).ok_or_else(invalid))
        .transpose()
}

fn needed(node: &Node, name: &str) -> Result<Option<u32>> {
    node.needed(name).and_then(|_| positive(node, name))
}

/// The rule, and whether it is enabled.
fn rule(node: &Node) -> Result<(Rule, bool)> {
    if node.children.iter().any(|child| child.name.ends_with("Transition")) {
        return Err(Failure::not_implemented("a transition to another storage class"));
    }
    node.only(&[
        "ID",
        "Status",
        "Prefix",
        "Filter",
        "Expiration",
        "NoncurrentVersionExpiration",
        "AbortIncompleteMultipartUpload",
    ])?;
    let mut rule = make!(Rule { id: node.needed("ID")?.to_owned() });
    // Anything that was overlooked in a filter would delete more than was meant.
    let filter = match (node.child("Filter"), node.child("Prefix")) {
        (Some(_), Some(_)) => return Err(malformed("a rule has both Prefix and Filter")),
        (Some(filter), None) => {
            let inner = filter.child("And").map_or(Ok(filter), |and| filter.only(&["And"]).map(|_| and))?;
            if inner.children.is_empty() && !inner.text.trim().is_empty() {
                return Err(malformed("a filter has text of its own"));
            }
            inner.only(&["Prefix", "Tag*", "ObjectSizeGreaterThan", "ObjectSizeLessThan"])?
        }
        (None, _) => node,
    };
    filter.child("Prefix").map(|prefix| prefix.only(&[])).transpose()?;
    rule.prefix = filter.text("Prefix").unwrap_or_default().to_owned();
    rule.tags = tags::within(filter, tags::OBJECT_TAGS_MAX)?;
    (rule.size_above, rule.size_below) =
        (filter.value("ObjectSizeGreaterThan")?, filter.value("ObjectSizeLessThan")?);
    if let Some(expiration) = node.child("Expiration") {
        expiration.only(&["Days", "Date", "ExpiredObjectDeleteMarker"])?;
        rule.expire_days = positive(expiration, "Days")?;
        rule.expire_at_ms = expiration.read("Date", parse_iso)?;
        rule.removes_lone_markers = expiration.value("ExpiredObjectDeleteMarker")?.unwrap_or(false);
        Code::InvalidArgument
            .unless(rule.expire_at_ms.is_none_or(|at| at % DAY_MS == 0), "Date has to be at midnight, UTC")?;
        if rule.expire_days.is_some() && rule.expire_at_ms.is_some() {
            return Err(malformed("an expiration has both Days and Date"));
        }
    }
    if let Some(old) = node.child("NoncurrentVersionExpiration") {
        rule.old_days = needed(old.only(&["NoncurrentDays", "NewerNoncurrentVersions"])?, "NoncurrentDays")?;
        rule.old_kept = old.value("NewerNoncurrentVersions")?.unwrap_or(0);
    }
    if let Some(abort) = node.child("AbortIncompleteMultipartUpload") {
        rule.abort_days = needed(abort.only(&["DaysAfterInitiation"])?, "DaysAfterInitiation")?;
    }
    let is_by_prefix = rule.tags.is_empty() && rule.size_above.or(rule.size_below).is_none();
    let needs_prefix = rule.abort_days.is_some() || rule.removes_lone_markers;
    Code::InvalidRequest
        .unless(is_by_prefix || !needs_prefix, "uploads and delete markers have no tags and no size")?;
    let acts = node.child("Expiration").is_some() || rule.old_days.or(rule.abort_days).is_some();
    Code::InvalidRequest.unless(acts, "a rule has no action")?;
    Ok((rule, node.either("Status", "Enabled", "Disabled")?))
}

/// The rules that are enabled. Those without an id get one.
pub fn parse(node: &mut Node) -> Result<Vec<Rule>> {
    if !(1..=RULES_MAX).contains(&node.only(&["Rule*"])?.children.len()) {
        return Err(malformed("there have to be 1 to 1,000 rules"));
    }
    let given: BTreeSet<String> =
        node.children.iter().filter_map(|rule| rule.text("ID").map(str::to_owned)).collect();
    let mut free = (1..).map(|number| format!("rule-{number}")).filter(|id| !given.contains(id));
    let (mut ids, mut rules) = (BTreeSet::new(), Vec::new());
    for child in &mut node.children {
        if child.text("ID").is_none_or(str::is_empty) {
            child.children.retain(|field| field.name != "ID");
            child.children.insert(0, Node::leaf("ID", free.next().unwrap_or_default()));
        }
        let (rule, is_enabled) = rule(child)?;
        let is_fit = rule.id.len() <= ID_BYTES_MAX && ids.insert(rule.id.clone());
        Code::InvalidArgument.unless(is_fit, "a rule's ID is too long, or is that of another")?;
        rules.extend(is_enabled.then_some(rule));
    }
    Ok(rules)
}

pub(crate) async fn put(call: &mut Call) -> Result<Answer> {
    let mut given = call.xml().await?;
    let rules = parse(&mut given)?;
    let text = Some(kept("LifecycleConfiguration", given)?);
    let minimum = call.request.header(MINIMUM_SIZE).filter(|value| MINIMUM_SIZES.contains(value));

    set(call, Setting::Lifecycle { rules, name: DOCUMENT.to_owned(), text }).await?;
    let answer = set_document(call, MINIMUM_SIZE, minimum.map(str::to_owned)).await?;
    Ok(answer.with(MINIMUM_SIZE, minimum.unwrap_or(DEFAULT_MINIMUM_SIZE)))
}

pub(crate) fn get(call: &Call) -> Result<Answer> {
    let minimum = call.begun.document(MINIMUM_SIZE).unwrap_or(DEFAULT_MINIMUM_SIZE);
    Ok(document(call, DOCUMENT, Code::NoSuchLifecycleConfiguration)?.with(MINIMUM_SIZE, minimum))
}

pub(crate) async fn delete(call: &Call) -> Result<Answer> {
    Ok(set(call, Setting::Lifecycle { rules: Vec::new(), name: DOCUMENT.to_owned(), text: None })
        .await?
        .status(204))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(filter: &str) -> Result<Vec<Rule>> {
        let rule = "<Status>Enabled</Status><Expiration><Days>3</Days></Expiration>";
        parse(&mut Node::parse(format!("<L><Rule>{rule}{filter}</Rule></L>").as_bytes())?)
    }

    #[test]
    fn all_of_a_filter_reaches_the_leader_or_the_rule_is_refused() {
        let and = "<And><Prefix>a/</Prefix><Tag><Key>k</Key><Value>v</Value></Tag><ObjectSizeLessThan>9</ObjectSizeLessThan></And>";
        let tags = vec![("k".into(), "v".into())];
        let rule = make!(Rule {
            id: "rule-1".into(),
            prefix: "a/".into(),
            tags,
            size_below: Some(9),
            expire_days: Some(3)
        });
        assert_eq!(read(&format!("<Filter>{and}</Filter>")), Ok(vec![rule]));
        for filter in [
            "<Suffix>a</Suffix>",
            "a/",
            "<Prefix>a</Prefix><Prefix>b</Prefix>",
            &format!("<Prefix>b</Prefix>{and}"),
        ] {
            assert_eq!(
                read(&format!("<Filter>{filter}</Filter>")).unwrap_err().code,
                Code::MalformedXML,
                "{filter}"
            );
        }
        assert_eq!(read("<Transition/>").unwrap_err().code, Code::NotImplemented);
    }
}
