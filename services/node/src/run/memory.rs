//! Keeps the node's budget of memory within what its host and its cgroup allow, which may change while it runs.

use crate::config::NodeConfig;
use admin_cluster::units::ByteSize;
use engine::MemoryBudget;
use reactor::backend::{available_memory, release_free_memory};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use support_os::deadline::Deadline;

const LOOK: Duration = Duration::from_secs(1);
/// Looks after the budget has fallen during which freed memory is given to the kernel: a slice frees 32 MiB for each.
const SHRINKING_LOOKS: u32 = 120;
/// The variable with the bytes that a scheduler has reserved for this process without limiting it, as Kubernetes does for a request.
const REQUEST_VARIABLE: &str = "DRYSTONE_MEMORY_REQUEST";

pub struct Memory {
    pub budget: Arc<MemoryBudget>,
    asked: Option<u64>,
    /// What the default budget keeps within.
    request: Option<u64>,
    buffers: u64,
    next: Deadline,
    shrinking: u32,
}

impl Memory {
    pub fn new(config: &NodeConfig, cores: u16) -> Self {
        let buffers = config.buffer_bytes * u64::from(cores);
        let next = Deadline::after(Duration::ZERO);
        // A pod without a request is told 0.
        let request = std::env::var(REQUEST_VARIABLE).ok().and_then(|bytes| bytes.parse().ok());
        let request = request.filter(|bytes| *bytes > 0 && config.memory.is_none());
        let mut memory =
            Self { budget: Arc::default(), asked: config.memory, request, buffers, next, shrinking: 0 };
        memory.look();
        memory
    }

    pub fn look(&mut self) {
        let before = self.budget.get().budget_bytes;
        if before > 0 && !self.next.passed() {
            return;
        }
        self.next = Deadline::after(LOOK);

        let available = match available_memory(Path::new("/")) {
            Some(bytes) => bytes,
            // A node that is out of open files must not evict its block maps as well.
            None if before > 0 => return,
            // Where the kernel has never said, the configuration is believed.
            None => self.asked.map_or(4 << 30, |_| u64::MAX),
        };
        let available = available.min(self.request.unwrap_or(u64::MAX));
        let bytes = placement::memory_budget(self.asked, available, self.buffers);
        if bytes != before {
            let (budget, available) = (ByteSize(bytes), ByteSize(available));
            match self.asked.filter(|asked| *asked > bytes).map(ByteSize) {
                Some(asked) => {
                    tracing::warn!(%asked, %available, %budget, "node.memory is more than the host or the cgroup has room for")
                }
                None => tracing::info!(%available, %budget, "memory for index and block maps"),
            }
            self.budget.set(bytes);
        }
        self.shrinking = if bytes < before { SHRINKING_LOOKS } else { self.shrinking.saturating_sub(1) };
        if self.shrinking > 0 {
            release_free_memory();
        }
    }
}
