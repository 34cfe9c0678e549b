//! A further mount is killed while it writes and holds leases. The other hosts must find all that was durable.

use super::access;
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History};
use crate::record::Bytes;
use crate::stage::Stage;
use rustix::process::Signal;
use std::io::Write;
use std::path::PathBuf;
use testbed_system::files::mounted::Mounted;

const STEPS: u64 = 30;
const KILL_STEP_MIN: u64 = 8;

pub(super) fn run(
    stage: &Stage,
    victim: &Mounted,
    survivors: &[PathBuf],
    is_write_back: bool,
) -> Checked<Evidence> {
    let dir = PathBuf::from(format!("crash-{}", stage.round.seed));
    std::fs::create_dir(victim.at(&dir))?;

    let history = History::new();
    let mut client = stage.client(0);
    let kill_step = client.rng.between(KILL_STEP_MIN, STEPS - 1) as usize;
    let mut open_files = Vec::new();
    client.repeat(STEPS, |client| {
        if open_files.len() == kill_step {
            victim.signal(Signal::KILL);
            return Ok(());
        }

        // The other workloads have to wait for the end of these leases.
        let names = access::sorted_names(&victim.path)?;
        std::fs::metadata(victim.at(client.pick(&names)))?;

        let begin = client.now();
        let record = client.new_record();
        let mut file = access::create(&victim.at(dir.join(record.id.to_string())))?;
        file.write_all(&record.encode())?;
        let is_synced = is_write_back && !client.one_in(3);
        if is_synced {
            file.sync_all()?;
        }
        client.note(&history, begin, (record, is_synced || !is_write_back));
        open_files.push(file);
        Ok(())
    })?;

    let mut evidence = 0;
    for event in history.into_events() {
        let (record, is_durable) = event.what;
        for mount in survivors {
            let found = access::if_found(std::fs::read(mount.join(&dir).join(record.id.to_string())))?
                .unwrap_or_default();
            if !record.encode().starts_with(&found) {
                return Anomaly::Fabricated.found(format!("{event} has left {:?}", Bytes(found)));
            }
            if is_durable && found.len() < record.len {
                return Anomaly::Lost.found(format!("{event} has left {:?}", Bytes(found)));
            }
            evidence += usize::from(is_durable);
        }
    }
    Ok(evidence)
}
