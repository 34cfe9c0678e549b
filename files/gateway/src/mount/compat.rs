//! Write-back under a leader before 0.10.0, which knows no `Op::Flush`.

use crate::WriteKind;
use files_protocol::{Answer, Error};

/// Sends a change as a flush, and again as a plain change if such a leader has taken over.
pub(super) async fn send_as_flush(send: impl AsyncFn(WriteKind) -> Answer) -> Result<(), Error> {
    match send(WriteKind::Flush).await {
        Err(Error::Unsupported) => Box::pin(send(WriteKind::Plain)).await.map(drop),
        answer => answer.map(drop),
    }
}
