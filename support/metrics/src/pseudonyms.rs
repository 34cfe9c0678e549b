//! Takes the names out of a page of metrics, for a reader without the token.
//!
//! Each name is replaced by a pseudonym instead of being dropped. The series then stay apart, and alerts on them still fire.

use wire::access::Secret;

/// The labels whose values are numbers or fixed words. Any other label may hold a name, also one that is added later.
const IMPERSONAL: &[&str] = &[
    "core",
    "fault",
    "flag",
    "health",
    "kind",
    "le",
    "level",
    "op",
    "operation",
    "paired",
    "reason",
    "resource",
    "result",
    "severity",
    "side",
    "slice",
    "state",
    "status",
    "threshold",
    "version",
    "voter",
    "why",
];

/// `page` is in Prometheus's text format.
pub fn apply(page: &str, secret: &Secret) -> String {
    let mut result = String::with_capacity(page.len());
    for line in page.split_inclusive('\n') {
        if line.starts_with('#') {
            result.push_str(line);
        } else {
            push_sample(&mut result, line, secret);
        }
    }
    result
}

fn push_sample(result: &mut String, mut rest: &str, secret: &Secret) {
    while let Some((before, quoted)) = rest.split_once("=\"") {
        let label = before.rsplit(['{', ',']).next().unwrap_or(before);
        let (value, after) = quoted.split_at(closing_quote(quoted));

        result.push_str(before);
        result.push_str("=\"");
        if value.is_empty() || IMPERSONAL.contains(&label) {
            result.push_str(value);
        } else {
            result.push_str(&secret.pseudonym(value));
        }
        result.push('"');
        rest = after.strip_prefix('"').unwrap_or(after);
    }
    result.push_str(rest);
}

/// The position of the first quotation mark that is not escaped.
fn closing_quote(text: &str) -> usize {
    let mut is_escaped = false;
    for (position, character) in text.char_indices() {
        if character == '"' && !is_escaped {
            return position;
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_become_pseudonyms_and_all_else_stays() {
        let secret = Secret::new([7; 32]);
        let name = r#"acme\",op=\"x\\"#;
        let page =
            |name: &str| format!("# HELP a=\"b\"\nup 1\nbytes{{image=\"{name}\",op=\"read\",pool=\"\"}} 4\n");

        assert_eq!(apply(&page(name), &secret), page(&secret.pseudonym(name)));
        assert_ne!(secret.pseudonym("a"), secret.pseudonym("b"));
        assert_ne!(secret.pseudonym("a"), Secret::new([8; 32]).pseudonym("a"));
    }
}
