//! How MinIO reads a policy, as far as it denies what AWS allows. A nightly test compares this with a real MinIO.

use super::pattern::wildcard_match;
use super::{AccessRequest, ConditionKey, Effect, NamedVersion, Policy, stricter};

/// Returns `None` if nothing allows or denies the request.
pub(super) fn evaluate(policy: &Policy, request: &AccessRequest<'_>) -> Option<Effect> {
    let values_of = |key: &ConditionKey| {
        let values = (request.values_of)(key);
        if values.is_empty() && is_always_present(key) { vec![String::new()] } else { values }
    };
    let request = AccessRequest { values_of: &values_of, ..*request };

    let decide = |action: &str| {
        policy.decide(|statement| {
            statement.binds(request.user)
                && statement.actions.matches(|pattern| names_action(pattern, action))
                && statement.covers_target(&request, statement.is_of_user)
        })
    };

    let has_version = request.version != NamedVersion::None;
    match request.action.to_ascii_lowercase().as_str() {
        "getobjectattributes" if has_version => {
            stricter(decide("getobjectversionattributes"), decide("getobjectversion"))
        }
        "getobjectattributes" => stricter(decide("getobjectattributes"), decide("getobject")),
        "deleteobject" if has_version && decide("deleteobjectversion") == Some(Effect::Deny) => {
            Some(Effect::Deny)
        }
        action => decide(action),
    }
}

/// Both are in lower case. Spelled out, the action for versions stands for every download.
fn names_action(pattern: &str, action: &str) -> bool {
    wildcard_match(pattern, action) || (pattern == "getobjectversion" && action == "getobject")
}

/// Whether a request that lacks this key has it with an empty value.
fn is_always_present(key: &ConditionKey) -> bool {
    match key {
        ConditionKey::Header(name) => name == "referer" || name == "user-agent",
        _ => *key == ConditionKey::User,
    }
}
