//! `drystone report`: one text for a bug report, with the cluster's state and this host's configuration and logs.
//!
//! - **It has no secrets or users' data.** Each section takes named facts, and none dumps the metadata or a file. Logs are free
//!   text, so every line also goes through `redact`.
//! - **It ends in time, whatever is broken.** Each source has a thread. One that has not answered by the deadline is left behind,
//!   and its sections are listed as missing.
//! - **Its size is bounded,** by the number of sections and `SECTION_BYTES_MAX`.

mod cluster;
mod host;
mod logs;
mod redact;

use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::error::at;
use admin_reports::audit::Since;
use meta::date::date;
use redact::Redactor;
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;
use support_os::deadline::{Deadline, wall_ms};
use support_os::process::spawn_thread;

/// A longer section is cut. A log keeps its end, and any other section its beginning.
const SECTION_BYTES_MAX: usize = 1 << 20;
const LOG_FILES_MAX: usize = 8;
const PRIVATE_FILE: u32 = 0o600;

/// What a report covers.
#[derive(Clone, Debug)]
pub struct Options {
    /// What `drystone --version` says.
    pub version: &'static str,
    pub contact: Contact,
    /// Older lines of logs are left out.
    pub since: Since,
    pub timeout: Duration,
    /// Logs beside those of the journal and of `drystone start`.
    pub log_files: Vec<PathBuf>,
}

/// A section that could not be read.
#[derive(Debug, Serialize)]
pub struct MissingSection {
    pub section: String,
    pub why: String,
}

/// A finished report.
pub struct Report {
    pub text: String,
    pub missing: Vec<MissingSection>,
}

/// The lines of a section, or why there are none.
type Content = Result<Vec<String>, String>;

/// Sections that a thread reads one after the other.
struct Source {
    titles: Vec<String>,
    contents: Receiver<Content>,
}

impl Source {
    /// `read` delivers a content for each title, in their order.
    fn spawn(titles: Vec<String>, read: impl FnOnce(&dyn Fn(Content)) + Send + 'static) -> Self {
        let (sender, contents) = mpsc::channel();
        // A thread that cannot start drops the sender, as one that panics does.
        let _ = spawn_thread("report", move || read(&|content| drop(sender.send(content))));
        Self { titles, contents }
    }

    fn single(title: impl Into<String>, read: impl FnOnce() -> Content + Send + 'static) -> Self {
        Self::spawn(vec![title.into()], |deliver| deliver(read()))
    }

    fn next(&self, deadline: Deadline) -> Content {
        match self.contents.recv_timeout(deadline.remaining()) {
            Ok(content) => content,
            Err(RecvTimeoutError::Timeout) => Err("no answer within --timeout".to_owned()),
            Err(RecvTimeoutError::Disconnected) => Err("the thread that reads it has failed".to_owned()),
        }
    }
}

impl Options {
    /// Refuses what would break the bound on the report's size.
    pub fn check(&self) -> Result<(), admin_cluster::Error> {
        if self.log_files.len() > LOG_FILES_MAX {
            return Err(admin_cluster::Error::refused(
                "write the report",
                format!("give --log at most {LOG_FILES_MAX} times"),
            ));
        }
        Ok(())
    }
}

impl Report {
    /// Reads all that can be read within the timeout. Threads may outlive the call, so it is for a process that ends soon.
    pub fn collect(options: &Options) -> Self {
        let deadline = Deadline::after(options.timeout);
        let mut sources = vec![cluster::source(options)];
        sources.extend(host::sources(options));
        sources.extend(logs::sources(options));

        let redactor = Redactor::of_host();
        let mut body = String::new();
        let mut missing = Vec::new();
        for source in &sources {
            for title in &source.titles {
                let section = redactor.line(title);
                match source.next(deadline) {
                    Ok(lines) => body += &render_section(&section, &lines, &redactor),
                    Err(why) => missing.push(MissingSection { section, why: redactor.line(&why) }),
                }
            }
        }

        let mut text = format!(
            "Drystone report\nprogram  drystone {}\nhost     {}\nwritten  {}\n",
            options.version,
            support_os::host_name(),
            date(wall_ms())
        );
        if !missing.is_empty() {
            text += "\n== missing ==\n";
            text.extend(missing.iter().map(|MissingSection { section, why }| format!("{section}: {why}\n")));
        }
        Self { text: text + &body, missing }
    }
}

/// Connects so that no request waits for longer than `timeout`.
fn connect(contact: &Contact, timeout: Duration) -> Result<Cluster, admin_cluster::Error> {
    let mut limits = client::Options::default();
    limits.admin_timeout_ms = limits.admin_timeout_ms.min(timeout.as_millis() as u64);

    contact.connect_with(&contact.addresses()?, limits)
}

fn render_section(title: &str, lines: &[String], redactor: &Redactor) -> String {
    let mut text = String::new();
    for (index, line) in lines.iter().enumerate() {
        if text.len() >= SECTION_BYTES_MAX {
            text += &format!("[{} more lines are left out]\n", lines.len() - index);
            break;
        }
        text += &redactor.line(line);
        text.push('\n');
    }

    format!("\n== {title} ==\n{}", if text.is_empty() { "none\n" } else { &text })
}

/// One line of JSON for each item.
fn json_lines<T: Serialize>(items: impl IntoIterator<Item = T>) -> Content {
    items.into_iter().map(|item| serde_json::to_string(&item).map_err(|error| error.to_string())).collect()
}

/// A name with the present time, like `drystone-report-2031-04-05-180000.txt`.
pub fn default_file_name() -> PathBuf {
    let time = date(wall_ms()).replace(" UTC", "").replace(' ', "-").replace(':', "");
    format!("drystone-report-{time}.txt").into()
}

/// Creates the report's file, which only its owner may read.
pub fn create_file(path: &Path, overwrite: bool) -> Result<File, admin_cluster::Error> {
    let mut open = OpenOptions::new();
    open.write(true).mode(PRIVATE_FILE).create(true).truncate(true).create_new(!overwrite);

    open.open(path).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => admin_cluster::Error::refused(
            format!("write {}", path.display()),
            "the file exists: --overwrite replaces it",
        ),
        _ => at("create", path)(error),
    })
}
