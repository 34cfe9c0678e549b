//! Parses a request's target, query and headers.

use crate::error::{ErrorCode, Result, ensure};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, percent_decode_str, utf8_percent_encode};
use s3_protocol::KEY_BYTES_MAX;
use std::str::FromStr;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');
const PARAMETERS_MAX: usize = 128;
/// The parameters of a presigned URL that stand for no header.
const SIGNATURE_PARAMETERS: [&str; 6] =
    ["algorithm", "credential", "date", "expires", "signedheaders", "signature"];
/// The CRC32 of no data, in base64.
const EMPTY_CRC32: &str = "AAAAAA==";

pub(crate) fn encode(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED)
}

/// Percent-encodes a path. Slashes stay.
pub fn encode_path(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED_IN_PATH)
}

/// Undoes percent-encoding.
pub fn decode(text: &str) -> Result<String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) => Ok(decoded.into_owned()),
        Err(_) => Err(ErrorCode::InvalidURI.error("keys and parameters have to be UTF-8")),
    }
}

/// Only in a query does `+` stand for a space.
fn decode_query_component(text: &str) -> Result<String> {
    if text.contains('+') { decode(&text.replace('+', " ")) } else { decode(text) }
}

/// Splits a query into its names and values.
pub(crate) fn parse_query(query: &str) -> Result<Vec<(String, String)>> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    ensure(pairs.clone().count() <= PARAMETERS_MAX, ErrorCode::InvalidURI, "there are too many parameters")?;

    let mut parameters = Vec::new();
    for pair in pairs {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        parameters.push((decode_query_component(name)?, decode_query_component(value)?));
    }
    Ok(parameters)
}

/// The name in a `Host` header, in lower case, and without the port and the final dot of an absolute name.
pub fn host_name(authority: &str) -> String {
    let (host, _port) = authority.rsplit_once(':').unwrap_or((authority, ""));
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

pub(crate) fn check_key(key: &str) -> Result<()> {
    ensure(key.len() <= KEY_BYTES_MAX, ErrorCode::KeyTooLongError, "a key has at most 1,024 bytes")
}

/// Whether a query parameter stands for an `x-amz-*` header.
fn is_hoisted_header(parameter: &str) -> bool {
    let Some((prefix, rest)) = parameter.split_at_checked("x-amz-".len()) else { return false };

    prefix.eq_ignore_ascii_case("x-amz-")
        && !SIGNATURE_PARAMETERS.iter().any(|name| rest.eq_ignore_ascii_case(name))
}

/// A request without its body.
#[derive(Debug)]
pub struct Request {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) query: Vec<(String, String)>,
    /// The bucket is empty in a request about the whole store.
    pub(crate) bucket: String,
    /// The key is empty in a request about a bucket.
    pub key: String,
    /// In the virtual-hosted style the host names the bucket, and the whole path is the key.
    pub(crate) is_host_style: bool,
}

impl Request {
    /// Bucket, key and parameters are empty until [`Self::parse_target`].
    pub fn new(method: Method, uri: Uri, headers: HeaderMap) -> Self {
        Self {
            method,
            uri,
            headers,
            query: Vec::new(),
            bucket: String::new(),
            key: String::new(),
            is_host_style: false,
        }
    }

    /// Finds bucket, key and parameters. Nothing is normalised.
    pub fn parse_target(&mut self, domains: &[String]) -> Result<()> {
        let path = self
            .uri
            .path()
            .strip_prefix('/')
            .ok_or_else(|| ErrorCode::InvalidURI.error("there is no path"))?;

        if let Some(bucket) = self.bucket_in_host(domains) {
            self.is_host_style = true;
            self.bucket = bucket;
            self.key = decode(path)?;
        } else {
            let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
            self.is_host_style = false;
            self.bucket = decode(bucket)?;
            self.key = decode(key)?;
        }
        if self.bucket.is_empty() && !self.key.is_empty() {
            return Err(ErrorCode::InvalidURI.error("the bucket has no name"));
        }

        self.query = parse_query(self.uri.query().unwrap_or(""))?;
        check_key(&self.key)
    }

    fn bucket_in_host(&self, domains: &[String]) -> Option<String> {
        if domains.is_empty() {
            return None;
        }
        let host = host_name(self.header("host")?);

        // The longest domain counts, so that a domain below another is not taken for a bucket.
        let prefix = domains
            .iter()
            .filter_map(|domain| host.strip_suffix(&domain.to_ascii_lowercase()))
            .filter(|prefix| prefix.is_empty() || prefix.ends_with('.'))
            .min_by_key(|prefix| prefix.len())?;
        prefix.strip_suffix('.').map(str::to_owned)
    }

    /// A header that is not UTF-8 still counts as present, with a value that matches nothing.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| str::from_utf8(value.as_bytes()).unwrap_or("\u{fffd}"))
    }

    /// Parses a header, if it is present.
    pub(crate) fn parse_header<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>> {
        let Some(text) = self.header(name) else { return Ok(None) };

        match parse(text) {
            Some(value) => Ok(Some(value)),
            None => Err(ErrorCode::InvalidArgument.error(format!("the header {name} is invalid"))),
        }
    }

    pub(crate) fn numeric_header<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.parse_header(name, |text| text.parse().ok())
    }

    /// Parses a boolean header. An absent one is false.
    pub(crate) fn flag(&self, name: &str) -> Result<bool> {
        let flag = self.parse_header(name, |text| text.to_ascii_lowercase().parse().ok())?;
        Ok(flag.unwrap_or(false))
    }

    pub(crate) fn parameter(&self, wanted: &str) -> Option<&str> {
        let (_, value) = self.query.iter().find(|(name, _)| name == wanted)?;
        Some(value)
    }

    pub(crate) fn has_parameter(&self, name: &str) -> bool {
        self.parameter(name).is_some()
    }

    pub(crate) fn has_signed_query(&self) -> bool {
        self.has_parameter("X-Amz-Signature") || self.has_parameter("Signature")
    }

    /// A header, or the parameter that stands for it, before [`Self::restore_headers`].
    pub(crate) fn header_or_hoisted(&self, name: &str) -> Option<&str> {
        let hoisted = || self.query.iter().find(|(parameter, _)| parameter.eq_ignore_ascii_case(name));
        self.header(name).or_else(|| hoisted().map(|(_, value)| value.as_str()))
    }

    pub(crate) fn parameter_or_empty(&self, name: &str) -> &str {
        self.parameter(name).unwrap_or("")
    }

    /// Parses a parameter, if it is present and not empty.
    pub(crate) fn parse_parameter<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let text = self.parameter_or_empty(name);
        if text.is_empty() {
            return Ok(None);
        }

        match text.parse() {
            Ok(value) => Ok(Some(value)),
            Err(_) => Err(ErrorCode::InvalidArgument.error(format!("the parameter {name} is invalid"))),
        }
    }

    /// The headers that presigning has moved into the query, by their names in lower case.
    pub(crate) fn hoisted_headers(&self) -> impl Iterator<Item = (String, &str)> {
        self.query
            .iter()
            .filter(|(name, _)| is_hoisted_header(name))
            .map(|(name, value)| (name.to_ascii_lowercase(), value.as_str()))
    }

    /// Turns the hoisted headers into headers again. A real header of the same name wins.
    pub fn restore_headers(&mut self) -> Result<()> {
        let mut restored = Vec::new();
        for (name, value) in self.hoisted_headers() {
            // Some SDKs presign with the checksum of no data, before there is any. AWS lets that pass.
            if name == "x-amz-checksum-crc32" && value == EMPTY_CRC32 {
                continue;
            }
            restored.push(header(&name, value)?);
        }

        for (name, value) in restored {
            self.headers.entry(name).or_insert(value);
        }
        Ok(())
    }
}

/// Refuses a name or a value that no header can have. A value may be in any script, but has no control characters.
pub fn header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue)> {
    match (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes())) {
        (Ok(name), Ok(value)) => Ok((name, value)),
        _ => Err(ErrorCode::InvalidArgument.error(format!("{name} cannot be a header with this value"))),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn request(line: &str, headers: &[(&str, &str)]) -> Request {
        let (method, uri) = line.split_once(' ').unwrap();
        let headers = headers.iter().map(|(name, value)| header(name, value).unwrap()).collect();
        let mut request = Request::new(method.parse().unwrap(), uri.parse().unwrap(), headers);
        request.parse_target(&["amazonaws.com".into(), "s3.amazonaws.com".into()]).unwrap();
        request
    }

    #[test]
    fn bucket_and_key_are_found_in_both_styles_and_left_as_they_are() {
        for (host, path, bucket, key) in [
            ("10.0.0.1:9000", "/b//a/../+%2B%25/", "b", "/a/../++%/"),
            ("s3.amazonaws.com", "/b/", "b", ""),
            ("nos3.example", "/", "", ""),
            ("A.b.S3.amazonaws.com:443", "//k", "a.b", "/k"),
        ] {
            let found = request(&format!("GET {path}?p=a+%2B"), &[("host", host)]);
            assert_eq!((&*found.bucket, &*found.key, found.parameter("p")), (bucket, key, Some("a +")));
        }
    }
}
