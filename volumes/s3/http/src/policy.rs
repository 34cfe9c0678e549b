//! The policies of buckets and of temporary keys. A policy with anything that is not understood is refused when it is put.

mod action;
mod condition;
mod minio;
mod pattern;
mod repeated_keys;
mod validation;

pub use action::NamedVersion;
pub use condition::ConditionKey;

use crate::error::{ErrorCode, Result, S3Error};
use action::ActionNames;
use condition::Condition;
use pattern::{Pattern, USER_VARIABLE, has_unknown_variable, wildcard_match};
use placement::files::PolicyDialect;
use repeated_keys::RepeatedKey;
use serde_json::{Map, Value};

const ARN: &str = "arn:aws:s3:::";
const STATEMENT_KEYS: &[&str] = &[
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

/// An action that a user wants to perform on a resource.
#[derive(Clone, Copy)]
pub struct AccessRequest<'a> {
    pub dialect: PolicyDialect,
    /// An anonymous request has no user.
    pub user: Option<&'a str>,
    /// The action's name, without `s3:`.
    pub action: &'a str,
    pub version: NamedVersion,
    /// `BUCKET` or `BUCKET/KEY`.
    pub resource: &'a str,
    /// Returns the request's values for a condition key.
    pub values_of: &'a dyn Fn(&ConditionKey) -> Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    Allow,
    Deny,
}

/// The decision on a request that needs both of two decisions.
fn stricter(one: Option<Effect>, other: Option<Effect>) -> Option<Effect> {
    if one == Some(Effect::Deny) || other == Some(Effect::Deny) { Some(Effect::Deny) } else { one.and(other) }
}

/// The patterns of an element such as `Action`, one of which has to match, or of `NotAction`, none of which may.
#[derive(Debug)]
struct PatternSet {
    patterns: Vec<String>,
    is_negated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PolicyKind {
    Bucket,
    /// It names no principal, and holds for whoever uses the temporary key.
    Session,
}

#[derive(Debug)]
struct Statement {
    effect: Effect,
    users: PatternSet,
    /// On MinIO it would stand in a user's own policy: it is a temporary key's, or names its users.
    is_of_user: bool,
    /// The patterns of actions are in lower case.
    actions: PatternSet,
    resources: PatternSet,
    conditions: Vec<Condition>,
}

#[derive(Debug)]
pub struct Policy {
    statements: Vec<Statement>,
    /// A key of its JSON that stands twice in an object. Only a stored policy can have one, and its last value counts.
    pub(crate) repeated_key: Option<String>,
}

fn malformed(why: impl std::fmt::Display) -> S3Error {
    ErrorCode::MalformedPolicy.error(why.to_string())
}

/// Wherever a policy takes a list, it also takes a single value.
fn as_list(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        single => std::slice::from_ref(single),
    }
}

fn as_object(value: &Value) -> Result<&Map<String, Value>> {
    value.as_object().ok_or_else(|| malformed("an object is expected"))
}

fn check_keys(value: &Value, known: &[&str]) -> Result<()> {
    for key in as_object(value)?.keys() {
        if !known.contains(&key.as_str()) {
            return Err(malformed(format_args!("{key} is not known")));
        }
    }
    Ok(())
}

fn parse_string(value: &Value) -> Result<String> {
    match value {
        Value::String(text) if has_unknown_variable(text) => {
            Err(malformed(format_args!("{text} has another variable than {USER_VARIABLE}")))
        }
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err(malformed("a value is neither a text nor a list of texts")),
    }
}

fn parse_strings(value: &Value) -> Result<Vec<String>> {
    let items = as_list(value);
    if items.is_empty() {
        return Err(malformed("a list is empty"));
    }
    items.iter().map(parse_string).collect()
}

/// Finds the user in a principal of the form `USER`, `arn:aws:iam::USER:root` or `arn:aws:iam::ACCOUNT:user/USER`.
fn principal_user(principal: &str) -> Result<&str> {
    let Some(arn) = principal.strip_prefix("arn:") else { return Ok(principal) };

    let not_a_user = || malformed(format_args!("{principal} is not a user"));
    let identity = arn.strip_prefix("aws:iam::").ok_or_else(not_a_user)?;
    match identity.split_once(':').ok_or_else(not_a_user)? {
        (account, "root") => Ok(account),
        (_, resource) => resource.strip_prefix("user/").ok_or_else(not_a_user),
    }
}

fn parse_principals(value: &Value) -> Result<Vec<String>> {
    if value == "*" {
        return parse_strings(value);
    }
    check_keys(value, &["AWS", "CanonicalUser"])?;

    let mut users = Vec::new();
    for principals in as_object(value)?.values() {
        for principal in parse_strings(principals)? {
            let user = principal_user(&principal)?;
            if principal != "*" && user.contains('*') {
                return Err(malformed("a principal has a wildcard in it"));
            }
            users.push(user.to_owned());
        }
    }
    Ok(users)
}

/// Parses patterns that all have to begin with the prefix, and removes it.
fn parse_patterns(value: &Value, prefix: &str) -> Result<Vec<String>> {
    let mut patterns = Vec::new();
    for text in parse_strings(value)? {
        match text.split_at_checked(prefix.len()) {
            Some((start, rest)) if start.eq_ignore_ascii_case(prefix) => patterns.push(rest.to_owned()),
            _ if text == "*" => patterns.push(text),
            _ => return Err(malformed(format_args!("{text} does not begin with {prefix}"))),
        }
    }
    Ok(patterns)
}

/// A session policy may also name the actions and resources of other services. They match no request, and are left out.
fn parse_session_patterns(value: &Value, prefix: &str, is_foreign: fn(&str) -> bool) -> Result<Vec<String>> {
    let mut patterns = Vec::new();
    for item in as_list(value) {
        if !item.as_str().is_some_and(is_foreign) {
            patterns.extend(parse_patterns(item, prefix)?);
        }
    }
    Ok(patterns)
}

fn is_other_service(name: &str) -> bool {
    !name.eq_ignore_ascii_case("s3") && !name.contains(['*', '?'])
}

/// An action has the form `SERVICE:NAME`.
fn is_foreign_action(action: &str) -> bool {
    action.split_once(':').is_some_and(|(service, _)| is_other_service(service))
}

/// A resource has the form `arn:PARTITION:SERVICE:…`.
fn is_foreign_resource(resource: &str) -> bool {
    resource.strip_prefix("arn:").and_then(|rest| rest.split(':').nth(1)).is_some_and(is_other_service)
}

fn parse_conditions(statement: &Value) -> Result<Vec<Condition>> {
    let Some(operators) = statement.get("Condition") else { return Ok(Vec::new()) };

    let mut conditions = Vec::new();
    for (operator, keys) in as_object(operators)? {
        for (key, values) in as_object(keys)? {
            conditions.push(Condition::parse(operator, key, values)?);
        }
    }
    Ok(conditions)
}

impl PatternSet {
    fn parse(statement: &Value, name: &str, read: impl Fn(&Value) -> Result<Vec<String>>) -> Result<Self> {
        match (statement.get(name), statement.get(format!("Not{name}"))) {
            (Some(value), None) => Ok(Self { patterns: read(value)?, is_negated: false }),
            (None, Some(value)) => Ok(Self { patterns: read(value)?, is_negated: true }),
            _ => Err(malformed(format_args!("a statement needs either {name} or Not{name}"))),
        }
    }

    fn matches(&self, is_match: impl Fn(&str) -> bool) -> bool {
        self.patterns.iter().any(|pattern| is_match(pattern)) != self.is_negated
    }
}

impl Statement {
    fn parse(value: &Value, kind: PolicyKind) -> Result<Self> {
        check_keys(value, STATEMENT_KEYS)?;

        let effect = match value.get("Effect").and_then(Value::as_str) {
            Some("Allow") => Effect::Allow,
            Some("Deny") => Effect::Deny,
            _ => return Err(malformed("Effect is neither Allow nor Deny")),
        };

        let has_principal = value.get("Principal").or(value.get("NotPrincipal")).is_some();
        let users = match kind {
            PolicyKind::Session if !has_principal => {
                PatternSet { patterns: vec!["*".into()], is_negated: false }
            }
            PolicyKind::Session => return Err(malformed("a session policy names no principal")),
            PolicyKind::Bucket => PatternSet::parse(value, "Principal", parse_principals)?,
        };
        if effect == Effect::Allow && users.is_negated {
            return Err(malformed("NotPrincipal goes only with Deny"));
        }

        let patterns = |name, prefix, is_foreign: fn(&str) -> bool| {
            PatternSet::parse(value, name, |value| match kind {
                PolicyKind::Bucket => parse_patterns(value, prefix),
                PolicyKind::Session => parse_session_patterns(value, prefix, is_foreign),
            })
        };

        let mut actions = patterns("Action", "s3:", is_foreign_action)?;
        for action in &mut actions.patterns {
            action.make_ascii_lowercase();
        }

        let resources = patterns("Resource", ARN, is_foreign_resource)?;
        let conditions = parse_conditions(value)?;
        let is_of_user = kind == PolicyKind::Session || !users.matches(|user| user == "*");
        Ok(Self { effect, users, is_of_user, actions, resources, conditions })
    }

    /// Whether the actions that it lists are denied, or left out of an `Allow`.
    fn forbids_its_actions(&self) -> bool {
        match self.effect {
            Effect::Allow => self.actions.is_negated,
            Effect::Deny => !self.actions.is_negated,
        }
    }

    fn binds(&self, user: Option<&str>) -> bool {
        self.users.matches(|principal| principal == "*" || Some(principal) == user)
    }

    /// Whether the statement names this user and this action.
    fn covers(&self, user: Option<&str>, action: &ActionNames) -> bool {
        let names = if self.forbids_its_actions() { &action.forbidding } else { &action.permitting };

        self.binds(user)
            && self.actions.matches(|pattern| names.iter().any(|name| wildcard_match(pattern, name)))
    }

    /// Whether its resources and conditions match. With `includes_contents`, a bucket is also known as `BUCKET/`.
    fn covers_target(&self, request: &AccessRequest<'_>, includes_contents: bool) -> bool {
        let is_on_bucket = !request.resource.contains('/');
        let is_match = |pattern: Pattern<'_>| {
            pattern.clone().matches(request.resource)
                || (includes_contents && is_on_bucket && pattern.matches(&format!("{}/", request.resource)))
        };

        self.resources.matches(|text| Pattern::of(text, request).is_some_and(is_match))
            && self.conditions.iter().all(|condition| self.meets(condition, request))
    }

    /// A client whose address is unknown may be anywhere. So it meets no such condition of an `Allow`, and every one of a `Deny`.
    fn meets(&self, condition: &Condition, request: &AccessRequest<'_>) -> bool {
        if condition.key == ConditionKey::SourceIp && (request.values_of)(&condition.key).is_empty() {
            return self.effect == Effect::Deny;
        }
        condition.holds(request)
    }
}

/// Why a stored policy would be refused today, if it would.
pub fn policy_error(bucket: &str, text: &str) -> Option<String> {
    let error = Policy::parse(text).and_then(|policy| policy.validate(bucket)).err()?;
    Some(error.message.to_string())
}

impl Policy {
    pub fn parse(json: &str) -> Result<Self> {
        Self::parse_as(json, PolicyKind::Bucket)
    }

    pub fn parse_session(json: &str) -> Result<Self> {
        Self::parse_as(json, PolicyKind::Session)
    }

    fn parse_as(json: &str, kind: PolicyKind) -> Result<Self> {
        let not_json = |error| malformed(format_args!("the policy is not JSON: {error}"));
        let policy: Value = serde_json::from_str(json).map_err(not_json)?;
        let RepeatedKey(repeated_key) = serde_json::from_str(json).map_err(not_json)?;
        check_keys(&policy, &["Version", "Id", "Statement"])?;

        if let Some(version) = policy.get("Version")
            && version != "2012-10-17"
            && version != "2008-10-17"
        {
            return Err(malformed("the policy's Version is not known"));
        }

        let statements = policy.get("Statement").ok_or_else(|| malformed("the policy has no Statement"))?;
        let statements =
            as_list(statements).iter().map(|value| Statement::parse(value, kind)).collect::<Result<_>>()?;
        Ok(Self { statements, repeated_key })
    }

    /// Returns `None` if nothing allows or denies the request. MinIO's dialect only ever takes away from what AWS allows.
    pub fn evaluate(&self, request: &AccessRequest<'_>) -> Option<Effect> {
        let by_aws = self.evaluate_as_aws(&AccessRequest { dialect: PolicyDialect::Aws, ..*request });
        match request.dialect {
            PolicyDialect::Aws => by_aws,
            PolicyDialect::Minio => stricter(by_aws, minio::evaluate(self, request)),
        }
    }

    fn evaluate_as_aws(&self, request: &AccessRequest<'_>) -> Option<Effect> {
        let action = ActionNames::of(request.action, request.version);
        self.decide(|statement| {
            statement.covers(request.user, &action) && statement.covers_target(request, false)
        })
    }

    /// The effect of the statements that apply. A `Deny` overrides every `Allow`.
    fn decide(&self, applies: impl Fn(&Statement) -> bool) -> Option<Effect> {
        let mut decision = None;
        for statement in self.statements.iter().filter(|statement| applies(statement)) {
            match statement.effect {
                Effect::Deny => return Some(Effect::Deny),
                Effect::Allow => decision = Some(Effect::Allow),
            }
        }
        decision
    }

    /// Whether there is any object or version on which the user might be allowed this.
    pub(crate) fn could_allow(&self, user: Option<&str>, action: &str) -> bool {
        let on_object = ActionNames::of(action, NamedVersion::None);
        let on_version = ActionNames::of(action, NamedVersion::Other);

        self.allow_statements()
            .any(|statement| statement.covers(user, &on_object) || statement.covers(user, &on_version))
    }

    /// Whether a client without a key may be allowed something, from whichever address.
    pub(crate) fn admits_anonymous(&self) -> bool {
        self.allow_statements().any(|statement| {
            statement.users.matches(|user| user == "*")
                && !statement.conditions.iter().any(Condition::needs_signature)
        })
    }

    /// Whether an `Allow` names this user, and not just everybody.
    pub(crate) fn grants_by_name(&self, user: &str) -> bool {
        self.allow_statements().any(|statement| statement.users.matches(|principal| principal == user))
    }

    pub(crate) fn tests_source_ip(&self) -> bool {
        let mut conditions = self.statements.iter().flat_map(|statement| &statement.conditions);
        conditions.any(|condition| condition.key == ConditionKey::SourceIp)
    }

    /// Whether the policy is public as AWS defines it for the public access block. One that is limited to a network is not.
    pub fn is_public(&self) -> bool {
        self.allow_statements().any(|statement| {
            statement.users.matches(|user| user == "*")
                && !statement.conditions.iter().any(Condition::excludes_public)
        })
    }

    fn allow_statements(&self) -> impl Iterator<Item = &Statement> {
        self.statements.iter().filter(|statement| statement.effect == Effect::Allow)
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
            (Some("ann"), "GetObject", "b/ann/x.key", Some(Effect::Allow)),
            (Some("bob"), "GetObject", "b/bob/x.key", Some(Effect::Deny)),
            (Some("bob"), "GetObject", "b/ann/x", None),
            (Some("bob"), "GetObject", "b/allé", Some(Effect::Allow)),
            (Some("bob"), "PutObject", "b/bob/x.key", None),
            (None, "GetObject", "b/all1", None),
        ] {
            let request = AccessRequest {
                dialect: PolicyDialect::Aws,
                user,
                action,
                version: NamedVersion::None,
                resource,
                values_of: &|_| vec![],
            };
            assert_eq!(policy.evaluate(&request), verdict, "{user:?} {resource}");
        }

        assert!(!policy.is_public());
        assert!(policy.validate("b").is_ok());
        assert!(policy.validate("c").is_err());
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
            let values_of = &|_: &ConditionKey| found.split_whitespace().map(str::to_owned).collect();
            let request = AccessRequest {
                dialect: PolicyDialect::Aws,
                user: None,
                action: "A",
                version: NamedVersion::None,
                resource: "b",
                values_of,
            };
            let verdict = conditional(condition).unwrap().evaluate(&request);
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
            assert_eq!(conditional(condition).unwrap_err().code, ErrorCode::MalformedPolicy, "{condition}");
        }
        assert!(
            policy("{'Effect': 'Allow', 'Principal': {'Service': 'a'}, 'Action': '*', 'Resource': '*'}")
                .is_err()
        );
        assert!(!conditional("'IpAddress': {'aws:SourceIp': '10.0.0.0/8'}").unwrap().is_public());
        assert!(conditional("'IpAddress': {'aws:SourceIp': '0.0.0.0/0'}").unwrap().is_public());
    }
}
