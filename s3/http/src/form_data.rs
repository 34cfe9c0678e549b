//! The encoding `multipart/form-data`: some fields, and then a file.

use crate::failure::{Code, Failure, Result};
use std::collections::BTreeMap;

/// Of all that comes before the file, and of all that comes after it.
pub(crate) const FIELDS_BYTES_MAX: usize = 32 << 10;
const BOUNDARY_BYTES_MAX: usize = 70;

/// By their names in lower case.
pub(crate) type Fields = BTreeMap<String, String>;

pub(crate) fn malformed() -> Failure {
    Code::MalformedPOSTRequest
        .says("the body is no whole multipart/form-data with at most 32 KiB of fields, and a file")
}

fn find(text: &[u8], wanted: &[u8]) -> Option<usize> {
    text.windows(wanted.len()).position(|window| window.first() == wanted.first() && window == wanted)
}

/// Of a header such as `form-data; name="key"`.
fn attribute<'a>(header: &'a str, name: &str) -> Option<&'a str> {
    let mut rest = header.split_once(';')?.1;
    loop {
        let (own, after) = rest.split_once('=')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(';').unwrap_or((after, "")),
        };
        if own.trim_matches([' ', ';']).eq_ignore_ascii_case(name) {
            return Some(value);
        }
        rest = after;
    }
}

/// Takes a body in pieces of any size: first [`Self::fields`] until they are whole, then [`Self::data`].
pub struct Form {
    delimiter: Vec<u8>,
    buffer: Vec<u8>,
    /// The file has ended.
    pub is_whole: bool,
}

impl Form {
    /// Takes the boundary from `Content-Type`.
    pub fn new(content_type: &str) -> Result<Self> {
        let is_form = content_type.to_ascii_lowercase().starts_with("multipart/form-data");
        let boundary = attribute(content_type, "boundary")
            .filter(|it| is_form && (1..=BOUNDARY_BYTES_MAX).contains(&it.len()));
        let delimiter = ["\r\n--", boundary.ok_or_else(malformed)?].concat().into_bytes();
        Ok(Self { delimiter, buffer: b"\r\n".to_vec(), is_whole: false })
    }

    /// With the file's name. `None`: more is needed.
    pub fn fields(&mut self, more: &[u8]) -> Result<Option<(Fields, String)>> {
        self.buffer.extend_from_slice(more);
        let (mut fields, known) =
            (Fields::new(), self.buffer.get(..FIELDS_BYTES_MAX).unwrap_or(&self.buffer));
        let split = |text, at: &[u8]| {
            <[u8]>::split_at_checked(text, find(text, at)?).and_then(|it| Some((it.0, it.1.get(at.len()..)?)))
        };
        let mut rest = split(known, &self.delimiter).map(|it| it.1);
        while let Some((head, after)) = rest.and_then(|rest| split(rest, b"\r\n\r\n")) {
            let head = str::from_utf8(head).map_err(|_| malformed())?;
            let is_disposition = |line: &&str| line.to_ascii_lowercase().starts_with("content-disposition:");
            let disposition = head.split("\r\n").find(is_disposition).ok_or_else(malformed)?;
            let name = attribute(disposition, "name").ok_or_else(malformed)?.to_ascii_lowercase();
            if name == "file" {
                let file =
                    attribute(disposition, "filename").and_then(|path| path.rsplit(['/', '\\']).next());
                let (file, used) = (file.unwrap_or_default().to_owned(), known.len() - after.len());
                self.buffer.drain(..used);
                return Ok(Some((fields, file)));
            }
            let Some((value, after)) = split(after, &self.delimiter) else { break };
            let value = str::from_utf8(value).map_err(|_| malformed())?;
            Code::InvalidArgument
                .unless(fields.insert(name, value.to_owned()).is_none(), "the form has a field twice")?;
            rest = Some(after);
        }
        if known.len() < FIELDS_BYTES_MAX { Ok(None) } else { Err(malformed()) }
    }

    /// What is now known to be of the file.
    pub fn data(&mut self, more: &[u8]) -> Vec<u8> {
        self.buffer.extend_from_slice(more);
        let end = find(&self.buffer, &self.delimiter);
        self.is_whole = end.is_some();
        let rest =
            self.buffer.split_off(end.unwrap_or(self.buffer.len().saturating_sub(self.delimiter.len())));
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
            let (mut form, mut pieces) =
                (Form::new("multipart/form-data; boundary=b").unwrap(), body.as_bytes().chunks(step));
            let found = pieces.find_map(|piece| form.fields(piece).unwrap());
            assert_eq!(found, Some(([("key".into(), "k".into())].into(), "a; name=b".into())));
            let mut file = form.data(&[]);
            while !form.is_whole {
                file.extend(form.data(pieces.next().unwrap()));
            }
            assert_eq!(file, b"\r\n--a--b\r\n");
        }
        assert!(
            Form::new("multipart/form-data; boundary=b").unwrap().fields(&[b'a'; FIELDS_BYTES_MAX]).is_err()
        );
    }
}
