//! The ends of this host's logs: the journal's, those of `drystone start`, and files that the caller names.

use super::{Content, Options, SECTION_BYTES_MAX, Source, redact};
use admin_cluster::standalone::{self, SERVICES};
use meta::date::date;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use support_os::child::{self, Child};
use support_os::deadline::wall_ms;

/// Less than a section may have, because a redacted line can be longer than it was.
const LOG_BYTES_MAX: usize = SECTION_BYTES_MAX / 2;
const JOURNAL_ERROR_BYTES_MAX: u64 = 4096;
/// The length of `2031-04-05T18:00:00`.
const TIMESTAMP_BYTES: usize = 19;
const OMISSION: &str = "[earlier lines are left out]";

/// How `journalctl` selects each log. They are read apart, so that a busy one does not crowd out the others.
const JOURNALS: [(&str, &str); 5] = [
    ("--unit", "drystone"),
    ("--unit", "drystone-serve"),
    ("--unit", "drystone-attach"),
    ("--unit", "drystone-map"),
    ("--identifier", "drystone-mount"),
];

pub(super) fn sources(options: &Options) -> Vec<Source> {
    let since_ms = options.since.at_ms(wall_ms());
    let of_files = |name: &str, files: Vec<PathBuf>| {
        Source::single(format!("log of {name}"), move || read_files(&files, since_ms))
    };

    let mut sources = Vec::new();
    if let Some(directory) = standalone::directory() {
        for service in SERVICES {
            sources.push(of_files(service, standalone::log_files(&directory, service).to_vec()));
        }
    } else {
        for (flag, name) in JOURNALS {
            sources.push(Source::single(format!("journal of {name}"), move || {
                read_journal(flag, name, since_ms)
            }));
        }
    }

    sources
        .extend(options.log_files.iter().map(|file| of_files(&file.to_string_lossy(), vec![file.clone()])));
    sources
}

fn read_journal(flag: &str, name: &str, since_ms: u64) -> Content {
    let failed = |error: io::Error| format!("cannot run journalctl: {error}");

    // The newest entries come first, so the reading can end at the bound.
    let mut command = child::command(Path::new("journalctl"));
    command.args([flag, name, "--since", &format!("@{}", since_ms / 1000)]);
    command.args(["--reverse", "--quiet", "--no-pager", "--utc", "--output", "short-iso-precise"]);
    let mut child = Child(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(failed)?);

    let entries = read_at_most(child.0.stdout.as_mut(), LOG_BYTES_MAX as u64).map_err(failed)?;
    let text = String::from_utf8_lossy(&entries);
    let mut lines = Vec::from_iter(text.lines().rev());
    if entries.len() == LOG_BYTES_MAX {
        lines.splice(..1, [OMISSION]);
        return Ok(redact::log(&lines));
    }

    let complaint = read_at_most(child.0.stderr.as_mut(), JOURNAL_ERROR_BYTES_MAX).map_err(failed)?;
    if !child.0.wait().map_err(failed)?.success() {
        return Err(format!("journalctl has failed: {}", String::from_utf8_lossy(&complaint).trim()));
    }
    if lines.is_empty() && !rustix::process::geteuid().is_root() {
        return Err("it has no entries that this user may read: run the command as root".to_owned());
    }
    Ok(redact::log(&lines))
}

fn read_at_most(source: Option<impl Read>, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(source) = source {
        source.take(bytes_max).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Reads a log whose parts are in `files`, the oldest first. Only the last has to exist.
fn read_files(files: &[PathBuf], since_ms: u64) -> Content {
    let mut bytes = Vec::new();
    for (index, path) in files.iter().enumerate() {
        match read_end(path) {
            Ok(end) => bytes.extend(end),
            Err(error) if error.kind() == io::ErrorKind::NotFound && index + 1 < files.len() => {}
            Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
        }
    }

    let text = String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(LOG_BYTES_MAX)..]);
    let mut lines = Vec::from_iter(text.lines());
    if bytes.len() >= LOG_BYTES_MAX {
        // The rest of a line would lack what marks a secret or a name in it.
        lines.splice(..1, [OMISSION]);
    }

    let lines = redact::log(&lines);
    let since = date(since_ms).replacen(' ', "T", 1);
    let is_older = |line: &String| timestamp(line).is_some_and(|time| time < &since[..TIMESTAMP_BYTES]);
    let first = lines.iter().rposition(is_older).map_or(0, |last_older| last_older + 1);
    Ok(lines.into_iter().skip(first).collect())
}

fn read_end(path: &Path) -> io::Result<Vec<u8>> {
    let metadata = path.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }

    let mut file = File::options().read(true).open(path)?;
    file.seek(SeekFrom::Start(metadata.len().saturating_sub(LOG_BYTES_MAX as u64)))?;
    read_at_most(Some(file), LOG_BYTES_MAX as u64)
}

/// The time in UTC with which the services begin a line.
fn timestamp(line: &str) -> Option<&str> {
    let word = line.split(' ').next()?;
    let is_time = word.starts_with(|c: char| c.is_ascii_digit()) && word.contains('T') && word.ends_with('Z');
    word.get(..TIMESTAMP_BYTES).filter(|_| is_time)
}
