//! A PostgreSQL server on one way in, and a session that commits numbered rows to it.
//!
//! The session is never opened again, so a restart of the server ends it just as a failed statement does.

use super::client_host::{ClientHost, INDEX, Way};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::deadline::{Deadline, Stopwatch, poll_until};
use support_os::process::spawn_thread;
use testbed_system::hosts::in_network;

/// The load is light, because most servers run under emulation.
const PAUSE_BETWEEN_COMMITS: Duration = Duration::from_millis(700);
/// The first commit after an outage may have been made before it.
const COMMITS_OF_RECOVERY: u64 = 3;
const POLL: Duration = Duration::from_millis(100);
/// The limit of a statement outside an outage, in seconds.
const STATEMENT_LIMIT: &str = "300";
/// What a row holds beside its number `n`. It is large enough for the table and the write-ahead log to grow all the time.
const PAYLOAD: &str = "repeat(md5(n::text), 50)";
const ERRORS_IN_LOG: [&str; 6] =
    ["ERROR:", "FATAL:", "PANIC:", "could not", "Input/output error", "terminating any other"];

#[derive(Default)]
struct Progress {
    /// The rows from 1 to this one are committed.
    acknowledged: u64,
    longest_wait: Duration,
}

pub struct Database<'a> {
    pub way: Way,
    /// Why it is no longer judged.
    pub failure: Option<String>,
    client: &'a ClientHost,
    session: Child,
    writer: JoinHandle<()>,
    progress: Arc<Mutex<Progress>>,
}

/// The arguments of `psql`. It prints bare values, and ends at the first error.
fn psql_arguments(way: Way) -> Vec<String> {
    let server = format!("-h {} -p {} -U postgres", way.place.address(), way.port);
    format!("-XAtq -v ON_ERROR_STOP=1 {server}").split(' ').map(str::to_owned).collect()
}

/// Commits rows until the session ends.
fn write_rows(mut input: impl Write, output: impl BufRead, progress: &Mutex<Progress>) {
    let mut replies = output.lines();
    for row in 1.. {
        let watch = Stopwatch::start();
        let statement = format!("insert into acknowledged select n, {PAYLOAD} from (select {row} n) new;");
        if writeln!(input, "{statement}\n\\echo {row}").is_err() {
            return;
        }
        let Some(Ok(reply)) = replies.next() else { return };
        assert_eq!(reply, row.to_string());

        let mut progress = progress.lock().unwrap();
        progress.acknowledged = row;
        progress.longest_wait = progress.longest_wait.max(watch.elapsed());
        drop(progress);
        std::thread::park_timeout(PAUSE_BETWEEN_COMMITS);
    }
}

impl<'a> Database<'a> {
    /// Mounts the way, and starts its server and the session.
    pub fn start(client: &'a ClientHost, way: Way) -> Self {
        client.must(way.place, &format!("start_postgres {} {}", way.name, way.port));

        let log = File::create_new(client.logs.join(format!("psql-{}.log", way.name))).unwrap();
        let mut command = Command::new("psql");
        command.args(psql_arguments(way)).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        let mut session = in_network(INDEX, || command.spawn().unwrap());

        let input = session.stdin.take().unwrap();
        let output = BufReader::new(session.stdout.take().unwrap());
        let progress = Arc::<Mutex<Progress>>::default();
        let shared = progress.clone();
        let writer = spawn_thread("writer", move || write_rows(input, output, &shared)).unwrap();
        Self { way, failure: None, client, session, writer, progress }
    }

    fn acknowledged(&self) -> u64 {
        self.progress.lock().unwrap().acknowledged
    }

    /// The longest wait for a commit since the last call.
    pub fn take_longest_wait(&self) -> Duration {
        std::mem::take(&mut self.progress.lock().unwrap().longest_wait)
    }

    fn log_of(&self, program: &str) -> String {
        std::fs::read_to_string(self.client.logs.join(format!("{program}-{}.log", self.way.name))).unwrap()
    }

    pub fn wait_for_commits(&self, deadline: Deadline) -> Result<(), String> {
        let enough = self.acknowledged() + COMMITS_OF_RECOVERY;
        // Another server may have used the time up.
        let limit = deadline.remaining().max(testbed_system::LIMIT);
        let has_settled =
            poll_until(limit, POLL, || self.acknowledged() >= enough || self.writer.is_finished());

        if self.writer.is_finished() {
            return Err(format!("the session has ended: {}", self.log_of("psql")));
        }
        if has_settled { Ok(()) } else { Err("the server does not commit again".to_owned()) }
    }

    /// Runs a statement in a session of its own.
    fn query(&self, statement: &str) -> Result<String, String> {
        let mut command = Command::new("timeout");
        command.args([STATEMENT_LIMIT, "psql", "-c", statement]).args(psql_arguments(self.way));
        let output = in_network(INDEX, || command.output().unwrap());

        if !output.status.success() {
            return Err(format!(
                "{statement}: {}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            ));
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Has the server write and sync its tables, through descriptors from before the outage.
    pub fn checkpoint(&self) -> Result<(), String> {
        self.query("checkpoint").map(drop)
    }

    pub fn check_log(&self) -> Result<(), String> {
        let log = self.log_of("postgres");
        let error = log.lines().find(|line| ERRORS_IN_LOG.iter().any(|sign| line.contains(sign)));
        error.map_or(Ok(()), |line| Err(format!("the server has logged: {line}")))
    }

    /// Crashes the server under its load, and starts it on a new mount, so that it reads from the cluster. Returns the number of
    /// acknowledged rows, which must all be there.
    pub fn audit(&mut self) -> Result<u64, String> {
        self.wait_for_commits(Deadline::after(Duration::ZERO))?;
        self.check_log()?;

        let Way { name, place, port } = self.way;
        self.client.step(place, &format!("crash_postgres {name}"))?;
        testbed_system::wait_until("the session to end", || self.writer.is_finished());
        self.client.step(place, &format!("start_postgres {name} {port}"))?;

        let acknowledged = self.acknowledged();
        let intact = format!("n <= {acknowledged} and payload = {PAYLOAD}");
        let found = self.query(&format!("select count(distinct n) from acknowledged where {intact}"))?;
        if found != acknowledged.to_string() {
            return Err(format!("{acknowledged} rows were acknowledged, and {found} are there"));
        }
        Ok(acknowledged)
    }
}

impl Drop for Database<'_> {
    fn drop(&mut self) {
        let _ = self.session.kill().and_then(|()| self.session.wait());
    }
}
