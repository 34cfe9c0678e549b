//! What the HTTP pages of nodes and their readers agree on.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use subtle::ConstantTimeEq;
use thiserror::Error;

/// Status code and first line of `/healthz` while the program takes part. A second line may say what a node waits for.
pub const HEALTHY: (u16, &str) = (200, "ok\n");
/// The same while it does not.
pub const UNREGISTERED: (u16, &str) = (503, "not registered\n");
/// Status code of a page that needs a token which the request does not have.
pub const NEEDS_TOKEN: u16 = 401;

/// Characters of a token. Nothing slows down who guesses, so it must not be short.
const TOKEN_CHARS: RangeInclusive<usize> = 16..=1024;

/// What a request shows to get a page. It has no `Display`, and `Debug` shows nothing of it.
#[derive(Clone)]
pub struct BearerToken(pub(crate) String);

/// A text is not a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error(
    "a token is one line of {} to {} ASCII characters without spaces, such as `openssl rand -hex 32` prints",
    TOKEN_CHARS.start(),
    TOKEN_CHARS.end()
)]
pub struct NotAToken;

impl BearerToken {
    /// Its text.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// The value of the header `Authorization`.
    pub fn authorization(&self) -> String {
        format!("Bearer {}", self.0)
    }

    /// Whether such a value has this token. The time taken depends on lengths alone.
    pub fn is_in(&self, authorization: &[u8]) -> bool {
        let scheme = b"Bearer ";
        authorization.split_at_checked(scheme.len()).is_some_and(|(named, token)| {
            named.eq_ignore_ascii_case(scheme) && token.trim_ascii().ct_eq(self.0.as_bytes()).into()
        })
    }
}

impl FromStr for BearerToken {
    type Err = NotAToken;

    /// Takes the text of a file.
    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let token = text.trim();
        let is_valid =
            TOKEN_CHARS.contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic());
        is_valid.then(|| Self(token.to_owned())).ok_or(NotAToken)
    }
}

impl fmt::Debug for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BearerToken")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_line_and_only_all_of_it_counts() {
        let token: BearerToken = "0123456789abcdef\r\n".parse().unwrap();
        assert!(token.is_in(token.authorization().as_bytes()) && token.is_in(b"bearer  0123456789abcdef"));
        let near = ["Bearer 0123456789abcde", "Bearer 0123456789abcdef0", "Bearer 0123456789ABCDEF"];
        for wrong in near.into_iter().chain(["", "Bearer ", "Basic  0123456789abcdef"]) {
            assert!(!token.is_in(wrong.as_bytes()), "{wrong}");
        }
        for text in
            ["", "short", "0123456789abcdef\nX-Header:1", "Bearer 0123456789abcdef", &"x".repeat(1025)]
        {
            assert_eq!(text.parse::<BearerToken>().err(), Some(NotAToken), "{text}");
        }
    }
}
