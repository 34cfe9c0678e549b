//! The sentences of releases before 0.8.0. This is the only place that decides by the wording of a sentence.
//!
//! Programs of those releases publish no codes, and NBD carries only text. Those programs also search our sentences, so the words here
//! never change, and writers take them from here. Where a record has a code, its sentence is not read.

use super::failure::DiskFailure;
use std::net::SocketAddr;

/// The words for [`DiskFailure::OldCopy`].
pub const OLD_COPY: &str = "is an older copy of itself";
/// The words for [`DiskFailure::Damaged`].
pub const DAMAGED: &str = "is damaged, so it may have lost";
/// The words for [`DiskFailure::Retired`].
pub const RETIRED: &str = "has been retired";
/// The words for [`DiskFailure::Missing`].
pub const MISSING: &str = "is not there, or not in node.disks";
/// The subject of every sentence that blames an SSD.
pub const SSD: &str = "the SSD in front of it";
/// How a service's failure to listen begins. `ADDRESS: WHY` follows.
pub const CANNOT_LISTEN: &str = "cannot listen at ";
/// How the denial begins that stands for a quota's refusal. Older commands would fail on a code beside it.
pub const OVER_QUOTA: &str = "exceed a quota: ";
/// The words by which an older Kubernetes operator recognises a blank host.
pub const NEEDS_TOKEN: &str = "it needs --token";

/// Reads why a slice has failed. `problem` is why its node has started without the disk.
pub(super) fn disk_failure(reason: &str, problem: Option<&str>) -> DiskFailure {
    let lacks_ssd = problem.is_some_and(|problem| problem.contains(SSD));
    let known = [
        (OLD_COPY, DiskFailure::OldCopy),
        (DAMAGED, DiskFailure::Damaged),
        (RETIRED, DiskFailure::Retired),
        (MISSING, if lacks_ssd { DiskFailure::MissingSsd } else { DiskFailure::Missing }),
        (SSD, DiskFailure::Ssd),
    ];
    known.into_iter().find(|(words, _)| reason.contains(words)).map_or(DiskFailure::Other, |(_, code)| code)
}

/// Reads a node's problem, `PATH: WHY`, if it is about this path.
pub(super) fn problem_at<'a>(problem: &'a str, path: &str) -> Option<&'a str> {
    problem.strip_prefix(path)?.strip_prefix(": ")
}

/// Reads the port from a failure to listen.
pub(super) fn failed_port(text: &str) -> Option<u16> {
    let (address, _) = text.strip_prefix(CANNOT_LISTEN)?.split_once(": ")?;
    address.parse().ok().as_ref().map(SocketAddr::port)
}

/// Whether a failure to listen has the C library's message for `EADDRINUSE`.
pub(super) fn is_port_in_use(text: &str) -> bool {
    text.contains("in use")
}

/// Reads the quota's refusal that a denial stands for.
pub fn quota_refusal(denial: &str) -> Option<&str> {
    denial.strip_prefix(OVER_QUOTA)
}

/// The refusal of an image that another client holds.
pub fn held_by(program: &str, pid: u32, host: &str) -> String {
    format!("image is in use by {program}, process {pid} on {host}")
}

/// Whether a refusal that came over NBD names this holder.
pub fn names_holder(refusal: &str, program: &str, pid: u32, host: &str) -> bool {
    refusal.contains(&held_by(program, pid, host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SliceStat;
    use crate::files::{ListenFailure, S3Service};
    use serde_json::{Value, json};
    use wire::ImageId;

    fn failure(state: &str, code: Value) -> Option<DiskFailure> {
        let stat = json!({"size_bytes": 1, "used_bytes": 0, "objects": 0, "state": state, "code": code});
        serde_json::from_value::<SliceStat>(stat).unwrap().failure()
    }

    #[test]
    fn a_slices_sentence_is_read_only_if_it_has_no_code() {
        for (state, code) in [
            ("failed: disk 07 is an older copy of itself", DiskFailure::OldCopy),
            ("failed: its log is damaged, so it may have lost acknowledged writes", DiskFailure::Damaged),
            ("failed: disk 07 has been retired: prepare it again to reuse it", DiskFailure::Retired),
            ("failed: disk 07 (/dev/sdb) is not there, or not in node.disks: it was", DiskFailure::Missing),
            ("failing: the SSD in front of it was deleted", DiskFailure::Ssd),
            ("failed: read: errno 5", DiskFailure::Other),
        ] {
            assert_eq!(failure(state, Value::Null), Some(code));
            assert_eq!(failure(state, json!("missing_ssd")), Some(DiskFailure::MissingSsd));
            assert_eq!(failure(state, json!("of_a_later_release")), Some(DiskFailure::Other));
        }
        assert_eq!(failure("open", Value::Null), None);
    }

    #[test]
    fn a_services_sentence_is_read_only_if_it_has_no_code() {
        let store = ImageId(7);
        for address in ["0.0.0.0:9000", "[::]:9000", "[fd00::9001:1]:9000"] {
            let text = format!("cannot listen at {address}: Address already in use (os error 98)");
            let mut s3 = S3Service { failures: [(store, text)].into(), ..S3Service::default() };
            assert_eq!(s3.listen_failure(store), Some(ListenFailure { port: 9000, is_in_use: true }));

            let code = ListenFailure { port: 1, is_in_use: false };
            s3.failure_codes.insert(store, code);
            assert_eq!(s3.listen_failure(store), Some(code));
        }
    }
}
