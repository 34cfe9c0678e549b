//! The ways in which programs keep their blocks in a mount and in a bucket.

use s3_client::Response;
use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::wait_for;
use testbed_system::clients::Medium;
use testbed_system::s3::http_client::{Request, S3};

pub const BUCKET: &str = "box";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// That of awscli.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// This is longer than any outage of the year.
const RETRY_LIMIT: Duration = Duration::from_secs(300);
const SERVICE_UNAVAILABLE: u16 = 503;

/// Pages of one file, which stays open and locked.
pub struct Database(File);

impl Database {
    const NAME: &str = "database";

    pub fn create(mount: &Path) -> Self {
        let file = File::create_new(mount.join(Self::NAME)).unwrap();
        file.lock().unwrap();
        Self(file)
    }

    pub fn open_to_read(mount: &Path) -> Self {
        Self(File::options().read(true).open(mount.join(Self::NAME)).unwrap())
    }
}

impl Medium for Database {
    const BLOCK_BYTES: usize = 8 << 10;

    fn write(&self, block: u64, data: &[u8]) {
        self.0.write_all_at(data, block * Self::BLOCK_BYTES as u64).unwrap();
        self.0.sync_data().unwrap();
    }

    fn read(&self, block: u64) -> Vec<u8> {
        let mut data = vec![0; Self::BLOCK_BYTES];
        self.0.read_exact_at(&mut data, block * Self::BLOCK_BYTES as u64).unwrap();
        data
    }
}

/// A file for each block in this directory, which is replaced by a rename.
pub struct Documents(pub PathBuf);

impl Medium for Documents {
    const BLOCK_BYTES: usize = 10_000;

    fn write(&self, block: u64, data: &[u8]) {
        let draft = self.0.join("draft");
        let mut file = File::create_new(&draft).unwrap();
        file.write_all(data).unwrap();
        file.sync_all().unwrap();

        fs::rename(draft, self.0.join(block.to_string())).unwrap();
    }

    fn read(&self, block: u64) -> Vec<u8> {
        fs::read(self.0.join(block.to_string())).unwrap()
    }
}

/// An object for each block.
#[derive(Clone)]
pub struct Bucket(pub S3);

impl Bucket {
    /// Like an SDK, it repeats a request that has lost its connection or got a 503. Any other failure is an error.
    fn ask(&self, request: &Request) -> Response {
        let response = wait_for(RETRY_LIMIT, RETRY_PAUSE, |has_timed_out| match self.ask_once(request) {
            Ok(response) if response.status != SERVICE_UNAVAILABLE => Some(response),
            failure => {
                assert!(!has_timed_out, "{} {}: {failure:?}", request.method, request.target);
                None
            }
        });
        assert_eq!(response.status, 200, "{} {}: {}", request.method, request.target, response.text());
        response
    }

    fn ask_once(&self, request: &Request) -> io::Result<Response> {
        let mut stream = TcpStream::connect_timeout(&self.0.address, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(TRANSFER_TIMEOUT))?;
        stream.set_write_timeout(Some(TRANSFER_TIMEOUT))?;
        stream.set_nodelay(true)?;

        stream.write_all(request.head().as_bytes())?;
        stream.write_all(&request.body)?;

        let mut connection = BufReader::new(stream);
        let mut response = Response::read_head(&mut connection)?;
        response.read_body(&mut connection)?;
        Ok(response)
    }
}

impl Medium for Bucket {
    const BLOCK_BYTES: usize = 20_000;

    fn write(&self, block: u64, data: &[u8]) {
        self.ask(&self.0.put(&format!("/{BUCKET}/{block}")).body(data));
    }

    fn read(&self, block: u64) -> Vec<u8> {
        self.ask(&self.0.get(&format!("/{BUCKET}/{block}"))).body
    }
}
