//! Takes secrets and users' names out of text. Where it is in doubt it takes out too much.
//!
//! Limit: a secret that a person has chosen has no shape. It is found only after a name like `secret=`, or if this process knows it.

use admin_cluster::scrape::TOKEN_VARIABLE;
use std::path::PathBuf;
use support_os::paths::read_text;

const MARK: &str = "[redacted]";
/// A longer line is cut, after its redaction.
const LINE_BYTES_MAX: usize = 4096;
const TOKEN_FILE_BYTES_MAX: u64 = 4096;
/// No secret is shorter, and a shorter text would match ordinary words.
const SECRET_BYTES_MIN: usize = 8;
/// The identities of clusters and disks have 32 hexadecimal digits, and stay.
const IDENTITY_DIGITS: usize = 32;
/// The length of an S3 access key's id.
const ACCESS_KEY_CHARS: usize = 20;

const SECRET_VARIABLES: [&str; 5] = [
    "DRYSTONE_KEY",
    "DRYSTONE_TOKEN",
    "DRYSTONE_START_SECRET_KEY",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
];
/// Keys, console sessions, and the tokens with which hosts join.
const SECRET_PREFIXES: [&str; 4] = ["dsk1-", "dss1-", "ds1-", "ds2-"];
/// The ends of names whose values are secrets.
const SECRET_NAMES: [&str; 10] = [
    "secret",
    "secret_key",
    "access_key",
    "access_key_id",
    "token",
    "ticket",
    "password",
    "signature",
    "credential",
    "psk",
];
/// The rest of a line that has one of these is a secret.
const SECRET_HEADERS: [&str; 3] = ["authorization:", "cookie:", "bearer "];
/// How logs begin the name of a file or an object. The paths of disks are not quoted.
const NAME_FIELDS: [&str; 4] = [" path=\"", " key=\"", "\"path\":\"", "\"key\":\""];

/// Redacts the secrets in any line of a report.
pub(super) struct Redactor {
    /// The secrets that this process can read.
    known: Vec<String>,
}

impl Redactor {
    pub fn of_host() -> Self {
        let token_files = [
            std::env::var_os(TOKEN_VARIABLE).map(PathBuf::from),
            crate::secrets::local_token().map(|token| token.file),
        ];
        let tokens =
            token_files.iter().flatten().filter_map(|file| read_text(file, TOKEN_FILE_BYTES_MAX).ok());
        let variables = SECRET_VARIABLES.iter().filter_map(|name| std::env::var(name).ok());

        let secrets = tokens.chain(variables).map(|text| text.trim().to_owned());
        Self { known: secrets.filter(|secret| secret.len() >= SECRET_BYTES_MIN).collect() }
    }

    /// The result is one line of bounded length, without control characters.
    pub fn line(&self, line: &str) -> String {
        let mut line = line.to_owned();
        for secret in &self.known {
            line = line.replace(secret, MARK);
        }

        let mut line = without_random_words(&without_secret_values(&line)).replace(char::is_control, " ");
        if line.len() > LINE_BYTES_MAX {
            let end = (0..=LINE_BYTES_MAX).rfind(|end| line.is_char_boundary(*end)).unwrap_or(0);
            line.replace_range(end.., " [cut]");
        }
        line
    }
}

/// Takes out what only logs have: colours, the levels that describe single requests, PEM blocks, and the names of files and objects.
pub(super) fn log(lines: &[&str]) -> Vec<String> {
    let mut kept = Vec::new();
    let mut is_in_pem = false;

    for line in lines.iter().map(|line| without_colours(line)) {
        // A journal is read backwards, and a log may be cut, so a block may lack either end.
        let has_begin = line.contains("-----BEGIN ");
        let has_end = line.contains("-----END ");
        let is_base64 = line.split(' ').next_back().is_some_and(|word| word.chars().all(is_in_word));
        let is_pem = has_begin || has_end || (is_in_pem && is_base64);
        is_in_pem = is_pem && !has_end;

        if !is_pem && !line.contains("Z DEBUG ") && !line.contains("Z TRACE ") {
            kept.push(without_names(&line));
        }
    }
    kept
}

fn without_colours(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    plain.extend(parts.map(|part| part.split_once('m').map_or(part, |(_, text)| text)));
    plain
}

/// The length of a quoted value that begins here, without its closing quote. It may have escaped quotes.
fn quoted_len(text: &str) -> usize {
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        if c == '"' && !is_escaped {
            return at;
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    text.len()
}

fn without_names(line: &str) -> String {
    let mut result = String::new();
    let mut rest = line;

    while let Some(start) = NAME_FIELDS.iter().filter_map(|field| Some(rest.find(field)? + field.len())).min()
    {
        result += &rest[..start];
        result += MARK;
        rest = &rest[start + quoted_len(&rest[start..])..];
    }
    result + rest
}

/// Redacts the values of `NAME=VALUE`, `NAME = "VALUE"` and `"NAME": "VALUE"`, and those of headers.
fn without_secret_values(line: &str) -> String {
    // ASCII lower case keeps all offsets.
    let lower = line.to_ascii_lowercase();
    let header_end =
        SECRET_HEADERS.iter().filter_map(|header| Some(lower.find(header)? + header.len())).min();
    let end = header_end.unwrap_or(line.len());

    let mut result = String::new();
    let mut copied = 0;
    for (at, separator) in lower[..end].match_indices(['=', ':']) {
        let name = lower[..at].trim_end();
        // In prose a colon follows words like "secret", too.
        let is_assignment = separator == "=" || name.ends_with('"');
        let name = name.trim_end_matches(['"', '\\']);
        if at < copied || !is_assignment || !SECRET_NAMES.iter().any(|secret| name.ends_with(secret)) {
            continue;
        }

        let value = line[at + 1..end].trim_start();
        let (start, length) = match value.strip_prefix('"') {
            Some(inner) => (end - inner.len(), quoted_len(inner)),
            None => (end - value.len(), value.find([' ', '&']).unwrap_or(value.len())),
        };
        result += &line[copied..start];
        result += MARK;
        copied = start + length;
    }

    result += &line[copied..end];
    if header_end.is_some() {
        result += MARK;
    }
    result
}

/// The characters of hexadecimal digits and of both kinds of Base64.
fn is_in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || "+/=_-".contains(c)
}

fn without_random_words(line: &str) -> String {
    let mut result = String::new();

    for part in line.split_inclusive(|c| !is_in_word(c)) {
        let word = part.trim_end_matches(|c| !is_in_word(c));
        result += if looks_random(word) { MARK } else { word };
        result += &part[word.len()..];
    }
    result
}

fn looks_random(word: &str) -> bool {
    let has_prefix = |prefix: &&str| {
        // `ds1-` may be the end of a host's name, but is then not followed by the cluster's tag.
        let is_long = |(_, rest): (&str, &str)| rest.len() >= ACCESS_KEY_CHARS;
        word.split_once(prefix).is_some_and(is_long)
    };
    let is_access_key = |run: &str| {
        run.len() == ACCESS_KEY_CHARS && run.bytes().all(|c| matches!(c, b'A'..=b'Z' | b'2'..=b'7'))
    };
    let mut runs = word.split(|c: char| !c.is_ascii_alphanumeric());

    SECRET_PREFIXES.iter().any(has_prefix)
        || runs.any(|run| run.len() > IDENTITY_DIGITS || is_access_key(run))
        || looks_like_base64(word)
}

/// Random Base64 has two fifths of each case, and few other characters. Paths and names have not.
fn looks_like_base64(word: &str) -> bool {
    let count = |is_counted: fn(&u8) -> bool| word.bytes().filter(is_counted).count();
    let has_both_cases = count(u8::is_ascii_uppercase).min(count(u8::is_ascii_lowercase)) * 7 >= word.len();

    word.len() >= IDENTITY_DIGITS && has_both_cases && count(|c| b"+/_-".contains(c)) * 6 <= word.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(lines: &[&str]) -> String {
        let redactor = Redactor { known: vec!["correct horse".to_owned()] };
        Vec::from_iter(log(lines).iter().map(|line| redactor.line(line))).join("\n")
    }

    #[test]
    fn secrets_and_names_go_and_the_rest_of_the_line_stays() {
        for (line, expected) in [
            ("it is correct horse, I think", "it is _, I think"),
            (&format!("got {} here", "5a".repeat(32)), "got _ here"),
            ("join with ds1-0a1b2c3d-00112233aabbccdd.", "join with _."),
            ("master q83vEjRWeJq+8/AbCdEfGh1jKlMnOpQrStUvWxYz012= é", "master _ é"),
            ("id ABCDEFGHIJKLMNOP2345 signs", "id _ signs"),
            ("GET /?X-Amz-Signature=abc&X-Amz-Date=1", "GET /?X-Amz-Signature=_&X-Amz-Date=1"),
            (r#"{"secret_key": "a\"b token=c", "n": 1}"#, r#"{"secret_key": "_", "n": 1}"#),
            ("password = \"é", "password = \"_"),
            ("token=a Authorization: Basic YTpi", "token=_ Authorization:_"),
            (r#"lost path="/a\" key=\"b\\" inode=7 key="c""#, r#"lost path="_" inode=7 key="_""#),
            ("lost \x1b[3mpath\x1b[0m\x1b[2m=\x1b[0m\"/a b\" x", "lost path=\"_\" x"),
        ] {
            assert_eq!(redacted(&[line]).replace(MARK, "_"), expected);
        }
    }

    #[test]
    fn what_a_diagnosis_needs_stays() {
        for line in [
            "disk 9f1c0a3e5b7d42689f1c0a3e5b7d4268 has failed path=/dev/disk/by-id/nvme-Samsung_SSD_980_PRO_1TB_S5GXNX0R123456",
            "cannot read the secret: Permission denied on host mds1-east",
            r#"{"secret_change":null} node.metrics_token_file = "/etc/drystone/token""#,
            r#"drystone_client_request_duration_seconds_bucket{core="0",le="0.001"} 7"#,
        ] {
            assert_eq!(redacted(&[line]), line);
        }
    }

    #[test]
    fn pem_blocks_and_debug_lines_go_and_long_lines_are_cut() {
        let lines = [
            "a",
            "-----BEGIN PRIVATE KEY-----",
            "c2hvcnQ=",
            "-----END PRIVATE KEY-----",
            "b",
            "18:00:00Z DEBUG refused",
        ];
        assert_eq!(redacted(&lines), "a\nb");
        assert!(redacted(&[&"é ".repeat(LINE_BYTES_MAX)]).len() < LINE_BYTES_MAX + 10);
    }
}
