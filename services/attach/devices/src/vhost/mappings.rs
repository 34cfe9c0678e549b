//! A machine's memory as its control thread keeps it. Unmapping or pinning a large machine takes seconds, for which the other disks
//! of the I/O thread must not wait. So the last reference to a mapping is dropped here, and it is registered for RDMA in parts.

use crate::control::IoThread;
use crate::io_thread::Command;
use crate::memory::Mapping;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::channel;

/// Bytes that the I/O thread registers in one turn. A request across two parts is copied.
const PART_BYTES: usize = 1 << 30;

struct Kept {
    mapping: Arc<Mapping>,
    /// What is yet to be registered.
    unregistered: Option<Range<usize>>,
    /// Where its registered parts begin. The I/O thread has a reference for each.
    parts: Vec<usize>,
}

impl Kept {
    fn register(&mut self, thread: &IoThread) -> io::Result<()> {
        let Some(range) = self.unregistered.take() else { return Ok(()) };
        for start in range.clone().step_by(PART_BYTES) {
            let (sender, result) = channel();
            thread.send(Command::Register(
                self.mapping.clone(),
                start..range.end.min(start + PART_BYTES),
                sender,
            ));
            result.recv().map_err(io::Error::other)??;
            self.parts.push(start);
        }
        Ok(())
    }

    fn unregister(&mut self, thread: &IoThread) {
        for start in self.parts.drain(..) {
            let (sender, done) = channel();
            thread.send(Command::Unregister(self.mapping.clone(), start, sender));
            let _ = done.recv();
        }
    }

    /// Whether the device or one of its requests has it.
    fn is_used(&self) -> bool {
        Arc::strong_count(&self.mapping) > 1 + self.parts.len()
    }
}

/// The mappings of one disk.
pub struct Mappings {
    thread: IoThread,
    kept: Vec<Kept>,
}

impl Mappings {
    pub fn new(thread: IoThread) -> Self {
        Self { thread, kept: Vec::new() }
    }

    /// Keeps a mapping, of which this range is the machine's memory.
    pub fn keep(&mut self, mapping: Arc<Mapping>, range: Range<usize>) {
        let unregistered = self.thread.registers_memory().then_some(range);
        self.kept.push(Kept { mapping, unregistered, parts: Vec::new() });
    }

    /// Unmaps what is no longer used, and registers what is new. A mapping that fails is not tried again.
    pub fn update(&mut self) -> io::Result<()> {
        for mut unused in self.kept.extract_if(.., |kept| !kept.is_used()) {
            unused.unregister(&self.thread);
        }

        let mut result = Ok(());
        for kept in &mut self.kept {
            if let Err(error) = kept.register(&self.thread) {
                kept.unregister(&self.thread);
                result = Err(error);
            }
        }
        result
    }
}

impl Drop for Mappings {
    fn drop(&mut self) {
        for kept in &mut self.kept {
            kept.unregister(&self.thread);
        }
    }
}
