//! The lock of a version whose own is lost or may be outdated.
//!
//! It may have been a retention for compliance of any length, so it becomes one without an end, which no S3 request can lift.
//! Only an administrator can tell a repair how long lost retentions last at most.

use s3_protocol::{DAY_MS, Details, LockMode, Retention};

/// An indefinite retention ends at this plus the last known end, if there was one. No S3 request can name such a date.
const INDEFINITE_MS: u64 = 1 << 62;
/// This is added if the last known retention was in governance mode.
const WAS_GOVERNANCE: u64 = 1 << 61;

/// Sets an indefinite retention and a legal hold.
pub(super) fn lock_indefinitely(details: &mut Details) {
    let known_ms = match details.retention {
        Some(Retention { mode: LockMode::Governance, until_ms }) => until_ms | WAS_GOVERNANCE,
        Some(retention) => retention.until_ms,
        None => 0,
    };
    details.retention = Some(Retention { mode: LockMode::Compliance, until_ms: known_ms | INDEFINITE_MS });
    details.legal_hold = Some(true);
}

pub(super) fn is_indefinite(details: &Details) -> bool {
    details.retention.is_some_and(|retention| retention.until_ms >= INDEFINITE_MS)
}

/// Ends an indefinite retention after some days, but not before its last known end. Returns the date from which it then counts,
/// which leaves it at least its known length of running time.
pub(super) fn set_end(retention: &mut Retention, since_ms: u64, now_ms: u64, days: u32) -> u64 {
    let known_ms = retention.until_ms & !(INDEFINITE_MS | WAS_GOVERNANCE);
    let bound_ms = now_ms + u64::from(days) * DAY_MS;

    // Compliance beyond the bound could never be undone, so such a version waits until no lost retention is left.
    if retention.until_ms & WAS_GOVERNANCE != 0 && known_ms > bound_ms {
        if days == 0 {
            *retention = Retention { mode: LockMode::Governance, until_ms: known_ms };
        }
        return since_ms;
    }

    retention.until_ms = known_ms.max(bound_ms);
    let extension_ms = retention.until_ms - known_ms;
    since_ms + extension_ms.min(now_ms.saturating_sub(since_ms))
}
