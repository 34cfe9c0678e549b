//! Lists and shell words in messages.

/// Most names that [`some_of`] lists.
const LISTED_MAX: usize = 8;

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
