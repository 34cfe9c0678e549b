//! The encoding `multipart/form-data`: some fields, and then a file.

use crate::error::{ErrorCode, Result, S3Error};
use std::collections::BTreeMap;

/// The limit on all that comes before the file, and again on all that comes after it.
pub(crate) const FIELDS_BYTES_MAX: usize = 32 << 10;
const BOUNDARY_BYTES_MAX: usize = 70;

/// A form's values, by their names in lower case.
pub(crate) type Fields = BTreeMap<String, String>;

pub(crate) fn malformed() -> S3Error {
    ErrorCode::MalformedPOSTRequest
        .error("the body is not a whole multipart/form-data with at most 32 KiB of fields, and a file")
}

fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    // Comparing the first byte saves a call of `memcmp` at most positions.
    haystack.windows(needle.len()).position(|window| window.first() == needle.first() && window == needle)
}

/// Like [`str::split_once`], for bytes.
fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (before, rest) = bytes.split_at_checked(find(bytes, separator)?)?;
    Some((before, rest.get(separator.len()..)?))
}

/// Finds an attribute in a header such as `form-data; name="key"`.
fn attribute<'a>(header: &'a str, wanted: &str) -> Option<&'a str> {
    let (_, mut rest) = header.split_once(';')?;
    loop {
        let (name, after) = rest.split_once('=')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(';').unwrap_or((after, "")),
        };

        if name.trim_matches([' ', ';']).eq_ignore_ascii_case(wanted) {
            return Some(value);
        }
        rest = after;
    }
}

fn content_disposition(part_headers: &[u8]) -> Result<&str> {
    let mut lines = str::from_utf8(part_headers).map_err(|_| malformed())?.split("\r\n");
    lines.find(|line| line.to_ascii_lowercase().starts_with("content-disposition:")).ok_or_else(malformed)
}

/// The name of the uploaded file without its directories. It is empty if the client has sent none.
fn file_name(disposition: &str) -> &str {
    let path = attribute(disposition, "filename").unwrap_or("");
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}

/// All that a form says before the data of its file.
#[derive(PartialEq, Eq, Debug)]
pub struct FormHead {
    pub(crate) fields: Fields,
    pub(crate) file_name: String,
}

/// Decodes a body that arrives in pieces of any size. Call [`Self::decode_head`] until it returns the head, and then
/// [`Self::decode_file`] until the file has ended.
pub struct FormDecoder {
    delimiter: Vec<u8>,
    buffer: Vec<u8>,
    pub has_file_ended: bool,
}

impl FormDecoder {
    /// Takes the boundary from `Content-Type`.
    pub fn new(content_type: &str) -> Result<Self> {
        let is_form = content_type.to_ascii_lowercase().starts_with("multipart/form-data");
        let boundary = attribute(content_type, "boundary").ok_or_else(malformed)?;
        if !is_form || !(1..=BOUNDARY_BYTES_MAX).contains(&boundary.len()) {
            return Err(malformed());
        }

        // With a line break before the body, the first boundary looks like all others.
        let delimiter = ["\r\n--", boundary].concat().into_bytes();
        Ok(Self { delimiter, buffer: b"\r\n".to_vec(), has_file_ended: false })
    }

    /// Returns `None` while more input is needed.
    pub fn decode_head(&mut self, input: &[u8]) -> Result<Option<FormHead>> {
        self.buffer.extend_from_slice(input);
        let window = self.buffer.get(..FIELDS_BYTES_MAX).unwrap_or(&self.buffer);

        let mut fields = Fields::new();
        let mut rest = match split_once(window, &self.delimiter) {
            Some((_preamble, parts)) => parts,
            None => &[],
        };
        while let Some((part_headers, content)) = split_once(rest, b"\r\n\r\n") {
            let disposition = content_disposition(part_headers)?;
            let name = attribute(disposition, "name").ok_or_else(malformed)?.to_ascii_lowercase();
            if name == "file" {
                let file_name = file_name(disposition).to_owned();
                let head_length = window.len() - content.len();
                self.buffer.drain(..head_length);
                return Ok(Some(FormHead { fields, file_name }));
            }

            let Some((value, next_part)) = split_once(content, &self.delimiter) else { break };
            let value = str::from_utf8(value).map_err(|_| malformed())?;
            if fields.insert(name, value.to_owned()).is_some() {
                return Err(ErrorCode::InvalidArgument.error("the form has a field twice"));
            }
            rest = next_part;
        }

        if window.len() < FIELDS_BYTES_MAX { Ok(None) } else { Err(malformed()) }
    }

    /// Returns the bytes that are now known to belong to the file.
    pub fn decode_file(&mut self, input: &[u8]) -> Vec<u8> {
        self.buffer.extend_from_slice(input);
        let end = find(&self.buffer, &self.delimiter);
        self.has_file_ended = end.is_some();

        // Until the delimiter is found, the last bytes are held back, as they may be its beginning.
        let data_length = end.unwrap_or(self.buffer.len().saturating_sub(self.delimiter.len()));
        let rest = self.buffer.split_off(data_length);
        std::mem::replace(&mut self.buffer, rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_and_file_are_the_same_however_the_body_is_cut() {
        let body = "--b\r\nContent-Disposition: form-data; name=Key\r\n\r\nk\r\n--b\r\ncontent-disposition: form-data; \
            filename=\"c:\\a; name=b\"; name=\"file\"\r\nContent-Type: a/b\r\n\r\n\r\n--a--b\r\n\r\n--b--\r\n";
        for step in 1..body.len() {
            let mut form = FormDecoder::new("multipart/form-data; boundary=b").unwrap();
            let mut pieces = body.as_bytes().chunks(step);

            let head = pieces.find_map(|piece| form.decode_head(piece).unwrap()).unwrap();
            assert_eq!(head.fields, Fields::from([("key".into(), "k".into())]));
            assert_eq!(head.file_name, "a; name=b");

            let mut file = form.decode_file(&[]);
            while !form.has_file_ended {
                file.extend(form.decode_file(pieces.next().unwrap()));
            }
            assert_eq!(file, b"\r\n--a--b\r\n");
        }

        let mut form = FormDecoder::new("multipart/form-data; boundary=b").unwrap();
        assert!(form.decode_head(&[b'a'; FIELDS_BYTES_MAX]).is_err());
    }
}
