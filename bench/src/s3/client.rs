//! The benchmarks' requests, on a connection that takes little of the processors that it shares with the servers. Bodies are streamed,
//! and are not signed.

use ring::digest;
use s3_client::{Request, ResponseHead, Signer, UNSIGNED_PAYLOAD, percent_encode};
use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

pub const ACCESS_KEY: &str = "benchbenchbenchbench";
pub const SECRET: &str = "only-for-servers-that-bench-has-started";
const REGION: &str = "us-east-1";
/// Objects repeat after this many bytes. It is a prime, so that a block in the wrong place is seen.
const PERIOD: usize = 262_139;
const BUFFER_BYTES: usize = 256 << 10;
const HEAD_BYTES_MAX: usize = 16 << 10;
const ENCRYPTION: Header = ("x-amz-server-side-encryption", "AES256");

/// A name in lower case, and its value.
type Header<'a> = (&'a str, &'a str);

fn now_s() -> u64 {
    support_os::deadline::wall_ms() / 1000
}

/// What all objects are cut from. It cannot be compressed.
#[derive(Clone)]
pub struct Pattern(Rc<[u8]>);

impl Pattern {
    pub fn new() -> Self {
        let hashed = |index: usize| digest::digest(&digest::SHA256, &index.to_le_bytes()).as_ref().to_vec();
        Self((0..).flat_map(hashed).take(PERIOD).collect())
    }

    pub fn fill(&self, bytes: &mut [u8]) {
        for piece in bytes.chunks_mut(PERIOD) {
            piece.copy_from_slice(&self.0[..piece.len()]);
        }
    }

    /// At most this many bytes of an object, from an offset.
    fn piece(&self, object: u64, offset: usize, most: usize) -> &[u8] {
        let from = (object as usize * 8191 + offset) % PERIOD;
        &self.0[from..PERIOD.min(from + most)]
    }

    fn has(&self, object: u64, mut offset: usize, mut bytes: &[u8]) -> bool {
        while !bytes.is_empty() {
            let piece = self.piece(object, offset, bytes.len());
            let Some(rest) = bytes.strip_prefix(piece) else { return false };
            (bytes, offset) = (rest, offset + piece.len());
        }
        true
    }
}

/// Keys sort as their numbers do, and a thousand share a folder.
pub fn key_of(number: u64) -> String {
    format!("{:06}/object-{number:09}", number / 1000)
}

/// The texts of all elements that begin with this tag.
fn texts<'a>(xml: &'a str, tag: &'a str) -> impl Iterator<Item = &'a str> {
    xml.split(tag).skip(1).filter_map(|rest| rest.split('<').next())
}

/// Where a page of a listing begins.
pub enum From {
    Key(u64),
    Token(String),
}

pub struct Connection {
    stream: BufReader<TcpStream>,
    host: String,
    pattern: Pattern,
    signer: Signer,
}

impl Connection {
    pub async fn to(address: SocketAddr, pattern: Pattern) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let signer = Signer::new(ACCESS_KEY, SECRET, REGION, now_s());
        Ok(Self { stream, host: address.to_string(), pattern, signer })
    }

    /// Keeps the kernel from growing the send buffer.
    pub fn limit_send_buffer(&self, bytes: usize) -> Result<()> {
        Ok(rustix::net::sockopt::set_socket_send_buffer_size(self.stream.get_ref(), bytes)?)
    }

    /// The head of a request whose body has this size.
    fn head(&mut self, method: &str, target: String, extra: Option<Header>, size: usize) -> Vec<u8> {
        let mut request = Request::new(method, &self.host, target)
            .with("content-length", size.to_string())
            .with("x-amz-content-sha256", UNSIGNED_PAYLOAD);
        if let Some((name, value)) = extra {
            request = request.with(name, value);
        }

        self.signer.set_time(now_s());
        request.signed(&self.signer).head().into_bytes()
    }

    async fn pass(&mut self, mut left: usize, sink: &mut impl FnMut(&[u8])) -> Result<()> {
        while left > 0 {
            let bytes = self.stream.fill_buf().await?;
            let taken = bytes.len().min(left);
            if taken == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            sink(&bytes[..taken]);
            self.stream.consume(taken);
            left -= taken;
        }
        Ok(())
    }

    /// Reads an answer, and returns the text of its head. Any status but 200 is an error, and 503 is `ResourceBusy`.
    async fn answer(&mut self, mut sink: impl FnMut(&[u8])) -> Result<String> {
        let mut text = String::with_capacity(1024);
        while !ResponseHead::is_complete(&text) {
            if self.stream.read_line(&mut text).await? == 0 || text.len() > HEAD_BYTES_MAX {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }

        let head = ResponseHead::parse(&text)?;
        let is_good = head.status == 200;
        let mut complaint = Vec::new();
        let mut sink = |bytes: &[u8]| if is_good { sink(bytes) } else { complaint.extend_from_slice(bytes) };
        if let Some(length) = head.header("content-length") {
            self.pass(length.parse().map_err(Error::other)?, &mut sink).await?;
        } else {
            let mut length = 1;
            while length > 0 {
                let mut line = String::new();
                self.stream.read_line(&mut line).await?;
                length = usize::from_str_radix(line.trim_end(), 16).map_err(Error::other)?;
                self.pass(length, &mut sink).await?;
                self.pass(2, &mut |_| {}).await?;
            }
        }
        if is_good {
            return Ok(text);
        }

        let kind = if head.status == 503 { ErrorKind::ResourceBusy } else { ErrorKind::InvalidData };
        Err(Error::new(kind, format!("status {}: {}", head.status, String::from_utf8_lossy(&complaint))))
    }

    pub async fn create_bucket(&mut self, bucket: &str) -> Result<()> {
        let head = self.head("PUT", format!("/{bucket}"), None, 0);
        self.stream.write_all(&head).await?;
        self.answer(|_| {}).await.map(drop)
    }

    pub async fn put(&mut self, bucket: &str, object: u64, size: usize) -> Result<()> {
        self.upload(bucket, object, size, None).await.map(drop)
    }

    /// Fails unless the server confirms that it has encrypted the object.
    pub async fn put_encrypted(&mut self, bucket: &str, object: u64, size: usize) -> Result<()> {
        let head = self.upload(bucket, object, size, Some(ENCRYPTION)).await?;
        match ResponseHead::parse(&head)?.header(ENCRYPTION.0) {
            Some(_) => Ok(()),
            None => Err(Error::other("an object was not encrypted")),
        }
    }

    /// Copies an object to another key of its bucket.
    pub async fn copy(&mut self, bucket: &str, object: u64, to_key: &str) -> Result<()> {
        let source = format!("/{bucket}/{}", key_of(object));
        let head = self.head("PUT", format!("/{bucket}/{to_key}"), Some(("x-amz-copy-source", &source)), 0);
        self.stream.write_all(&head).await?;

        // A copy can fail after its status has been sent.
        let mut body = Vec::new();
        self.answer(|bytes| body.extend_from_slice(bytes)).await?;
        let xml = String::from_utf8_lossy(&body);
        if xml.contains("<CopyObjectResult") { Ok(()) } else { Err(Error::other(xml)) }
    }

    async fn upload(
        &mut self,
        bucket: &str,
        object: u64,
        size: usize,
        extra: Option<Header<'_>>,
    ) -> Result<String> {
        let mut first = self.head("PUT", format!("/{bucket}/{}", key_of(object)), extra, size);
        let piece = self.pattern.piece(object, 0, size.min(4096));
        let mut sent = piece.len();
        first.extend_from_slice(piece);
        self.stream.write_all(&first).await?;
        while sent < size {
            // All uploads advance together.
            tokio::task::yield_now().await;
            let piece = self.pattern.piece(object, sent, size - sent);
            self.stream.write_all(piece).await?;
            sent += piece.len();
        }
        self.answer(|_| {}).await
    }

    /// Compares every byte with what `put` sends.
    pub async fn get(&mut self, bucket: &str, object: u64, size: usize) -> Result<()> {
        self.get_key(bucket, &key_of(object), object, size).await
    }

    /// The same for a key that holds a copy of the object.
    pub async fn get_key(&mut self, bucket: &str, key: &str, object: u64, size: usize) -> Result<()> {
        let head = self.head("GET", format!("/{bucket}/{key}"), None, 0);
        self.stream.write_all(&head).await?;
        let (pattern, mut offset, mut is_same) = (self.pattern.clone(), 0, true);
        let compare = |bytes: &[u8]| {
            is_same &= pattern.has(object, offset, bytes);
            offset += bytes.len();
        };
        self.answer(compare).await?;
        match is_same && offset == size {
            true => Ok(()),
            false => Err(Error::other(format!("{bucket}/{key} is not what was put"))),
        }
    }

    /// A page, whose keys have to be the next of `expected`. Returns how many there were, and the next page.
    pub async fn list(
        &mut self,
        bucket: &str,
        from: From,
        expected: impl Iterator<Item = u64>,
    ) -> Result<(u64, Option<From>)> {
        let query = match from {
            From::Key(0) => "list-type=2&max-keys=1000".to_owned(),
            From::Key(number) => {
                format!("list-type=2&max-keys=1000&start-after={}", percent_encode(&key_of(number - 1), ""))
            }
            From::Token(token) => {
                format!("continuation-token={}&list-type=2&max-keys=1000", percent_encode(&token, ""))
            }
        };
        let head = self.head("GET", format!("/{bucket}?{query}"), None, 0);
        self.stream.write_all(&head).await?;

        let mut body = Vec::new();
        self.answer(|bytes| body.extend_from_slice(bytes)).await?;
        let (xml, mut expected, mut count) = (String::from_utf8(body).map_err(Error::other)?, expected, 0);
        for key in texts(&xml, "<Key>") {
            if expected.next().is_none_or(|number| key_of(number) != key) {
                return Err(Error::other(format!("{key} is out of place in the listing of {bucket}")));
            }
            count += 1;
        }
        let token = texts(&xml, "<NextContinuationToken>").find(|token| !token.is_empty());
        Ok((count, token.map(|token| From::Token(token.into()))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_of_another_object_or_place_are_seen() {
        let pattern = Pattern::new();
        let first = pattern.piece(7, 0, PERIOD);
        let bytes = [first, pattern.piece(7, first.len(), 100)].concat();
        assert!(pattern.has(7, 0, &bytes));
        assert!(!pattern.has(8, 0, &bytes) && !pattern.has(7, 4096, &bytes));
        assert!(!pattern.has(7, 0, &[first, &[0; 100]].concat()));
    }
}
