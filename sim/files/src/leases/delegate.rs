//! An NFS client with a read delegation, as the leader sees it. Its host has no other subscription.

use super::env::SimEnv;
use super::handle_of;
use super::page_cache::PAGE_BYTES;
use crate::Checked;
use files_gateway::mount::MountEnv;
use files_protocol::*;

const RENEWALS_MAX: usize = 3;

/// Caches a file until its recall. `judge` gets the cached bytes whenever the delegation is known to stand.
pub async fn cache(
    env: &SimEnv,
    file: Handle,
    on_grant: impl Fn(),
    judge: impl Fn(&[u8]) -> Checked,
) -> Checked {
    let root = handle_of(Inode::ROOT);
    let gateway = Credentials::default();
    let client = Credentials { client: Some(ClientId(env.random())), ..Credentials::default() };
    let (attr, bytes) = env.read(&gateway, file, 0, PAGE_BYTES as u32).await?;
    env.call(&client, root, Op::Join { verifier: 0, label: String::new() }).await?;
    env.call(&gateway, root, Op::Subscribe(Some(LeaseMode::Delegations))).await?;

    let delegation = env.call(&client, file, Op::Delegate { ctime: attr.ctime }).await;
    if delegation.is_ok_and(|reply| reply.body == Body::Applied(true)) {
        on_grant();
        for _ in 0..RENEWALS_MAX {
            let sent_at = env.now();
            let renewal = env.call(&gateway, root, Op::AwaitRecalls).await;
            let Ok(Reply { body: Body::Recalls { valid_ms, inodes }, .. }) = renewal else { break };

            // A callback takes its time.
            env.sleep(env.clock.below(100)).await;
            if env.now() < sent_at.plus_ms(valid_ms) {
                judge(bytes.as_slice())?;
            }
            if !inodes.is_empty() {
                break;
            }
        }
    }

    // The client may have expired in a long partition.
    _ = env.call(&client, root, Op::Leave).await;
    env.call(&gateway, root, Op::Subscribe(None)).await?;
    Ok(())
}
