//! A cluster with a pool `p` and a service whose API has a free port, and a client that sends whatever it is told to.

#![allow(clippy::disallowed_methods, reason = "as a client would")]

use crate::{LIMIT, TestCluster, said, wait_until};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use testbed_rig::Service;

/// A `drystone serve` that has told the address of its API.
pub struct ApiServer {
    pub process: Service,
    pub address: SocketAddr,
}

impl ApiServer {
    /// Waits until it listens.
    pub fn start(mut command: Command) -> Self {
        command.stdout(Stdio::piped());
        let mut process = Service::start(command).unwrap();

        let printed = BufReader::new(process.child.stdout.take().unwrap());
        let line = printed.lines().nth(1).expect("it has no API").unwrap();
        let address = line.split_once("://").unwrap().1.split(';').next().unwrap().parse().unwrap();
        Self { process, address }
    }
}

pub struct ApiRig {
    pub service: ApiServer,
    pub cluster: TestCluster,
    /// The key file of the service and of commands: the cluster's secret, or `none`.
    pub secret: PathBuf,
}

/// `drystone serve` on loopback.
pub fn serve(cluster: &TestCluster, flags: &str) -> Command {
    let line = format!("serve --nfs none --portmap none --s3 127.0.0.1 --s3-threads 1 {flags}");
    cluster.command(&Vec::from_iter(line.split_whitespace()))
}

impl ApiRig {
    pub fn closed(nodes: u64) -> Self {
        let cluster = TestCluster::prepared(nodes);
        let secret = cluster.fleet.close(false).unwrap();
        Self::on(cluster, secret)
    }

    pub fn open() -> Self {
        Self::on(TestCluster::prepared(1), "none".into())
    }

    fn on(mut cluster: TestCluster, secret: PathBuf) -> Self {
        cluster.fleet.start_all().unwrap();
        let mut command = serve(&cluster, "--api 127.0.0.1:0 --api-host store.example");
        command.env("DRYSTONE_KEY_FILE", &secret);
        let rig = Self { service: ApiServer::start(command), cluster, secret };
        wait_until("the disks' classes", || {
            rig.json("disk ls").as_array().unwrap().iter().all(|disk| disk["class"].is_string())
        });
        rig.ok(&format!("pool create p --pgs 4 --copies {}", rig.cluster.fleet.nodes.len().min(2)));
        rig.ok("status --wait-clean 60");
        rig
    }

    pub fn another_service(&self) -> ApiServer {
        let mut command = serve(&self.cluster, "--api 127.0.0.1:0 --host other");
        command.env("DRYSTONE_KEY_FILE", &self.secret);
        ApiServer::start(command)
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.command(&Vec::from_iter(line.split_whitespace()));
        command.env("DRYSTONE_KEY_FILE", &self.secret);
        command
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "drystone {line}: {}", said(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        self.ok(&format!("--json {line}")).parse().unwrap()
    }

    /// A client that sends this after `Bearer`, unless it is empty.
    pub fn client(&self, key: &str) -> Client {
        Client { address: self.service.address, key: key.to_owned() }
    }

    /// A client with a new key: its name and its flags.
    pub fn with_key(&self, line: &str) -> Client {
        self.client(&self.ok(&format!("key create {line}")))
    }

    pub fn admin(&self) -> Client {
        self.with_key("anna --role admin")
    }
}

#[derive(Clone)]
pub struct Client {
    pub address: SocketAddr,
    pub key: String,
}

pub struct Answer {
    pub status: u16,
    /// In small letters.
    pub head: String,
    pub body: Vec<u8>,
    /// It has its last chunk, if it has chunks.
    pub is_whole: bool,
}

impl Answer {
    pub fn read(mut stream: TcpStream) -> Self {
        let mut all = Vec::new();
        stream.read_to_end(&mut all).unwrap();
        let end = all.windows(4).position(|four| four == b"\r\n\r\n").expect("no answer");
        let (head, mut rest) = (String::from_utf8_lossy(&all[..end]).to_lowercase(), &all[end + 4..]);
        let mut answer =
            Self { status: head[9..12].parse().unwrap(), body: rest.to_vec(), is_whole: true, head };
        if answer.head.contains("transfer-encoding: chunked") {
            (answer.body, answer.is_whole) = (Vec::new(), false);
            while let Some(Ok(line)) = rest.by_ref().lines().next() {
                let length = usize::from_str_radix(&line, 16).unwrap();
                answer.is_whole = length == 0;
                answer.body.extend(rest.iter().take(length));
                rest = rest.get(length + 2..).unwrap_or_default();
            }
        }
        answer
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("no JSON: {}", self.head))
    }

    #[track_caller]
    pub fn ok(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.json());
        self.json()
    }

    /// It has failed in this way, and says these words.
    #[track_caller]
    pub fn refuses(&self, status: u16, kind: &str, words: &str) {
        let all = self.json();
        assert!(
            self.status == status && all["error"]["kind"] == kind && all.to_string().contains(words),
            "{}: {all}",
            self.status
        );
    }
}

impl Client {
    /// Sends the head of a request. `headers` are whole lines, and may have a `Host` of their own.
    pub fn begin(&self, method: &str, route: &str, headers: &[&str]) -> TcpStream {
        let path = if route.starts_with('/') { route.to_owned() } else { format!("/api/v1/{route}") };
        let mut lines = vec![format!("{method} {path} HTTP/1.1"), "Connection: close".to_owned()];
        lines.extend(
            (!headers.iter().any(|line| line.starts_with("Host:")))
                .then(|| format!("Host: {}", self.address)),
        );
        lines.extend((!self.key.is_empty()).then(|| format!("Authorization: Bearer {}", self.key)));
        lines.extend(headers.iter().map(|line| (*line).to_owned()));
        let mut stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(2 * LIMIT)).unwrap();
        stream.write_all((lines.join("\r\n") + "\r\n\r\n").as_bytes()).unwrap();
        stream
    }

    pub fn send(&self, method: &str, route: &str, headers: &[&str], body: &[u8]) -> Answer {
        let mut stream =
            self.begin(method, route, &[headers, &[&format!("Content-Length: {}", body.len())]].concat());
        stream.write_all(body).unwrap();
        Answer::read(stream)
    }

    pub fn get(&self, route: &str) -> Answer {
        self.send("GET", route, &[], &[])
    }

    /// Waits for the operation's end, unless the route has a query.
    pub fn post(&self, route: &str, body: Value) -> Answer {
        let is_own = route.contains('?')
            || route.starts_with("session")
            || route.starts_with("tasks")
            || matches!(route, "image/export" | "s3/object-get" | "download/ticket");
        self.send(
            "POST",
            &if is_own { route.to_owned() } else { format!("{route}?wait=60") },
            &[],
            body.to_string().as_bytes(),
        )
    }

    /// One field of each item of a listing.
    #[track_caller]
    pub fn listed(&self, route: &str, field: &str) -> Vec<String> {
        let page = self.get(route).ok();
        page["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item[field].as_str().unwrap().to_owned())
            .collect()
    }

    /// A task once it has ended.
    pub fn end_of(&self, task: &Value) -> Value {
        let look = || self.get(&format!("tasks/own/{}", task["id"].as_str().unwrap())).ok();
        wait_until("a task to end", || look()["state"] != "running");
        look()
    }
}

/// Without what differs from one look to the next.
pub fn timeless(value: &Value) -> Value {
    match value {
        Value::Array(all) => all.iter().map(timeless).collect(),
        Value::Object(all) => all
            .iter()
            .filter(|(name, _)| !name.ends_with("_ms"))
            .map(|(name, value)| (name.clone(), timeless(value)))
            .collect(),
        other => other.clone(),
    }
}
