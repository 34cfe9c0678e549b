//! A request's line and headers, taken apart.

use crate::failure::{Code, Result};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, percent_decode_str, utf8_percent_encode};
use s3_protocol::KEY_BYTES_MAX;
use std::str::FromStr;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');
const PARAMETERS_MAX: usize = 128;
/// The parameters of a presigned URL that stand for no header.
const SIGNING: [&str; 6] = ["algorithm", "credential", "date", "expires", "signedheaders", "signature"];

pub(crate) fn encode(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED)
}

/// Percent-encodes a path. Slashes stay.
pub fn encode_path(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED_IN_PATH)
}

/// Undoes percent-encoding.
pub fn decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| Code::InvalidURI.says("keys and parameters have to be UTF-8"))?.into_owned())
}

/// The names and values of a query. Only here is a `+` a space.
pub(crate) fn pairs(query: &str) -> Result<Vec<(String, String)>> {
    let decode = |text: &str| if text.contains('+') { decode(&text.replace('+', " ")) } else { decode(text) };
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    Code::InvalidURI.unless(pairs.clone().count() <= PARAMETERS_MAX, "there are too many parameters")?;
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| Ok((decode(name)?, decode(value)?))).collect()
}

pub(crate) fn check_key(key: &str) -> Result<()> {
    Code::KeyTooLongError.unless(key.len() <= KEY_BYTES_MAX, "a key has at most 1,024 bytes")
}

/// See the module.
#[derive(Debug, Default)]
pub struct Request {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    pub(crate) query: Vec<(String, String)>,
    /// Empty: the request is about the store.
    pub(crate) bucket: String,
    /// Empty: it is about the bucket.
    pub key: String,
    /// The host's name says the bucket, and the path is all key.
    pub(crate) is_host_style: bool,
}

impl Request {
    /// Bucket, key and parameters are empty until [`Self::locate`].
    pub fn new(method: Method, uri: Uri, headers: HeaderMap) -> Self {
        Self { method, uri, headers, ..Self::default() }
    }

    /// Finds bucket, key and parameters. Nothing is normalised.
    pub fn locate(&mut self, domains: &[String]) -> Result<()> {
        let path =
            self.uri.path().strip_prefix('/').ok_or_else(|| Code::InvalidURI.says("there is no path"))?;
        let hosted = self.hosted_bucket(domains);
        self.is_host_style = hosted.is_some();
        (self.bucket, self.key) = match (hosted, path.split_once('/').unwrap_or((path, ""))) {
            (Some(bucket), _) => (bucket, decode(path)?),
            (None, (bucket, key)) => (decode(bucket)?, decode(key)?),
        };
        Code::InvalidURI.unless(!self.bucket.is_empty() || self.key.is_empty(), "the bucket has no name")?;
        self.query = pairs(self.uri.query().unwrap_or_default())?;
        check_key(&self.key)
    }

    fn hosted_bucket(&self, domains: &[String]) -> Option<String> {
        domains.first()?;
        let host = self.header("host")?;
        let host = host.rsplit_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
        // The longest domain counts, so that one below another is no bucket of that.
        let before = domains.iter().filter_map(|domain| host.strip_suffix(&domain.to_ascii_lowercase()));
        let before = before.filter(|before| before.is_empty() || before.ends_with('.'));
        Some(before.min_by_key(|before| before.len())?.strip_suffix('.')?.to_owned())
    }

    /// One that is no text is there all the same, and fits nothing.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| str::from_utf8(value.as_bytes()).unwrap_or("\u{fffd}"))
    }

    /// The header's value, if the header is there.
    pub(crate) fn read<T>(&self, name: &str, read: impl FnOnce(&str) -> Option<T>) -> Result<Option<T>> {
        let invalid = || Code::InvalidArgument.says(format!("the header {name} is invalid"));
        self.header(name).map(|text| read(text).ok_or_else(invalid)).transpose()
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool> {
        Ok(self.read(name, |text| text.to_ascii_lowercase().parse().ok())?.unwrap_or(false))
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(own, _)| own == name).map(|(_, value)| value.as_str())
    }

    /// The parameter's value, if it is there and not empty.
    pub(crate) fn parsed<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let invalid = |_| Code::InvalidArgument.says(format!("the parameter {name} is invalid"));
        self.parameter(name)
            .filter(|text| !text.is_empty())
            .map(|text| text.parse().map_err(invalid))
            .transpose()
    }

    /// The headers that presigning has moved into the query, by their names in lower case.
    pub(crate) fn moved_headers(&self) -> impl Iterator<Item = (String, &str)> {
        self.query.iter().filter_map(|(name, value)| {
            let (prefix, rest) = name.split_at_checked("x-amz-".len())?;
            let is_header = prefix.eq_ignore_ascii_case("x-amz-")
                && !SIGNING.iter().any(|it| rest.eq_ignore_ascii_case(it));
            is_header.then(|| (name.to_ascii_lowercase(), value.as_str()))
        })
    }

    /// Makes headers of those again.
    pub fn restore_headers(&mut self) -> Result<()> {
        // Some SDKs presign with the checksum of no data, before there is any. AWS lets that pass.
        let moved = self
            .moved_headers()
            .filter(|(name, value)| name != "x-amz-checksum-crc32" || *value != "AAAAAA==");
        for (name, value) in moved.map(|(name, value)| header(&name, value)).collect::<Result<Vec<_>>>()? {
            self.headers.entry(name).or_insert(value);
        }
        Ok(())
    }
}

/// Refuses a name or a value that no header can have.
pub fn header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue)> {
    let pair = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
    pair.ok_or_else(|| Code::InvalidArgument.says(format!("{name} cannot be a header with this value")))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn request(line: &str, headers: &[(&str, &str)]) -> Request {
        let (method, uri) = line.split_once(' ').unwrap();
        let headers = headers.iter().map(|(name, value)| header(name, value).unwrap()).collect();
        let mut request = Request::new(method.parse().unwrap(), uri.parse().unwrap(), headers);
        request.locate(&["amazonaws.com".into(), "s3.amazonaws.com".into()]).unwrap();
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
