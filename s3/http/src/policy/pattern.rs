//! The wildcards and the variable in the patterns of a policy.

use std::borrow::Cow;

pub(super) const USER_VARIABLE: &str = "${aws:username}";

/// Matches a text against a pattern in which `*` is any text, and `?` any character.
pub(super) fn wildcard_match(pattern: &str, text: &str) -> bool {
    let mut pattern = pattern.chars();
    let mut text = text.chars();
    // The pattern after the last star, and the text that this star has not consumed.
    let mut backtrack = None;

    loop {
        let expected = pattern.next();
        if expected == Some('*') {
            backtrack = Some((pattern.clone(), text.clone()));
            continue;
        }

        match (expected, text.next()) {
            (None, None) => return true,
            (Some(expected), Some(actual)) if expected == actual || expected == '?' => {}
            _ => {
                // After a mismatch the last star consumes one more character.
                let Some((after_star, unconsumed)) = &mut backtrack else { return false };
                if unconsumed.next().is_none() {
                    return false;
                }
                pattern = after_star.clone();
                text = unconsumed.clone();
            }
        }
    }
}

/// Puts the user's name into a pattern. Returns `None` if the pattern needs a name, and the user is anonymous or has a name
/// that would act as a wildcard.
pub(super) fn substitute_user<'a>(pattern: &'a str, user: Option<&str>) -> Option<Cow<'a, str>> {
    if !pattern.contains(USER_VARIABLE) {
        return Some(Cow::Borrowed(pattern));
    }

    let user = user?;
    if user.contains(['*', '?']) {
        return None;
    }
    Some(Cow::Owned(pattern.replace(USER_VARIABLE, user)))
}
