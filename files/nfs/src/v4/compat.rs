//! Withholds NFS 4.2 while a service before 0.8.0 may be left.
//!
//! A mount keeps the version that it has negotiated, so one of 4.2 would fail at such a service. New clients therefore get 4.2 only
//! once a file system has the third format, which says that no such service is left. Until then they fall back to 4.1.

use super::Compound;
use super::version::MinorVersion;
use crate::{Host, Status};
use files_protocol::{Body, Credentials, Files, Handle, Op, THIRD_FORMAT};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

/// How long a file system without a leader can delay the negotiation.
const FORMAT_TIMEOUT_MS: u64 = 2_000;

impl<H: Host> Compound<'_, H> {
    /// Checks that a client may register with the request's version. One that is mounted already cannot fall back, and always may.
    pub(super) async fn check_version_offered(&self) -> Result<(), Status> {
        if self.minor == MinorVersion::V1
            || self.caller.peer.is_resuming_v4_2.get()
            || self.state().offers_v4_2
        {
            return Ok(());
        }

        self.require_third_format().await?;
        self.state().offers_v4_2 = true;
        Ok(())
    }

    /// Asks the leaders of the caller's exports at once, since any may be absent. If none answers in time, the client is told to try later.
    async fn require_third_format(&self) -> Result<(), Status> {
        let host = &self.caller.server.host;
        let credentials = Credentials::default();
        let ask = |image| Box::pin(host.files().call(&credentials, Handle::root(image), Op::Format));

        let file_systems = self.caller.file_systems()?;
        let exported = file_systems.iter().filter(|fs| self.caller.peer.check_admitted(fs).is_ok());
        let mut calls: Vec<_> = exported.map(|fs| ask(fs.image)).collect();
        let mut timeout = pin!(host.sleep(FORMAT_TIMEOUT_MS));
        let mut result = Err(Status::DELAY);

        poll_fn(|context| {
            calls.retain_mut(|call| {
                let Poll::Ready(answer) = call.as_mut().poll(context) else { return true };
                result = match answer.map(|reply| reply.body) {
                    Ok(Body::Format(THIRD_FORMAT..)) => Ok(()),
                    _ => result.or(Err(Status::MINOR_VERS_MISMATCH)),
                };
                false
            });

            let is_decided = result.is_ok() || calls.is_empty() || timeout.as_mut().poll(context).is_ready();
            if is_decided { Poll::Ready(result) } else { Poll::Pending }
        })
        .await
    }
}
