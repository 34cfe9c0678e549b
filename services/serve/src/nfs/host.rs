//! What the NFS server needs of the machine that it runs on.

use super::groups::GroupCache;
use super::interfaces;
use files_gateway::{Gateway, WriteKind};
use files_protocol::{Answer, Credentials, Handle};
use reactor::IoBuf;
use std::net::IpAddr;

pub(super) struct NfsHost {
    gateway: Gateway,
    groups: GroupCache,
}

impl NfsHost {
    pub(super) fn new(gateway: Gateway) -> Self {
        Self { gateway, groups: GroupCache::default() }
    }
}

impl files_nfs::Host for NfsHost {
    type Files = Gateway;

    fn files(&self) -> &Gateway {
        &self.gateway
    }

    async fn flush(&self, credentials: &Credentials, file: Handle, offset: u64, buf: IoBuf) -> Answer {
        self.gateway.write_buffer(credentials, file, Some(offset), buf, WriteKind::Flush).await
    }

    fn cluster(&self) -> Option<wire::ClusterId> {
        self.gateway.cluster()
    }

    async fn groups(&self, uid: u32) -> Option<Vec<u32>> {
        self.groups.resolve(&self.gateway, uid).await
    }

    fn own_address_beside(&self, address: IpAddr) -> Option<IpAddr> {
        match interfaces::addresses() {
            Ok(addresses) => interfaces::source_address_for(&addresses, address),
            Err(error) => {
                tracing::warn!(
                    "cannot list this host's addresses, so exports see its mounts as {address}: {error}"
                );
                None
            }
        }
    }

    async fn sleep(&self, ms: u64) {
        self.gateway.sleep(ms).await;
    }
}
