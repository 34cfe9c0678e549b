//! `s3_client` as the tests use it: over plain TCP to a rig's services, with short forms that panic where a connection fails.

use super::rig::S3Rig;
use crate::{LIMIT, TestCluster};
use base64::prelude::{BASE64_STANDARD, Engine};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use s3_client::{ChunkSigning, Signer};
use s3_protocol::AccessKey;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};

pub use s3_client::{Response, UNSIGNED_PAYLOAD as UNSIGNED, percent_encode as escape};

/// The service accepts any region.
const REGION: &str = "moon";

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

/// The time this many seconds from now, in seconds since 1970.
fn time_s(ahead_s: i64) -> u64 {
    (support_os::deadline::wall_ms() / 1000).saturating_add_signed(ahead_s)
}

/// The time this many seconds from now, as `20130524T000000Z`.
pub fn stamp(ahead_s: i64) -> String {
    s3_client::timestamp(time_s(ahead_s))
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
        let unsigned = s3_client::Request::new(method, &self.address.to_string(), target);
        Request { s3: self.clone(), unsigned, time_s: time_s(0) }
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

/// A request that is signed when it is sent, if its client has a key.
#[derive(Clone)]
pub struct Request {
    s3: S3,
    unsigned: s3_client::Request,
    time_s: u64,
}

impl Deref for Request {
    type Target = s3_client::Request;

    fn deref(&self) -> &Self::Target {
        &self.unsigned
    }
}

impl DerefMut for Request {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.unsigned
    }
}

impl Request {
    pub fn with(self, name: &str, value: impl ToString) -> Self {
        Self { unsigned: self.unsigned.with(name, value.to_string()), ..self }
    }

    pub fn with_all(self, headers: &[(&str, &str)]) -> Self {
        headers.iter().fold(self, |request, (name, value)| request.with(name, value))
    }

    pub fn body(self, bytes: impl AsRef<[u8]>) -> Self {
        Self { unsigned: self.unsigned.with_body(bytes.as_ref()), ..self }
    }

    /// Dates the signature this many seconds from now.
    pub fn at(self, ahead_s: i64) -> Self {
        Self { time_s: time_s(ahead_s), ..self }
    }

    pub fn signer(&self) -> Signer {
        let key = self.s3.key.as_ref().expect("the client has a key");
        Signer::new(&key.id, &key.secret, REGION, self.time_s)
    }

    /// Its target, for anybody.
    pub fn presign(self, seconds: u64) -> String {
        let signer = self.signer();
        self.unsigned.presigned_target(&signer, seconds)
    }

    /// Frames the body in chunks of 64 KiB. Headers have to be set before.
    pub fn chunked(self, is_signed: bool, trailer: Option<(&str, &str)>) -> Self {
        let signer = self.signer();
        let signing = if is_signed { ChunkSigning::Signed } else { ChunkSigning::Unsigned };
        Self { unsigned: self.unsigned.chunked(&signer, signing, trailer), ..self }
    }

    pub fn head(&self) -> String {
        match self.s3.key {
            Some(_) => self.unsigned.clone().signed(&self.signer()).head(),
            None => self.unsigned.head(),
        }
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
        Response::read_head(&mut self.0).expect("an answer")
    }

    /// As much of the announced body as comes.
    pub fn rest(&mut self, mut response: Response) -> Response {
        let _ = response.read_body(&mut self.0);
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
