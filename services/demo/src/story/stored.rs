//! A scene of the demonstration: objects in a store whose leader dies. The requests come from `s3_client`, so it needs no
//! client to be installed.

use super::served::said;
use super::{Demo, POOL, REFRESH, STEP_LIMIT};
use admin_cluster::Error;
use admin_cluster::files::StoreDetails;
use s3_client::{Request, Signer};
use serde::Deserialize;
use std::fmt::Display;
use std::io::BufReader;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use support_os::child::Child;
use support_os::deadline::{Stopwatch, wall_ms};

const NAME: &str = "main";
const REGION: &str = "us-east-1";
const BUCKET: &str = "/photos";
/// Both listen at the store's port, so each has an address of its own.
const GATEWAYS: [(&str, Ipv4Addr); 2] =
    [("gateway1", Ipv4Addr::new(127, 0, 0, 1)), ("gateway2", Ipv4Addr::new(127, 0, 0, 2))];
const OBJECTS: usize = 32;
/// Each object is larger than the one before by this.
const STEP_BYTES: usize = 30_000;

fn failed(why: impl Display) -> Error {
    Error::refused(format!("use store {NAME}"), why.to_string())
}

fn content(number: usize) -> Vec<u8> {
    format!("photo {number}\n").bytes().cycle().take(number * STEP_BYTES).collect()
}

/// What `s3 key create` prints.
#[derive(Deserialize)]
struct Key {
    access_key: String,
    secret_key: String,
}

impl Key {
    /// Sends a request, and returns the body of a response that says 200.
    fn ask(&self, to: SocketAddr, method: &str, path: &str, body: &[u8]) -> Result<Vec<u8>, Error> {
        let signer = Signer::new(&self.access_key, &self.secret_key, REGION, wall_ms() / 1000);
        let request = Request::new(method, &to.to_string(), path).with_body(body).signed(&signer);

        let stream = TcpStream::connect_timeout(&to, STEP_LIMIT).map_err(failed)?;
        stream.set_read_timeout(Some(STEP_LIMIT)).map_err(failed)?;
        stream.set_nodelay(true).map_err(failed)?;

        let response = request.send(&mut BufReader::new(stream)).map_err(failed)?;
        if response.status != 200 {
            return Err(failed(format!("{method} {path}: {} {}", response.status, response.text())));
        }
        Ok(response.body)
    }
}

impl Demo<'_> {
    pub(super) fn store_objects(&mut self) -> Result<(), Error> {
        self.say(&format!(
            "an S3 store {NAME} with two gateways; the one that leads will be killed while objects are put"
        ))?;
        let port = support_os::ports::free_ports(1)?.first().map_or(0, SocketAddr::port);
        let s3 = |demo: &Self, line: &str| said(demo.command().arg("s3").args(line.split(' ')));
        s3(self, &format!("create {NAME} --pool {POOL} --port {port}"))?;
        let start = |(host, ip): (&'static str, Ipv4Addr)| {
            let line =
                format!("serve --nfs none --portmap none --api none --host {host} --s3 {ip} --s3-threads 1");
            let log = self.dir.path().join(format!("{host}.log"));
            Ok((host, SocketAddr::from((ip, port)), self.spawn(&Vec::from_iter(line.split(' ')), &log)?))
        };
        let mut gateways: Vec<(&str, SocketAddr, Child)> =
            GATEWAYS.into_iter().map(start).collect::<Result<_, Error>>()?;
        let (image, watch) = (self.cluster.image(&format!("s3/{NAME}"))?.id, Stopwatch::start());
        while StoreDetails::read(&mut self.cluster, image)?.status.leader.is_none()
            || gateways.iter().any(|(_, at, _)| TcpStream::connect_timeout(at, REFRESH).is_err())
        {
            self.stop.check()?;
            if watch.elapsed() > STEP_LIMIT {
                return Err(failed(format!(
                    "it gets no leader, or the gateways do not listen at port {port}"
                )));
            }
            std::thread::park_timeout(REFRESH);
        }
        let key: Key = serde_json::from_str(&s3(self, "key create demo --json")?)?;
        // Requests take turns among the gateways that live, as a balancer would have it.
        let ask = |demo: &Self,
                   gateways: &[(&str, SocketAddr, Child)],
                   turn: usize,
                   method,
                   path: &str,
                   body: &[u8]| {
            demo.audience.busy(Some(format!("objects in {NAME}")));
            demo.stop.check()?;
            let (_, at, _) = gateways.iter().cycle().nth(turn).ok_or_else(|| failed("no gateway is left"))?;
            key.ask(*at, method, path, body)
        };
        ask(self, &gateways, 0, "PUT", BUCKET, &[])?;
        let mut longest = std::time::Duration::ZERO;
        for number in 1..=OBJECTS {
            if number == OBJECTS / 2 {
                let leader = StoreDetails::read(&mut self.cluster, image)?
                    .status
                    .leader
                    .ok_or_else(|| failed("it has no leader"))?;
                gateways.retain(|(host, ..)| *host != leader);
                self.say(&format!("      {leader} killed with SIGKILL"))?;
            }
            let watch = Stopwatch::start();
            ask(self, &gateways, number, "PUT", &format!("{BUCKET}/{number}"), &content(number))?;
            longest = longest.max(watch.elapsed());
        }
        self.say(&format!(
            "      the other has taken over: no error, and the longest PUT took {} ms",
            longest.as_millis()
        ))?;
        for number in 1..=OBJECTS {
            if ask(self, &gateways, number, "GET", &format!("{BUCKET}/{number}"), &[])? != content(number) {
                return Err(failed(format!("object {number} has other data than was put")));
            }
        }
        self.say(&format!("      {OBJECTS} objects read back and verified"))?;
        self.say(&format!("      s3 check: {}", s3(self, "check")?))?;
        // A store with a port and without a service would be a warning in the scenes that follow.
        s3(self, &format!("set {NAME} --port none")).map(drop)
    }
}
