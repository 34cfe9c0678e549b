//! A mount's kernel relies on a file that it has just looked up, even if another client has unlinked it since.

use files_protocol::{Answer, Credentials, Error, Handle, Op};

/// How often a file is revived for one call. A takeover, or a close by another client, makes it stale again.
const REVIVALS_MAX: usize = 8;

/// Whether a kernel asks this of a file that it has found by its name, and need not have open.
fn follows_lookup(op: &Op) -> bool {
    matches!(
        op,
        Op::GetAttr
            | Op::SetAttr { .. }
            | Op::Access
            | Op::ReadLink
            | Op::Open { .. }
            | Op::GetXattr { .. }
            | Op::ListXattrs
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::SetAcl { .. }
            | Op::Space
    )
}

/// Makes a call through `send`, and revives its file if a kernel needs that.
pub async fn call_reviving(
    credentials: &Credentials,
    handle: Handle,
    op: Op,
    send: impl AsyncFn(Op) -> Answer,
) -> Answer {
    if !credentials.is_kernel_checked || handle.snapshot.is_some() || !follows_lookup(&op) {
        return send(op).await;
    }

    for _ in 0..REVIVALS_MAX {
        let answer = send(op.clone()).await;
        if answer != Err(Error::Stale) {
            return answer;
        }
        if send(Op::Revive).await.is_err() {
            break;
        }
    }
    Err(Error::Stale)
}
