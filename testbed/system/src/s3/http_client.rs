//! An S3 client of the tests' own, over plain TCP, that sends whatever it is told to. It shares no code with the service.

use super::rig::S3Rig;
use crate::{LIMIT, TestCluster};
use base64::prelude::{BASE64_STANDARD, Engine};
use collections::SortedMap;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use ring::hmac;
use s3_protocol::AccessKey;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

pub const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
pub const CHECKSUMS: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// One node with one copy, and the owner's client of the first service with its bucket `box`.
pub fn start(services: usize) -> (S3Rig, S3) {
    let rig = S3Rig::on(small_cluster(), services, false);
    let s3 = with_bucket(&rig, "box");
    (rig, s3)
}

/// The owner's client of the first service, which has made this bucket.
pub fn with_bucket(rig: &S3Rig, bucket: &str) -> S3 {
    let s3 = S3::new(rig, 0, Some(&rig.key));
    s3.put(&format!("/{bucket}")).ok();
    s3
}

pub fn small_cluster() -> TestCluster {
    let cluster = TestCluster::start(1);
    cluster.ok(&["pool", "create", "p", "--copies", "1", "--pgs", "2"]);
    cluster
}

pub fn sha256(bytes: impl AsRef<[u8]>) -> String {
    hex::encode(digest(&SHA256, bytes.as_ref()))
}

pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

pub fn checksum(name: &str, bytes: &[u8]) -> Vec<u8> {
    let (polynomial, width): (u64, usize) = match name {
        "crc32" => (0xedb8_8320, 4),
        "crc32c" => (0x82f6_3b78, 4),
        "crc64nvme" => (0x9a6c_9329_ac4b_c9b5, 8),
        "sha1" => return digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref().to_vec(),
        _ => return digest(&SHA256, bytes).as_ref().to_vec(),
    };
    let table: [u64; 256] =
        std::array::from_fn(|byte| (0..8).fold(byte as u64, |crc, _| crc >> 1 ^ ((crc & 1) * polynomial)));
    let ones = u64::MAX >> (64 - 8 * width);
    let crc = bytes.iter().fold(ones, |crc, byte| crc >> 8 ^ table[usize::from(crc as u8 ^ byte)]) ^ ones;
    crc.to_be_bytes()[8 - width..].to_vec()
}

/// All but letters, digits, `-._~` and what is to be kept.
pub fn escape(text: &str, kept: &str) -> String {
    let is_plain =
        |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.as_bytes().contains(&byte);
    text.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

/// The time this many seconds from now, as `20130524T000000Z`.
#[allow(clippy::disallowed_methods, reason = "signatures carry the date")]
pub fn stamp(ahead_s: i64) -> String {
    let at = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64 + ahead_s;
    let (mut year, mut month, mut day) = (1970, 0, at / 86400);
    loop {
        let days = [31, 28 + i64::from(year % 4 == 0), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31][month];
        if day < days {
            return format!(
                "{year}{:02}{:02}T{:02}{:02}{:02}Z",
                month + 1,
                day + 1,
                at / 3600 % 24,
                at / 60 % 60,
                at % 60
            );
        }
        (year, month, day) = (year + month / 11, (month + 1) % 12, day - days);
    }
}

#[derive(Clone)]
pub struct S3 {
    pub address: SocketAddr,
    pub key: Option<AccessKey>,
}

impl S3 {
    pub fn new(rig: &S3Rig, service: usize, key: Option<&AccessKey>) -> Self {
        Self { address: rig.address(service), key: key.cloned() }
    }

    /// The target is sent as it is.
    pub fn request(&self, method: &str, target: &str) -> Request {
        let headers = [("host".to_owned(), self.address.to_string())].into();
        Request {
            s3: self.clone(),
            method: method.into(),
            target: target.into(),
            headers,
            body: Vec::new(),
            stamp: stamp(0),
        }
    }

    pub fn get(&self, target: &str) -> Request {
        self.request("GET", target)
    }

    pub fn put(&self, target: &str) -> Request {
        self.request("PUT", target)
    }

    pub fn post(&self, target: &str) -> Request {
        self.request("POST", target)
    }

    pub fn delete(&self, target: &str) -> Request {
        self.request("DELETE", target)
    }

    #[allow(clippy::disallowed_methods, reason = "a client of the test's own service")]
    pub fn socket(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(2 * LIMIT)).and(stream.set_write_timeout(Some(LIMIT))).unwrap();
        stream.set_nodelay(true).unwrap();
        stream
    }

    pub fn connect(&self) -> Connection {
        Connection(BufReader::new(self.socket()))
    }

    /// The target of its parts and of its completion.
    pub fn begin_upload(&self, path: &str, headers: &[(&str, &str)]) -> String {
        let request = self.post(&format!("{path}?uploads")).with_all(headers);
        format!("{path}?uploadId={}", request.ok().all("UploadId")[0])
    }

    pub fn copy(&self, source: &str, target: &str) -> Request {
        self.put(target).with("x-amz-copy-source", source)
    }

    /// Uploads an object in these parts.
    pub fn upload(&self, path: &str, headers: &[(&str, &str)], parts: &[&[u8]]) {
        let upload = self.begin_upload(path, headers);
        self.post(&upload).body(self.put_parts(&upload, parts)).ok();
    }

    /// Copies an object in parts of this size, as awscli does.
    pub fn copy_in_parts(&self, source: &str, target: &str, size: usize, part_bytes: usize) -> Response {
        let upload = self.begin_upload(target, &[]);
        let mut parts = String::new();
        for (start, number) in (0..size).step_by(part_bytes).zip(1..) {
            let range = format!("bytes={start}-{}", size.min(start + part_bytes) - 1);
            let copy = self.copy(source, &format!("{upload}&partNumber={number}"));
            let etag = copy.with("x-amz-copy-source-range", range).ok().all("ETag").remove(0);
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        self.post(&upload).body(format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")).ok()
    }

    /// Gives the XML that completes the upload with them. It has no namespace.
    pub fn put_parts(&self, upload: &str, parts: &[&[u8]]) -> String {
        let parts = parts.iter().zip(1..).map(|(bytes, number)| {
            let put = self.put(&format!("{upload}&partNumber={number}")).body(bytes).ok();
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", put.header("etag"))
        });
        format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", parts.collect::<String>())
    }
}

#[derive(Clone)]
pub struct Request {
    s3: S3,
    method: String,
    target: String,
    headers: SortedMap<String, String>,
    pub body: Vec<u8>,
    stamp: String,
}

impl Request {
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.headers.insert(name.into(), value.to_string());
        self
    }

    pub fn with_all(self, headers: &[(&str, &str)]) -> Self {
        headers.iter().fold(self, |request, (name, value)| request.with(name, value))
    }

    pub fn body(self, bytes: impl AsRef<[u8]>) -> Self {
        Self { body: bytes.as_ref().to_vec(), ..self }
    }

    pub fn at(self, ahead_s: i64) -> Self {
        Self { stamp: stamp(ahead_s), ..self }
    }

    fn scope(&self) -> String {
        format!("{}/moon/s3/aws4_request", &self.stamp[..8])
    }

    pub fn credential(&self) -> String {
        format!("{}/{}", self.s3.key.as_ref().unwrap().id, self.scope())
    }

    pub fn sign(&self, text: &str) -> String {
        let step = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
        };
        let secret = format!("AWS4{}", self.s3.key.as_ref().unwrap().secret);
        hex::encode(step(self.scope().split('/').fold(secret.into_bytes(), step), text))
    }

    fn sign_as(&self, kind: &str, rest: &str) -> String {
        self.sign(&format!("AWS4-HMAC-SHA256{kind}\n{}\n{}\n{rest}", self.stamp, self.scope()))
    }

    /// The headers' names and the signature. The body's length is not signed.
    fn signature(&self, payload: &str) -> (String, String) {
        let (path, query) = self.target.split_once('?').unwrap_or((&self.target, ""));
        let mut query: Vec<_> =
            query.split_terminator('&').map(|it| it.split_once('=').unwrap_or((it, ""))).collect();
        query.sort_unstable();
        let query = query.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&");
        let signed = || self.headers.iter().filter(|(name, _)| *name != "content-length");
        let names = signed().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(";");
        let lines: String = signed().map(|(name, value)| format!("{name}:{value}\n")).collect();
        let signature =
            self.sign_as("", &sha256([&self.method, path, &query, &lines, &names, payload].join("\n")));
        (names, signature)
    }

    /// Its target, for anybody.
    pub fn presign(mut self, seconds: u64) -> String {
        let (mark, credential) =
            (if self.target.contains('?') { '&' } else { '?' }, escape(&self.credential(), ""));
        self.target += &format!(
            "{mark}X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={}",
            self.stamp
        );
        self.target += &format!("&X-Amz-Expires={seconds}&X-Amz-SignedHeaders=host");
        format!("{}&X-Amz-Signature={}", self.target, self.signature(UNSIGNED).1)
    }

    fn dated(mut self) -> Self {
        if self.s3.key.is_some() {
            self.headers.insert("x-amz-date".into(), self.stamp.clone());
            self.headers.entry("x-amz-content-sha256".into()).or_insert_with(|| sha256(&self.body));
        }
        self
    }

    /// Frames the body in chunks of 64 KiB. Headers have to be set before.
    pub fn chunked(mut self, is_signed: bool, trailer: Option<(&str, &str)>) -> Self {
        let data = std::mem::take(&mut self.body);
        let kind = if is_signed { "AWS4-HMAC-SHA256" } else { "UNSIGNED" };
        let payload = format!(
            "STREAMING-{kind}-PAYLOAD{}",
            if trailer.is_some() || !is_signed { "-TRAILER" } else { "" }
        );
        self.headers.entry("x-amz-decoded-content-length".into()).or_insert(data.len().to_string());
        self.headers.extend(trailer.map(|(name, _)| ("x-amz-trailer".into(), name.into())));
        let mut all =
            self.with("content-encoding", "aws-chunked").with("x-amz-content-sha256", &payload).dated();
        let mut last = all.signature(&payload).1;
        for chunk in data.chunks(64 << 10).chain([&[][..]]) {
            last = all.sign_as("-PAYLOAD", &format!("{last}\n{}\n{}", sha256(""), sha256(chunk)));
            let signature = if is_signed { format!(";chunk-signature={last}") } else { String::new() };
            let end = if chunk.is_empty() { "" } else { "\r\n" };
            all.body.extend(
                [format!("{:x}{signature}\r\n", chunk.len()).as_bytes(), chunk, end.as_bytes()].concat(),
            );
        }
        if let Some((name, value)) = trailer {
            all.body.extend(format!("{name}:{value}\r\n").bytes());
            let signature =
                all.sign_as("-TRAILER", &format!("{last}\n{}", sha256(format!("{name}:{value}\n"))));
            all.body.extend(format!("x-amz-trailer-signature:{signature}\r\n").bytes().filter(|_| is_signed));
        }
        all.body.extend(b"\r\n");
        all
    }

    pub fn head(&self) -> String {
        let mut all = self.clone().dated();
        if all.s3.key.is_some() {
            let (names, signature) = all.signature(&all.headers["x-amz-content-sha256"]);
            let value = format!(
                "AWS4-HMAC-SHA256 Credential={}, SignedHeaders={names}, Signature={signature}",
                all.credential()
            );
            all = all.with("authorization", value);
        }
        all.headers.entry("content-length".into()).or_insert(self.body.len().to_string());
        let lines: String = all.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        format!("{} {} HTTP/1.1\r\n{lines}\r\n", all.method, all.target)
    }

    /// Sends no body yet.
    pub fn open(&self) -> Connection {
        let mut connection = self.s3.connect();
        connection.write(self.head());
        connection
    }

    /// Likewise, and waits until the service wants it.
    pub fn admitted(&self) -> Connection {
        let mut connection = self.clone().with("expect", "100-continue").open();
        assert_eq!(connection.head().status, 100);
        connection
    }

    pub fn send(&self) -> Response {
        self.s3.connect().ask(self)
    }

    #[track_caller]
    pub fn ok(&self) -> Response {
        let response = self.send();
        assert!((200..300).contains(&response.status), "{} {}: {response:?}", self.method, self.target);
        response
    }

    /// The error's code.
    pub fn code(&self) -> String {
        self.send().code()
    }
}

pub struct Connection<S = TcpStream>(pub BufReader<S>);

impl<S: Read + Write> Connection<S> {
    pub fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.get_mut().write_all(bytes.as_ref()).unwrap();
    }

    pub fn ask(&mut self, request: &Request) -> Response {
        self.write(request.head());
        self.write(&request.body);
        if request.method == "HEAD" { self.head() } else { self.response() }
    }

    pub fn head(&mut self) -> Response {
        let mut lines = (&mut self.0).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
        let status = lines.next().expect("an answer")[9..12].parse().unwrap();
        let pair = |line: String| {
            line.split_once(": ").map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        };
        Response { status, headers: lines.filter_map(pair).collect(), body: Vec::new() }
    }

    /// As much of the announced body as comes.
    pub fn rest(&mut self, mut response: Response) -> Response {
        let _ = (&mut self.0)
            .take(response.header("content-length").parse().unwrap_or(0))
            .read_to_end(&mut response.body);
        response
    }

    pub fn response(&mut self) -> Response {
        let head = self.head();
        self.rest(head)
    }

    pub fn is_closed(&mut self) -> bool {
        self.0.fill_buf().is_ok_and(<[u8]>::is_empty)
    }
}

pub struct Response {
    pub status: u16,
    pub headers: SortedMap<String, String>,
    pub body: Vec<u8>,
}

impl std::fmt::Debug for Response {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {:?} {:.2000}", self.status, self.headers, self.text())
    }
}

impl Response {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// What is in the elements of this name, still escaped.
    pub fn all(&self, name: &str) -> Vec<String> {
        let inside = |rest: &str| rest.split_once(&format!("</{name}>")).unwrap().0.to_owned();
        self.text().split(&format!("<{name}>")).skip(1).map(inside).collect()
    }

    /// Of its first error, or else its status.
    pub fn code(&self) -> String {
        self.all("Code").into_iter().next().unwrap_or_else(|| self.status.to_string())
    }
}
