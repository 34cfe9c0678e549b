//! An NFS server with a read delegation or an unstable write, as the leader sees it. Its host has no other subscription.

use super::env::SimEnv;
use super::handle_of;
use super::page_cache::PAGE_BYTES;
use crate::Checked;
use files_gateway::WriteKind;
use files_gateway::mount::MountEnv;
use files_protocol::*;
use reactor::Mono;

const RENEWALS_MAX: usize = 3;

pub struct Delegate<'a> {
    env: &'a SimEnv,
    client: Credentials,
    valid_until: Mono,
}

impl<'a> Delegate<'a> {
    pub async fn join(env: &'a SimEnv) -> Checked<Self> {
        let client = Credentials { client: Some(ClientId(env.random())), ..Credentials::default() };
        env.call(&client, handle_of(Inode::ROOT), Op::Join { verifier: 0, label: String::new() }).await?;

        let mut delegate = Self { env, client, valid_until: Mono(0) };
        delegate.renew(Op::Subscribe(Some(LeaseMode::Delegations))).await?;
        Ok(delegate)
    }

    /// Returns the recalls.
    async fn renew(&mut self, op: Op) -> Result<Vec<Inode>, Error> {
        let sent_at = self.env.now();
        let reply = self.env.call(&Credentials::default(), handle_of(Inode::ROOT), op).await?;
        let Body::Recalls { valid_ms, inodes } = reply.body else { return Err(Error::Io) };
        self.valid_until = sent_at.plus_ms(valid_ms);
        Ok(inodes)
    }

    /// Keeps the leases for a while, or until a recall. `judge` runs whenever they are known to stand.
    async fn hold(&mut self, judge: impl Fn() -> Checked) -> Checked {
        for _ in 0..RENEWALS_MAX {
            let Ok(recalls) = self.renew(Op::AwaitRecalls).await else { break };

            // A callback takes its time.
            self.env.sleep(self.env.clock.below(100)).await;
            if self.env.now() < self.valid_until {
                judge()?;
            }
            if !recalls.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Caches a file. `judge` gets the cached bytes.
    pub async fn cache(
        env: &'a SimEnv,
        file: Handle,
        on_grant: impl Fn(),
        judge: impl Fn(&[u8]) -> Checked,
    ) -> Checked {
        let (attr, bytes) = env.read(&Credentials::default(), file, 0, PAGE_BYTES as u32).await?;
        let mut delegate = Self::join(env).await?;

        let delegation = env.call(&delegate.client, file, Op::Delegate { ctime: attr.ctime }).await;
        if delegation.is_ok_and(|reply| reply.body == Body::Applied(true)) {
            on_grant();
            delegate.hold(|| judge(bytes.as_slice())).await?;
        }
        delegate.leave().await
    }

    /// Returns whether a write of one page may be answered from a buffer now.
    pub async fn request_buffer(&self, file: Handle) -> bool {
        let answer = self.env.call(&self.client, file, Op::Buffer).await;
        let cost = buffer_cost(PAGE_BYTES as usize);
        matches!(answer, Ok(Reply { body: Body::Offset(space), .. }) if space >= cost)
            && self.env.now() < self.valid_until
    }

    /// Keeps a write in its buffer, flushes it, and returns whether the `COMMIT` succeeds.
    pub async fn commit_later(&mut self, file: Handle, bytes: &[u8]) -> Checked<bool> {
        self.env.count("unstable writes");
        self.hold(|| Ok(())).await?;
        match self.env.write(&self.client, file, Some(0), bytes, WriteKind::Flush).await {
            Err(Error::Changed | Error::Expired) => Ok(false),
            answer => Ok(answer.map(|_| true)?),
        }
    }

    pub async fn leave(self) -> Checked {
        let root = handle_of(Inode::ROOT);
        // The client may have expired in a long partition.
        _ = self.env.call(&self.client, root, Op::Leave).await;
        self.env.call(&Credentials::default(), root, Op::Subscribe(None)).await?;
        Ok(())
    }
}
