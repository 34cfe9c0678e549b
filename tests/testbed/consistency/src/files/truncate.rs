//! Programs read a log while another host empties it, as logrotate's `copytruncate` does. They get its text or an early end.

use super::Workdir;
use super::access::{self, ReadBy};
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::record::{Bytes, Record};
use crate::stage::{Client, in_parallel};
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

const STEPS: u64 = 14;
/// Long enough for several read-aheads to be in flight.
const LOG_BYTES: usize = 3 << 20;
const READERS: usize = 3;
/// The truncation begins this long after the reads at most.
const DELAY_US_MAX: u64 = 3_000;

pub(super) fn run(dir: &Workdir<'_>) -> Checked<Evidence> {
    let history = History::new();
    let text = Record { id: dir.stage.round.next_id(), len: LOG_BYTES }.encode();

    dir.stage.client(0).repeat(STEPS, |client| {
        client.host = client.rng.below(dir.paths.len() as u64) as usize;
        let begin = client.now();
        let lengths = race(dir, client, &text)?;
        client.note(&history, begin, lengths);
        Ok(())
    })?;
    Ok(history.into_events().len())
}

/// Returns how far each reader has come.
fn race(dir: &Workdir<'_>, client: &mut Client<'_>, text: &[u8]) -> Checked<Vec<usize>> {
    let name = client.round().next_id().to_string();
    let path = dir.path(client, &name);
    std::fs::write(&path, text)?;

    let mut options = File::options();
    options.read(true).custom_flags(if dir.promises.fresh_reads { 0 } else { libc::O_DIRECT });
    let mut readers = Vec::new();
    for _ in 0..READERS {
        let file = options.open(dir.path_on_next_host(client, &name))?;
        readers.push((file, client.pick(&[ReadBy::Pread, ReadBy::Pread, ReadBy::Ring])));
    }

    let delay = Duration::from_micros(client.rng.below(DELAY_US_MAX));
    let lengths = in_parallel(READERS + 1, |index| {
        if let Some((file, by)) = readers.get(index) {
            return read_prefix(file, *by, text).map(Some);
        }

        std::thread::park_timeout(delay);
        access::create(&path)?;
        Ok(None)
    })?;

    for (file, by) in &readers {
        let len = read_prefix(file, *by, text)?;
        if len > 0 {
            return Anomaly::Stale.found(format!("{by:?} gets {len} bytes of a file that has been emptied"));
        }
    }
    Ok(lengths.into_iter().flatten().collect())
}

fn read_prefix(file: &File, by: ReadBy, text: &[u8]) -> Checked<usize> {
    let mut offset = 0;
    loop {
        let bytes = access::read_at(file, offset, by)?;
        if bytes.is_empty() {
            return Ok(offset);
        }
        if !text[offset..].starts_with(&bytes) {
            return Anomaly::Fabricated
                .found(format!("during a truncation, {by:?} at {offset} gets {:?}", Bytes(bytes)));
        }
        offset += bytes.len();
    }
}
