//! Responses: a view of a head that copies nothing, and a whole response from a blocking connection.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead, ErrorKind, Read};

/// The longest head that is read.
const HEAD_BYTES_MAX: u64 = 1 << 20;

/// The status line and the headers of a response.
#[derive(Clone, Copy, Debug)]
pub struct ResponseHead<'a> {
    pub status: u16,
    header_lines: &'a str,
}

impl<'a> ResponseHead<'a> {
    /// Whether the lines that have been read are a whole head.
    pub fn is_complete(text: &str) -> bool {
        text.ends_with("\r\n\r\n")
    }

    /// Fails with `InvalidData` unless the text begins with a status line.
    pub fn parse(text: &'a str) -> io::Result<Self> {
        let (status_line, header_lines) = text.split_once('\n').unwrap_or((text, ""));
        let status = status_line.split(' ').nth(1).and_then(|code| code.trim_end().parse().ok());
        let invalid =
            || io::Error::new(ErrorKind::InvalidData, format!("{status_line:?} is not a status line"));
        Ok(Self { status: status.ok_or_else(invalid)?, header_lines })
    }

    /// The value of the first header of this name, in whichever case the server spells it.
    pub fn header(&self, name: &str) -> Option<&'a str> {
        self.header_lines.lines().find_map(|line| {
            let (start, rest) = line.split_at_checked(name.len())?;
            rest.strip_prefix(": ").filter(|_| start.eq_ignore_ascii_case(name))
        })
    }
}

/// A response in memory.
pub struct Response {
    pub status: u16,
    /// By their names in lower case.
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Response {
    /// Reads a response up to its body. Fails with `UnexpectedEof` if the head is cut off or too long.
    pub fn read_head(connection: &mut dyn BufRead) -> io::Result<Self> {
        let mut connection = connection.take(HEAD_BYTES_MAX);
        let mut text = String::new();
        while !ResponseHead::is_complete(&text) {
            if connection.read_line(&mut text)? == 0 {
                return Err(io::Error::new(ErrorKind::UnexpectedEof, "the response has no complete head"));
            }
        }

        let head = ResponseHead::parse(&text)?;
        let headers = head.header_lines.lines().filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect();
        Ok(Self { status: head.status, headers, body: Vec::new() })
    }

    /// Reads as many bytes as `content-length` announces. If they do not all come, it fails and keeps those that did.
    pub fn read_body(&mut self, connection: &mut dyn BufRead) -> io::Result<()> {
        let announced = self.header("content-length").parse().unwrap_or(0);
        let received = connection.take(announced).read_to_end(&mut self.body)?;
        if (received as u64) < announced {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the response's body is cut off"));
        }
        Ok(())
    }

    /// The value of a header, which is empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The contents of the XML elements of this name, still escaped.
    ///
    /// # Panics
    ///
    /// If one of them is not closed.
    pub fn all(&self, name: &str) -> Vec<String> {
        let end_tag = format!("</{name}>");
        let contents = |rest: &str| match rest.split_once(&end_tag) {
            Some((contents, _)) => contents.to_owned(),
            None => panic!("{end_tag} is missing in {self:?}"),
        };
        self.text().split(&format!("<{name}>")).skip(1).map(contents).collect()
    }

    /// The code of its first error, or else its status.
    pub fn code(&self) -> String {
        self.all("Code").into_iter().next().unwrap_or_else(|| self.status.to_string())
    }
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?} {:.2000}", self.status, self.headers, self.text())
    }
}
