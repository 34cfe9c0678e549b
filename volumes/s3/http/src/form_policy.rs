//! The POST policy, which limits what a browser's form may upload.

use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::form_data::Fields;
use crate::time::parse_iso;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

pub(crate) const ANY_SIZE: RangeInclusive<u64> = 0..=u64::MAX;
/// The fields that a policy need not name.
const EXEMPT_FIELDS: [&str; 4] = ["policy", "signature", "x-amz-signature", "awsaccesskeyid"];

struct FormPolicy<'a> {
    expires_ms: u64,
    sizes: RangeInclusive<u64>,
    conditions: Vec<FieldCondition<'a>>,
}

struct FieldCondition<'a> {
    operator: &'a str,
    /// The field's name, in lower case.
    field: String,
    value: &'a Value,
}

pub(crate) fn invalid() -> S3Error {
    ErrorCode::InvalidPolicyDocument
        .error("the form's policy needs an expiration and conditions as S3 defines them")
}

fn refused(why: &str, field: &str) -> S3Error {
    ErrorCode::AccessDenied.error(format!("the form's policy {why} the field {field}"))
}

fn parse_size(value: &Value) -> Result<u64> {
    match value {
        Value::String(text) => text.parse().map_err(|_| invalid()),
        _ => value.as_u64().ok_or_else(invalid),
    }
}

impl<'a> FormPolicy<'a> {
    fn parse(json: &'a Value) -> Result<Self> {
        let expiration = json.get("expiration").and_then(Value::as_str).ok_or_else(invalid)?;
        let expires_ms = parse_iso(expiration).ok_or_else(invalid)?;
        let conditions = json.get("conditions").and_then(Value::as_array).ok_or_else(invalid)?;

        let mut policy = Self { expires_ms, sizes: ANY_SIZE, conditions: Vec::new() };
        for condition in conditions {
            match condition {
                Value::Object(fields) if !fields.is_empty() => {
                    for (field, value) in fields {
                        policy.add_field_condition("eq", field, value);
                    }
                }
                Value::Array(terms) => policy.add_array_condition(terms)?,
                _ => return Err(invalid()),
            }
        }
        Ok(policy)
    }

    fn add_array_condition(&mut self, terms: &'a [Value]) -> Result<()> {
        match terms {
            [operator, min, max] if operator == "content-length-range" => {
                let min = parse_size(min)?.max(*self.sizes.start());
                let max = parse_size(max)?.min(*self.sizes.end());
                self.sizes = min..=max;
            }
            [Value::String(operator), Value::String(variable), value] => {
                let field = variable.strip_prefix('$').ok_or_else(invalid)?;
                self.add_field_condition(operator, field, value);
            }
            _ => return Err(invalid()),
        }
        Ok(())
    }

    fn add_field_condition(&mut self, operator: &'a str, field: &str, value: &'a Value) {
        self.conditions.push(FieldCondition { operator, field: field.to_ascii_lowercase(), value });
    }
}

impl FieldCondition<'_> {
    fn holds(&self, fields: &Fields) -> Result<bool> {
        let actual = fields.get(&self.field).map_or("", String::as_str);
        let expected = match self.value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };

        match self.operator.to_ascii_lowercase().as_str() {
            "eq" => Ok(actual == expected),
            // A browser goes by the last of several types, so each has to match.
            "starts-with" if self.field == "content-type" => {
                Ok(actual.split(',').all(|content_type| content_type.trim().starts_with(&expected)))
            }
            "starts-with" => Ok(actual.starts_with(&expected)),
            _ => Err(invalid()),
        }
    }
}

/// Checks the fields against the form's policy, and returns the file sizes that it allows.
pub fn check(policy: &[u8], fields: &Fields, now_ms: u64) -> Result<RangeInclusive<u64>> {
    let json: Value = serde_json::from_slice(policy).map_err(|_| invalid())?;
    let policy = FormPolicy::parse(&json)?;
    ensure(now_ms <= policy.expires_ms, ErrorCode::AccessDenied, "the form's policy has expired")?;

    let mut covered = BTreeSet::from(EXEMPT_FIELDS);
    for condition in &policy.conditions {
        if !condition.holds(fields)? {
            return Err(refused("wants another value in", &condition.field));
        }
        covered.insert(&condition.field);
    }

    for name in fields.keys() {
        let is_exempt = name.starts_with("x-ignore-") || name.starts_with("x-amz-checksum-");
        if !covered.contains(name.as_str()) && !is_exempt {
            return Err(refused("does not name", name));
        }
    }
    Ok(policy.sizes)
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
            super::check(policy, &fields.into(), now_ms).map_err(|error| error.code)
        };

        assert_eq!(check("a/k", "x-ignore-this", 1000), Ok(1..=9));
        for refused in
            [check("a/k", "policy", 1001), check("b/k", "policy", 0), check("a/k", "content-type", 0)]
        {
            assert_eq!(refused, Err(ErrorCode::AccessDenied));
        }
    }
}
