//! Bucket policies. What is not understood is refused when it is put.

mod validation;

use crate::failure::{Code, Failure, Result};
use crate::time::parse_iso;
use serde_json::{Map, Value};
use std::cmp::Ordering;
use std::net::IpAddr;

const USER_VARIABLE: &str = "${aws:username}";
const ARN: &str = "arn:aws:s3:::";

/// What a condition asks about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fact {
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

impl Fact {
    fn parse(key: &str) -> Option<Self> {
        let (name, tag) = key.split_once('/').unwrap_or((key, ""));
        let name = name.to_ascii_lowercase();
        Some(match (name.split_once(':')?, tag) {
            (("s3", "existingobjecttag"), tag) if !tag.is_empty() => Self::ExistingTag(tag.into()),
            (("s3", "requestobjecttag"), tag) if !tag.is_empty() => Self::RequestTag(tag.into()),
            (_, tag) if !tag.is_empty() => return None,
            (("aws", name), _) => match name {
                "sourceip" => Self::SourceIp,
                "securetransport" => Self::SecureTransport,
                "currenttime" | "epochtime" => Self::Time,
                "username" | "userid" => Self::User,
                "principalarn" => Self::UserArn,
                "referer" => Self::Header(name.into()),
                "useragent" => Self::Header("user-agent".into()),
                _ => return None,
            },
            (("s3", name), _) => match name {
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
                | "x-amz-server-side-encryption" => Self::Header(name.into()),
                _ => return None,
            },
            _ => return None,
        })
    }
}

/// May this user do this?
pub struct Question<'a> {
    /// `None`: anonymous.
    pub user: Option<&'a str>,
    /// Without `s3:`.
    pub action: &'a str,
    /// `BUCKET` or `BUCKET/KEY`.
    pub resource: &'a str,
    /// The request's values of what a condition asks about.
    pub facts: &'a dyn Fn(&Fact) -> Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Test {
    Equals,
    EqualsIgnoringCase,
    Like,
    /// The request's value compares in this way, or with the flag is equal.
    Number(Ordering, bool),
    Date(Ordering, bool),
    Bool,
    Address,
    Null,
}

#[derive(Debug)]
struct Condition {
    /// As the policy spells it.
    key: String,
    fact: Fact,
    test: Test,
    is_negated: bool,
    /// Each of the request's values has to pass, even if there is none. Otherwise one has to.
    is_for_all: bool,
    is_optional: bool,
    values: Vec<String>,
}

/// Patterns, one of which has to fit, or none if it is negated.
#[derive(Debug)]
struct Choice {
    patterns: Vec<String>,
    is_negated: bool,
}

#[derive(Debug)]
struct Statement {
    allows: bool,
    users: Choice,
    /// In lower case.
    actions: Choice,
    resources: Choice,
    conditions: Vec<Condition>,
}

/// The statements of a bucket policy.
#[derive(Debug)]
pub struct Policy(Vec<Statement>);

/// `*` is any text, and `?` any character.
pub(crate) fn is_like(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.chars(), text.chars());
    let mut star = None;
    loop {
        let before = text.clone();
        match (pattern.next(), text.next()) {
            (Some('*'), _) => (star, text) = (Some((pattern.clone(), before.clone())), before),
            (None, None) => return true,
            (Some(wanted), Some(found)) if wanted == found || wanted == '?' => {}
            // The last star takes one character more.
            _ => match star
                .as_mut()
                .and_then(|(after, from)| from.next().map(|_| (after.clone(), from.clone())))
            {
                Some(again) => (pattern, text) = again,
                None => return false,
            },
        }
    }
}

/// Applies a test to a pattern with the user's name in it.
fn with_user(pattern: &str, user: Option<&str>, test: impl FnOnce(&str) -> bool) -> bool {
    if !pattern.contains(USER_VARIABLE) {
        return test(pattern);
    }
    user.is_some_and(|user| !user.contains(['*', '?']) && test(&pattern.replace(USER_VARIABLE, user)))
}

fn date_ms(text: &str) -> Option<u64> {
    let seconds = || text.parse::<u64>().ok()?.checked_mul(1000);
    seconds().or_else(|| parse_iso(text)).or_else(|| parse_iso(&format!("{text}T00:00:00Z")))
}

/// Whether it is of version 4, its bits from the left, and how many of them count.
fn network(text: &str) -> Option<(bool, u128, u32)> {
    let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
    let (number, width) = match address.parse().ok()? {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96, 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    };
    Some((
        width == 32,
        number,
        bits.map_or(Some(width), |bits| bits.parse().ok()).filter(|bits| *bits <= width)?,
    ))
}

impl Test {
    /// `None`: one of the two is not of the test's type.
    fn apply(self, found: &str, wanted: &str) -> Option<bool> {
        let is = |order: Ordering, wanted, or_equal| order == wanted || (or_equal && order.is_eq());
        let flag = |text: &str| text.to_ascii_lowercase().parse::<bool>().ok();
        Some(match self {
            Self::Equals => found == wanted,
            Self::EqualsIgnoringCase => found.to_lowercase() == wanted.to_lowercase(),
            Self::Like => is_like(wanted, found),
            Self::Number(order, or_equal) => {
                is(found.parse::<f64>().ok()?.partial_cmp(&wanted.parse().ok()?)?, order, or_equal)
            }
            Self::Date(order, or_equal) => is(date_ms(found)?.cmp(&date_ms(wanted)?), order, or_equal),
            Self::Bool | Self::Null => flag(found)? == flag(wanted)?,
            Self::Address => {
                let (found, wanted) = (network(found)?, network(wanted)?);
                found.0 == wanted.0 && (found.1 ^ wanted.1).leading_zeros() >= wanted.2
            }
        })
    }
}

impl Condition {
    fn parse(operator: &str, key: &str, values: &Value) -> Result<Self> {
        let unknown = || malformed(format_args!("the operator {operator} is not known"));
        let (quantifier, name) = operator.split_once(':').unwrap_or(("", operator));
        let (name, is_optional) = name.strip_suffix("IfExists").map_or((name, false), |name| (name, true));
        let order = |name: &str| match name {
            "Equals" | "NotEquals" => Ok((Ordering::Equal, true)),
            "LessThan" | "LessThanEquals" => Ok((Ordering::Less, name.ends_with("Equals"))),
            "GreaterThan" | "GreaterThanEquals" => Ok((Ordering::Greater, name.ends_with("Equals"))),
            _ => Err(unknown()),
        };
        let test = match (name, name.strip_prefix("Numeric"), name.strip_prefix("Date")) {
            ("StringEquals" | "StringNotEquals", ..) => Test::Equals,
            ("StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase", ..) => Test::EqualsIgnoringCase,
            (
                "StringLike" | "StringNotLike" | "ArnLike" | "ArnNotLike" | "ArnEquals" | "ArnNotEquals",
                ..,
            ) => Test::Like,
            ("IpAddress" | "NotIpAddress", ..) => Test::Address,
            ("Bool", ..) => Test::Bool,
            ("Null", ..) => Test::Null,
            (_, Some(name), _) => order(name).map(|(order, or_equal)| Test::Number(order, or_equal))?,
            (_, _, Some(name)) => order(name).map(|(order, or_equal)| Test::Date(order, or_equal))?,
            _ => return Err(unknown()),
        };
        let is_negated = name.contains("Not");
        let is_for_all = match quantifier {
            "" => is_negated,
            "ForAllValues" => true,
            "ForAnyValue" => false,
            _ => return Err(unknown()),
        };
        let fact = Fact::parse(key)
            .ok_or_else(|| malformed(format_args!("the condition key {key} is not known")))?;
        let mut values = texts(values)?;
        if fact == Fact::UserArn {
            values = values
                .iter()
                .map(|arn| Ok(format!("arn:aws:iam:::user/{}", user_of(arn)?)))
                .collect::<Result<_>>()?;
        }
        match values.iter().find(|value| test.apply(value, value).is_none()) {
            Some(value) => Err(malformed(format_args!("{value} is no value for {operator}"))),
            None => Ok(Self { key: key.to_owned(), fact, test, is_negated, is_for_all, is_optional, values }),
        }
    }

    fn holds(&self, question: &Question<'_>) -> bool {
        let found = (question.facts)(&self.fact);
        let passes = |found: &String| {
            let fits = |wanted: &String| {
                with_user(wanted, question.user, |wanted| self.test.apply(found, wanted) == Some(true))
            };
            self.values.iter().any(fits) != self.is_negated
        };
        match self.test {
            Test::Null => passes(&found.is_empty().to_string()),
            _ if found.is_empty() && self.is_optional => true,
            _ if self.is_for_all => found.iter().all(passes),
            _ => found.iter().any(passes),
        }
    }

    /// Whether it leaves only certain users or networks.
    fn is_limiting(&self) -> bool {
        let is_fixed = |value: &String| match (&self.fact, self.test) {
            (Fact::SourceIp, Test::Address) => network(value).is_some_and(|(_, _, bits)| bits >= 8),
            (Fact::User | Fact::UserArn, Test::Equals | Test::Like) => !value.contains(['*', '?', '$']),
            _ => false,
        };
        !self.is_negated && !self.is_optional && !self.is_for_all && self.values.iter().all(is_fixed)
    }
}

fn malformed(why: impl std::fmt::Display) -> Failure {
    Code::MalformedPolicy.says(why.to_string())
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn texts(value: &Value) -> Result<Vec<String>> {
    let text = |value: &Value| match value {
        Value::String(text) if text.replace(USER_VARIABLE, "").contains("${") => {
            Err(malformed(format_args!("{text} has another variable than {USER_VARIABLE}")))
        }
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err(malformed("a value is neither a text nor a list of texts")),
    };
    Code::MalformedPolicy.unless(!items(value).is_empty(), "a list is empty")?;
    items(value).iter().map(text).collect()
}

fn object<'a>(value: &'a Value, known: Option<&[&str]>) -> Result<&'a Map<String, Value>> {
    let object = value.as_object().ok_or_else(|| malformed("an object is expected"))?;
    match object.keys().find(|key| known.is_some_and(|known| !known.contains(&key.as_str()))) {
        Some(key) => Err(malformed(format_args!("{key} is not known"))),
        None => Ok(object),
    }
}

fn user_of(principal: &str) -> Result<String> {
    let Some(rest) = principal.strip_prefix("arn:") else { return Ok(principal.to_owned()) };
    let user = rest.strip_prefix("aws:iam::").and_then(|rest| match rest.split_once(':')? {
        (account, "root") => Some(account),
        (_, resource) => resource.strip_prefix("user/"),
    });
    user.map(str::to_owned).ok_or_else(|| malformed(format_args!("{principal} is no user")))
}

fn users(value: &Value) -> Result<Vec<String>> {
    if value == "*" {
        return texts(value);
    }
    let mut users = Vec::new();
    for principals in object(value, Some(&["AWS", "CanonicalUser"]))?.values() {
        for principal in texts(principals)? {
            let user = user_of(&principal)?;
            Code::MalformedPolicy
                .unless(principal == "*" || !user.contains('*'), "a principal has a wildcard in it")?;
            users.push(user);
        }
    }
    Ok(users)
}

/// The patterns without the beginning that all of them have.
fn patterns(value: &Value, prefix: &str) -> Result<Vec<String>> {
    let strip = |text: String| match text.split_at_checked(prefix.len()) {
        Some((own, rest)) if own.eq_ignore_ascii_case(prefix) => Ok(rest.to_owned()),
        _ if text == "*" => Ok(text),
        _ => Err(malformed(format_args!("{text} does not begin with {prefix}"))),
    };
    texts(value)?.into_iter().map(strip).collect()
}

impl Choice {
    fn parse(statement: &Value, name: &str, read: impl Fn(&Value) -> Result<Vec<String>>) -> Result<Self> {
        match (statement.get(name), statement.get(format!("Not{name}"))) {
            (Some(value), None) => Ok(Self { patterns: read(value)?, is_negated: false }),
            (None, Some(value)) => Ok(Self { patterns: read(value)?, is_negated: true }),
            _ => Err(malformed(format_args!("a statement needs either {name} or Not{name}"))),
        }
    }

    fn has(&self, fits: impl Fn(&str) -> bool) -> bool {
        self.patterns.iter().any(|pattern| fits(pattern)) != self.is_negated
    }
}

impl Statement {
    fn parse(value: &Value) -> Result<Self> {
        let known = [
            "Sid",
            "Effect",
            "Principal",
            "NotPrincipal",
            "Action",
            "NotAction",
            "Resource",
            "NotResource",
            "Condition",
        ];
        object(value, Some(&known))?;
        let effect = value.get("Effect").and_then(Value::as_str);
        Code::MalformedPolicy
            .unless(matches!(effect, Some("Allow" | "Deny")), "Effect is neither Allow nor Deny")?;
        let (allows, users) = (effect == Some("Allow"), Choice::parse(value, "Principal", users)?);
        Code::MalformedPolicy.unless(!(allows && users.is_negated), "NotPrincipal goes only with Deny")?;
        let mut actions = Choice::parse(value, "Action", |value| patterns(value, "s3:"))?;
        actions.patterns.iter_mut().for_each(|action| action.make_ascii_lowercase());
        let resources = Choice::parse(value, "Resource", |value| patterns(value, ARN))?;
        let mut conditions = Vec::new();
        for (operator, keys) in
            value.get("Condition").map(|it| object(it, None)).transpose()?.into_iter().flatten()
        {
            for (key, values) in object(keys, None)? {
                conditions.push(Condition::parse(operator, key, values)?);
            }
        }
        Ok(Self { allows, users, actions, resources, conditions })
    }

    fn is_about(&self, user: Option<&str>, action: &str) -> bool {
        self.users.has(|own| own == "*" || Some(own) == user) && self.actions.has(|own| is_like(own, action))
    }
}

/// Why a stored policy would be refused today, if it would.
pub fn policy_flaw(bucket: &str, text: &str) -> Option<String> {
    let refusal = Policy::parse(text).and_then(|policy| policy.validate(bucket)).err()?;
    Some(refusal.message.to_string())
}

impl Policy {
    /// Reads its JSON.
    pub fn parse(text: &str) -> Result<Self> {
        let value = serde_json::from_str(text)
            .map_err(|error| malformed(format_args!("the policy is no JSON: {error}")))?;
        let policy = object(&value, Some(&["Version", "Id", "Statement"]))?;
        let is_known =
            policy.get("Version").is_none_or(|version| version == "2012-10-17" || version == "2008-10-17");
        Code::MalformedPolicy.unless(is_known, "the policy's Version is not known")?;
        let statements =
            items(policy.get("Statement").ok_or_else(|| malformed("the policy has no Statement"))?);
        statements.iter().map(Statement::parse).collect::<Result<_>>().map(Self)
    }

    /// `None`: it says nothing about that.
    pub fn judge(&self, question: &Question<'_>) -> Option<bool> {
        let action = question.action.to_ascii_lowercase();
        let applies = |statement: &&Statement| {
            statement.is_about(question.user, &action)
                && statement
                    .resources
                    .has(|own| with_user(own, question.user, |own| is_like(own, question.resource)))
                && statement.conditions.iter().all(|condition| condition.holds(question))
        };
        self.0.iter().filter(applies).map(|statement| statement.allows).min()
    }

    /// Whether there is any object or version on which the user might be allowed this.
    pub(crate) fn could_allow(&self, user: Option<&str>, action: &str) -> bool {
        let actions =
            [action.to_owned(), action.replace("Object", "ObjectVersion")].map(|it| it.to_ascii_lowercase());
        self.0.iter().any(|statement| {
            statement.allows && actions.iter().any(|action| statement.is_about(user, action))
        })
    }

    /// Whether it allows something to everybody.
    pub fn is_public(&self) -> bool {
        let is_open = |it: &Statement| {
            it.users.has(|user| user == "*") && !it.conditions.iter().any(Condition::is_limiting)
        };
        self.0.iter().any(|statement| statement.allows && is_open(statement))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn policy(statements: &str) -> Result<Policy> {
        Policy::parse(&format!("{{'Statement': [{statements}]}}").replace('\'', "\""))
    }

    fn conditional(condition: &str) -> Result<Policy> {
        policy(&format!(
            "{{'Effect': 'Allow', 'Principal': '*', 'Action': '*', 'Resource': '*', 'Condition': {{{condition}}}}}"
        ))
    }

    #[test]
    fn deny_wins_and_users_reach_only_what_is_named() {
        let policy = policy(
            "{'Effect': 'Allow', 'Principal': {'AWS': ['arn:aws:iam::12:user/ann', 'bob']}, 'Action': 's3:get*',
              'Resource': ['arn:aws:s3:::b/${aws:username}/*', 'arn:aws:s3:::b/all?']},
             {'Effect': 'Deny', 'NotPrincipal': {'AWS': 'ann'}, 'NotAction': 's3:PutObject', 'Resource': 'arn:aws:s3:::b/*.key'}",
        );
        let policy = policy.unwrap();
        for (user, action, resource, verdict) in [
            (Some("ann"), "GetObject", "b/ann/x.key", Some(true)),
            (Some("bob"), "GetObject", "b/bob/x.key", Some(false)),
            (Some("bob"), "GetObject", "b/ann/x", None),
            (Some("bob"), "GetObject", "b/allé", Some(true)),
            (Some("bob"), "PutObject", "b/bob/x.key", None),
            (None, "GetObject", "b/all1", None),
        ] {
            assert_eq!(
                policy.judge(&Question { user, action, resource, facts: &|_| vec![] }),
                verdict,
                "{user:?} {resource}"
            );
        }
        assert!(!policy.is_public() && policy.validate("b").is_ok() && policy.validate("c").is_err());
    }

    #[test]
    fn conditions_hold_as_with_aws_also_of_what_is_missing() {
        for (condition, found, holds) in [
            ("'IpAddress': {'aws:SourceIp': ['10.1.0.0/16', '::/0']}", "10.1.255.3", true),
            ("'IpAddress': {'aws:SourceIp': ['10.1.0.0/16', '::/0']}", "10.0.255.3", false),
            ("'NotIpAddress': {'aws:SourceIp': '10.1.0.1'}", "10.1.0.1", false),
            ("'StringLike': {'s3:prefix': 'a*b*c'}", "abcbcc", true),
            ("'StringLike': {'s3:prefix': '*'}", "", false),
            ("'StringLikeIfExists': {'s3:prefix': 'a'}", "", true),
            ("'StringNotEquals': {'s3:prefix': ['a', 'b']}", "", true),
            ("'StringNotEquals': {'s3:prefix': ['a', 'b']}", "b", false),
            ("'ForAllValues:StringEquals': {'s3:RequestObjectTagKeys': ['a', 'b']}", "a c", false),
            ("'ForAnyValue:StringEquals': {'s3:RequestObjectTagKeys': ['a', 'b']}", "a c", true),
            ("'NumericLessThanEquals': {'s3:max-keys': 10}", "10", true),
            ("'NumericLessThan': {'s3:max-keys': 10}", "10", false),
            ("'DateGreaterThan': {'aws:CurrentTime': '2013-05-24T00:00:00Z'}", "1369353601", true),
            ("'Bool': {'aws:SecureTransport': false}", "true", false),
            ("'Null': {'s3:if-none-match': 'true'}", "", true),
        ] {
            let facts = &|_: &Fact| found.split_whitespace().map(str::to_owned).collect();
            let verdict = conditional(condition).unwrap().judge(&Question {
                user: None,
                action: "A",
                resource: "b",
                facts,
            });
            assert_eq!(verdict.is_some(), holds, "{condition} of {found}");
        }
    }

    #[test]
    fn what_is_not_understood_is_refused() {
        for condition in [
            "'StringEquals': {'aws:SourceVpc': 'a'}",
            "'BinaryEquals': {'s3:prefix': 'a'}",
            "'IpAddress': {'aws:SourceIp': '10.0.0.0/33'}",
            "'StringLike': {'s3:prefix': '${aws:PrincipalTag/a}'}",
        ] {
            assert_eq!(conditional(condition).unwrap_err().code, Code::MalformedPolicy, "{condition}");
        }
        assert!(
            policy("{'Effect': 'Allow', 'Principal': {'Service': 'a'}, 'Action': '*', 'Resource': '*'}")
                .is_err()
        );
        assert!(!conditional("'IpAddress': {'aws:SourceIp': '10.0.0.0/8'}").unwrap().is_public());
        assert!(conditional("'IpAddress': {'aws:SourceIp': '0.0.0.0/0'}").unwrap().is_public());
    }
}
