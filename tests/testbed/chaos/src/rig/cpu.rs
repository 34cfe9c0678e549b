//! What a rig's nodes want of the processors.

use super::Rig;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

impl Rig {
    /// How long a node's data core has wanted a CPU since its start, together with the threads in which the kernel
    /// writes its files: the time that they had one, and the time that they waited for one. It is given by thread, since
    /// those of the kernel come and go.
    pub fn data_core_wanted(&self, index: usize) -> BTreeMap<OsString, Duration> {
        let Some(pid) = self.fleet.pid(index) else { return BTreeMap::new() };
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        threads
            .filter_map(|thread| Some((thread.file_name(), wanted_by_data_core(&thread.path())?)))
            .collect()
    }
}

fn wanted_by_data_core(thread: &Path) -> Option<Duration> {
    let name = std::fs::read_to_string(thread.join("comm")).ok()?;
    // io_uring's workers copy what is written to files. Where that takes long, the core has to wait for them.
    (name.starts_with("data") || name.starts_with("iou-wrk")).then_some(())?;
    parse_schedstat(&std::fs::read_to_string(thread.join("schedstat")).ok()?)
}

/// Nanoseconds with a CPU, nanoseconds of waiting for one, and how often.
fn parse_schedstat(text: &str) -> Option<Duration> {
    let mut fields = text.split_whitespace().map(str::parse::<u64>);
    let (ran, waited) = (fields.next()?.ok()?, fields.next()?.ok()?);
    Some(Duration::from_nanos(ran + waited))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_with_a_cpu_and_without_counts() {
        assert_eq!(parse_schedstat("144278438 361114923 1427\n"), Some(Duration::from_nanos(505_393_361)));
        assert_eq!(parse_schedstat(""), None);
    }
}
