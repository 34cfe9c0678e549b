//! Writes the access log of S3 on a thread of its own, so that a slow or full disk holds up no request.

use admin_cluster::Error;
use s3_http::AccessLogSink;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::JoinHandle;

/// The most lines that wait to be written. Further ones are dropped, and the log says how many.
const QUEUED_LINES_MAX: usize = 16_384;
/// The lines name users and their objects.
const FILE_MODE: u32 = 0o640;

struct LogWriter {
    path: PathBuf,
    lines: Receiver<String>,
    dropped: Arc<AtomicU64>,
}

/// Starts the thread, which ends when the last clone of the sink is dropped.
pub(crate) fn start(path: &Path) -> Result<(AccessLogSink, JoinHandle<Result<(), Error>>), Error> {
    let (sender, lines) = sync_channel(QUEUED_LINES_MAX);
    let dropped = Arc::new(AtomicU64::new(0));

    let writer = LogWriter { path: path.to_owned(), lines, dropped: dropped.clone() };
    let thread = support_os::process::spawn_thread("s3-access-log", move || {
        writer.run();
        Ok(())
    })?;

    let sink = move |line| {
        if sender.try_send(line).is_err() {
            dropped.fetch_add(1, Relaxed);
        }
    };
    Ok((Arc::new(sink), thread))
}

/// Opens the log. That happens for each batch of lines, so the file can be rotated by renaming it.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    // A pipe without a reader must not block the caller.
    let flags = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    File::options().append(true).create(true).mode(FILE_MODE).custom_flags(flags).open(path)
}

impl LogWriter {
    fn run(self) {
        let mut is_failing = false;
        while let Ok(first) = self.lines.recv() {
            let lines: Vec<String> =
                [first].into_iter().chain(self.lines.try_iter().take(QUEUED_LINES_MAX)).collect();
            let dropped = self.dropped.swap(0, Relaxed);

            let result = self.append(&lines, dropped);
            if let Err(error) = &result {
                self.dropped.fetch_add(dropped + lines.len() as u64, Relaxed);
                if !is_failing {
                    tracing::warn!("cannot write the access log {}: {error}", self.path.display());
                }
            }
            is_failing = result.is_err();
        }
    }

    fn append(&self, lines: &[String], dropped: u64) -> io::Result<()> {
        let mut text = if dropped > 0 { format!("{{\"dropped\":{dropped}}}\n") } else { String::new() };
        for line in lines {
            text.extend([line, "\n"]);
        }

        let mut file = open(&self.path)?;
        let length = file.metadata()?.len();
        let result = file.write_all(text.as_bytes());
        if result.is_err() {
            // Half a line would spoil the next one. If this fails too, there is nothing more to do.
            let _ = file.set_len(length);
        }
        result
    }
}
