//! Counts, lists and shell words in messages.

use std::fmt::Display;

/// Most names that [`some_of`] lists.
const LISTED_MAX: usize = 8;

/// Chooses the words that agree with a count.
pub fn plural<'a, N: PartialEq + From<u8>>(count: N, one: &'a str, other: &'a str) -> &'a str {
    if count == N::from(1) { one } else { other }
}

/// A count with the words that agree with it: `1 PG is`, `2 PGs are`.
pub fn counted<N: Copy + Display + PartialEq + From<u8>>(count: N, one: &str, other: &str) -> String {
    format!("{count} {}", plural(count, one, other))
}

/// A noun with the first few names: `node 1`, `nodes 1, 2`.
pub fn listed<T: ToString>(all: &[T], one: &str, other: &str) -> String {
    format!("{} {}", plural(all.len(), one, other), some_of(all))
}

/// The first few of some names, and how many more there are.
pub fn some_of<T: ToString>(all: &[T]) -> String {
    if all.is_empty() { "none".to_owned() } else { first_of(all, LISTED_MAX) }
}

/// The first `limit` names, and how many more there are. The text is empty if there are none.
pub fn first_of<T: ToString>(all: &[T], limit: usize) -> String {
    let names: Vec<String> = all.iter().take(limit).map(T::to_string).collect();
    match all.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Quotes a text, if necessary, so that a shell takes it as one word.
pub fn quoted(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "-_./:+,%@=".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// A name as the last word of a command that a person can paste.
pub fn last_word(name: &str) -> String {
    let dash = if name.starts_with('-') { "-- " } else { "" };
    format!("{dash}{}", quoted(name))
}
