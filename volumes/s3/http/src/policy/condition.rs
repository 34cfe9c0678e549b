//! The conditions of a policy's statements: their keys and operators.

use super::pattern::{Pattern, wildcard_match};
use super::{AccessRequest, NamedVersion, malformed, parse_strings, principal_user};
use crate::error::Result;
use crate::time::parse_iso;
use ipnet::IpNet;
use serde_json::Value;
use std::cmp::Ordering;
use std::net::IpAddr;

/// A network with a shorter prefix is so large that it counts as public.
const PRIVATE_PREFIX_BITS_MIN: u8 = 8;

/// The property of a request that a condition tests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConditionKey {
    SourceIp,
    SecureTransport,
    Time,
    User,
    UserArn,
    SignatureVersion,
    AuthType,
    Header(String),
    CopySource,
    Parameter(String),
    Version,
    ExistingTag(String),
    RequestTag(String),
    RequestTagKeys,
    LockMode,
    LockUntil,
    LockDays,
    LegalHold,
}

impl ConditionKey {
    fn parse(key: &str) -> Option<Self> {
        // The name of a tag is case-sensitive, and the rest of a key is not.
        let (name, tag) = key.split_once('/').unwrap_or((key, ""));
        let name = name.to_ascii_lowercase();

        if !tag.is_empty() {
            return match name.as_str() {
                "s3:existingobjecttag" => Some(Self::ExistingTag(tag.into())),
                "s3:requestobjecttag" => Some(Self::RequestTag(tag.into())),
                _ => None,
            };
        }

        match name.split_once(':')? {
            ("aws", name) => Self::parse_global(name),
            ("s3", name) => Self::parse_s3(name),
            _ => None,
        }
    }

    fn parse_global(name: &str) -> Option<Self> {
        Some(match name {
            "sourceip" => Self::SourceIp,
            "securetransport" => Self::SecureTransport,
            "currenttime" | "epochtime" => Self::Time,
            "username" | "userid" => Self::User,
            "principalarn" => Self::UserArn,
            "referer" => Self::Header(name.into()),
            "useragent" => Self::Header("user-agent".into()),
            _ => return None,
        })
    }

    fn parse_s3(name: &str) -> Option<Self> {
        Some(match name {
            "signatureversion" => Self::SignatureVersion,
            "authtype" => Self::AuthType,
            "prefix" | "delimiter" | "max-keys" => Self::Parameter(name.into()),
            "versionid" => Self::Version,
            "requestobjecttagkeys" => Self::RequestTagKeys,
            "object-lock-mode" => Self::LockMode,
            "object-lock-retain-until-date" => Self::LockUntil,
            "object-lock-remaining-retention-days" => Self::LockDays,
            "object-lock-legal-hold" => Self::LegalHold,
            "x-amz-copy-source" => Self::CopySource,
            "if-match"
            | "if-none-match"
            | "x-amz-acl"
            | "x-amz-metadata-directive"
            | "x-amz-storage-class"
            | "x-amz-content-sha256"
            | "x-amz-server-side-encryption"
            | "x-amz-server-side-encryption-customer-algorithm" => Self::Header(name.into()),
            _ => return None,
        })
    }
}

/// How the request's value has to compare with the policy's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Comparison {
    Equal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Comparison {
    fn parse(name: &str) -> Option<Self> {
        match name {
            "Equals" | "NotEquals" => Some(Self::Equal),
            "LessThan" => Some(Self::Less),
            "LessThanEquals" => Some(Self::LessOrEqual),
            "GreaterThan" => Some(Self::Greater),
            "GreaterThanEquals" => Some(Self::GreaterOrEqual),
            _ => None,
        }
    }

    fn accepts(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::Less => ordering.is_lt(),
            Self::LessOrEqual => ordering.is_le(),
            Self::Greater => ordering.is_gt(),
            Self::GreaterOrEqual => ordering.is_ge(),
        }
    }
}

/// A condition's operator, without its negation, quantifier and `IfExists`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operator {
    Equals,
    EqualsIgnoreCase,
    Like,
    Numeric(Comparison),
    Date(Comparison),
    Bool,
    IpAddress,
    Null,
}

impl Operator {
    fn parse(name: &str) -> Option<Self> {
        if let Some(comparison) = name.strip_prefix("Numeric") {
            return Comparison::parse(comparison).map(Self::Numeric);
        }
        if let Some(comparison) = name.strip_prefix("Date") {
            return Comparison::parse(comparison).map(Self::Date);
        }

        match name {
            "StringEquals" | "StringNotEquals" => Some(Self::Equals),
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => Some(Self::EqualsIgnoreCase),
            "StringLike" | "StringNotLike" | "ArnLike" | "ArnNotLike" | "ArnEquals" | "ArnNotEquals" => {
                Some(Self::Like)
            }
            "IpAddress" | "NotIpAddress" => Some(Self::IpAddress),
            "Bool" => Some(Self::Bool),
            "Null" => Some(Self::Null),
            _ => None,
        }
    }

    /// Returns `None` if one of the values is not of the operator's type.
    fn apply(self, actual: &str, expected: &str) -> Option<bool> {
        Some(match self {
            Self::Equals => actual == expected,
            Self::EqualsIgnoreCase => actual.to_lowercase() == expected.to_lowercase(),
            Self::Like => wildcard_match(expected, actual),
            Self::Numeric(comparison) => {
                let actual: f64 = actual.parse().ok()?;
                let expected: f64 = expected.parse().ok()?;
                comparison.accepts(actual.partial_cmp(&expected)?)
            }
            Self::Date(comparison) => {
                comparison.accepts(parse_date_ms(actual)?.cmp(&parse_date_ms(expected)?))
            }
            Self::Bool | Self::Null => parse_bool(actual)? == parse_bool(expected)?,
            Self::IpAddress => parse_network(expected)?.contains(&parse_network(actual)?.addr()),
        })
    }
}

fn parse_bool(text: &str) -> Option<bool> {
    text.to_ascii_lowercase().parse().ok()
}

/// Parses seconds since 1970, a time in ISO 8601, or a date alone.
fn parse_date_ms(text: &str) -> Option<u64> {
    if let Ok(seconds) = text.parse::<u64>() {
        return seconds.checked_mul(1000);
    }
    parse_iso(text).or_else(|| parse_iso(&format!("{text}T00:00:00Z")))
}

/// Parses `ADDRESS/BITS` or a single address. The standard library reads the address, as it refuses ambiguous leading zeros.
fn parse_network(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, bits)) => IpNet::new(address.parse().ok()?, bits.parse().ok()?).ok(),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    }
}

/// Which of the request's values have to pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Quantifier {
    /// Every value has to pass, so the condition also holds if there is none.
    All,
    Any,
}

#[derive(Debug)]
pub(super) struct Condition {
    /// The key as the policy spells it, for messages.
    pub key_name: String,
    pub key: ConditionKey,
    operator: Operator,
    is_negated: bool,
    quantifier: Quantifier,
    /// With `IfExists`, the condition holds for a request that lacks the key.
    if_exists: bool,
    values: Vec<String>,
}

impl Condition {
    /// The operator's name has the form `[QUANTIFIER:]OPERATOR[IfExists]`.
    pub fn parse(operator_name: &str, key_name: &str, values: &Value) -> Result<Self> {
        let unknown_operator = || malformed(format_args!("the operator {operator_name} is not known"));

        let (quantifier, name) = operator_name.split_once(':').unwrap_or(("", operator_name));
        let if_exists = name.ends_with("IfExists");
        let name = name.strip_suffix("IfExists").unwrap_or(name);
        let operator = Operator::parse(name).ok_or_else(unknown_operator)?;
        let is_negated = name.contains("Not");
        let quantifier = match quantifier {
            "ForAllValues" => Quantifier::All,
            "ForAnyValue" => Quantifier::Any,
            "" if is_negated => Quantifier::All,
            "" => Quantifier::Any,
            _ => return Err(unknown_operator()),
        };

        let Some(key) = ConditionKey::parse(key_name) else {
            return Err(malformed(format_args!("the condition key {key_name} is not known")));
        };

        let mut values = parse_strings(values)?;
        if key == ConditionKey::UserArn {
            for arn in &mut values {
                *arn = format!("arn:aws:iam:::user/{}", principal_user(arn)?);
            }
        }
        for value in &values {
            // A value is of the operator's type if it can be compared with itself.
            if operator.apply(value, value).is_none() {
                return Err(malformed(format_args!("{value} is not a value for {operator_name}")));
            }
        }

        Ok(Self { key_name: key_name.to_owned(), key, operator, is_negated, quantifier, if_exists, values })
    }

    pub fn holds(&self, request: &AccessRequest<'_>) -> bool {
        let actual_values = (request.values_of)(&self.key);
        let is_absent = actual_values.is_empty();

        if self.operator == Operator::Null {
            return self.accepts(&is_absent.to_string(), request);
        }
        if is_absent && self.if_exists {
            return true;
        }

        match self.quantifier {
            Quantifier::All => actual_values.iter().all(|actual| self.accepts(actual, request)),
            Quantifier::Any => actual_values.iter().any(|actual| self.accepts(actual, request)),
        }
    }

    fn accepts(&self, actual: &str, request: &AccessRequest<'_>) -> bool {
        let mut expected_values = self.values.iter().filter_map(|value| Pattern::of(value, request));
        let matches = expected_values.any(|expected| match self.operator {
            Operator::Like => expected.matches(actual),
            operator => operator.apply(actual, &expected.into_text()) == Some(true),
        });
        matches != self.is_negated
    }

    /// Whether it holds for a request that has no value for its key.
    pub fn holds_without_value(&self) -> bool {
        let version = NamedVersion::None;
        self.holds(&AccessRequest {
            dialect: Default::default(),
            user: None,
            action: "",
            version,
            resource: "",
            values_of: &|_| Vec::new(),
        })
    }

    /// Whether it fails for every anonymous request.
    pub fn needs_signature(&self) -> bool {
        let is_of_signer = matches!(
            self.key,
            ConditionKey::User
                | ConditionKey::UserArn
                | ConditionKey::SignatureVersion
                | ConditionKey::AuthType
        );
        is_of_signer && !self.holds_without_value()
    }

    /// Whether the condition holds only for certain users or networks.
    pub fn excludes_public(&self) -> bool {
        if self.is_negated || self.if_exists || self.quantifier == Quantifier::All {
            return false;
        }

        self.values.iter().all(|value| match (&self.key, self.operator) {
            (ConditionKey::SourceIp, Operator::IpAddress) => {
                parse_network(value).is_some_and(|network| network.prefix_len() >= PRIVATE_PREFIX_BITS_MIN)
            }
            (ConditionKey::User | ConditionKey::UserArn, Operator::Equals | Operator::Like) => {
                !value.contains(['*', '?', '$'])
            }
            _ => false,
        })
    }
}
