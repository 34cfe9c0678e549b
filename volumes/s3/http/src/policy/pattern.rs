//! The wildcards, the variable and the escapes in the patterns of a policy.

use super::AccessRequest;
use placement::files::PolicyDialect;
use std::str::Chars;

pub(super) const USER_VARIABLE: &str = "${aws:username}";
/// An escape, and the text that it stands for.
type Escape = (&'static str, &'static str);
/// IAM's escapes.
const ESCAPES: &[Escape] = &[("${*}", "*"), ("${?}", "?"), ("${$}", "$")];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Symbol {
    /// `*`
    AnyText,
    /// `?`
    AnyCharacter,
    Literal(char),
}

/// A pattern for one user. What its variables and escapes stand for is never a wildcard.
#[derive(Clone)]
pub(super) struct Pattern<'a> {
    rest: &'a str,
    /// What remains of the variable or escape before `rest`.
    inserted: Chars<'a>,
    user: &'a str,
    /// MinIO knows none, and takes their characters as they stand.
    escapes: &'static [Escape],
}

/// If the text begins with the variable or an escape, returns what that stands for, and the text after it.
fn split_variable<'a>(text: &'a str, user: &'a str, escapes: &[Escape]) -> Option<(&'a str, &'a str)> {
    if !text.starts_with('$') {
        return None;
    }

    let mut known = escapes.iter().copied().chain([(USER_VARIABLE, user)]);
    known.find_map(|(name, value)| Some((value, text.strip_prefix(name)?)))
}

pub(super) fn has_unknown_variable(text: &str) -> bool {
    text.match_indices("${").any(|(start, _)| split_variable(&text[start..], "", ESCAPES).is_none())
}

impl<'a> Pattern<'a> {
    /// Returns `None` if the pattern needs a name, and the user is anonymous.
    pub fn of(text: &'a str, request: &AccessRequest<'a>) -> Option<Self> {
        let escapes = if request.dialect == PolicyDialect::Minio { &[] } else { ESCAPES };
        Some(Self { escapes, ..Self::new(text, request.user)? })
    }

    pub fn new(text: &'a str, user: Option<&'a str>) -> Option<Self> {
        if user.is_none() && text.contains(USER_VARIABLE) {
            return None;
        }
        Some(Self { rest: text, inserted: "".chars(), user: user.unwrap_or_default(), escapes: ESCAPES })
    }

    fn next_symbol(&mut self) -> Option<Symbol> {
        loop {
            if let Some(inserted) = self.inserted.next() {
                return Some(Symbol::Literal(inserted));
            }
            let Some((value, rest)) = split_variable(self.rest, self.user, self.escapes) else { break };
            self.inserted = value.chars();
            self.rest = rest;
        }

        let mut characters = self.rest.chars();
        let first = characters.next()?;
        self.rest = characters.as_str();
        Some(match first {
            '*' => Symbol::AnyText,
            '?' => Symbol::AnyCharacter,
            literal => Symbol::Literal(literal),
        })
    }

    /// The text for an operator that knows no wildcards.
    pub fn into_text(mut self) -> String {
        let characters = std::iter::from_fn(|| self.next_symbol()).map(|symbol| match symbol {
            Symbol::AnyText => '*',
            Symbol::AnyCharacter => '?',
            Symbol::Literal(literal) => literal,
        });
        characters.collect()
    }

    pub fn matches(mut self, text: &str) -> bool {
        let mut text = text.chars();
        // The pattern after the last star, and the text that this star has not consumed.
        let mut backtrack = None;

        loop {
            let expected = self.next_symbol();
            if expected == Some(Symbol::AnyText) {
                backtrack = Some((self.clone(), text.clone()));
                continue;
            }

            match (expected, text.next()) {
                (None, None) => return true,
                (Some(Symbol::AnyCharacter), Some(_)) => {}
                (Some(Symbol::Literal(expected)), Some(actual)) if expected == actual => {}
                _ => {
                    // After a mismatch the last star consumes one more character.
                    let Some((after_star, unconsumed)) = &mut backtrack else { return false };
                    if unconsumed.next().is_none() {
                        return false;
                    }
                    self = after_star.clone();
                    text = unconsumed.clone();
                }
            }
        }
    }
}

/// Matches a text against a pattern that depends on no user.
pub(super) fn wildcard_match(pattern: &str, text: &str) -> bool {
    Pattern::new(pattern, None).is_some_and(|pattern| pattern.matches(text))
}
