//! A client that writes, knows what was acknowledged, and continues while something happens to the cluster.

use super::cluster::Nodes;
use super::power_cut::Writer;
use crate::error::GuestError;
use crate::manifest::Ack;
use std::sync::mpsc::channel;

/// Writes in each part of a test.
const WRITES: u64 = 120;
/// Writes that are begun before anything happens: more than are in flight at once, so that all places are taken.
const BEFORE: u64 = 16;

/// A client of the image and what it has written.
pub struct Load {
    writer: Writer,
    acked: Vec<Ack>,
}

impl Load {
    /// A client of the image, which has this many blocks.
    pub fn open(nodes: &Nodes, blocks: u64) -> Result<Self, GuestError> {
        Ok(Self { writer: Writer::open(&nodes.controls(), blocks, 1)?, acked: Vec::new() })
    }

    /// Some more writes.
    pub fn more(&mut self) -> Result<(), GuestError> {
        let mut begun = 0;
        self.until(|| {
            begun += 1;
            begun > WRITES
        })
    }

    /// Writes without a gap: each that is answered is followed by the next, until it is over. Asked before each write.
    pub fn until(&mut self, mut over: impl FnMut() -> bool) -> Result<(), GuestError> {
        let acked = &mut self.acked;
        self.writer.write_while(
            || !over(),
            |ack| {
                acked.push(ack);
                Ok(())
            },
        )
    }

    /// Does something in another thread while as many writes as ever are in flight, and continues until it is done, and some
    /// more. What is started there must not need that thread for longer: nodes die with the thread that started them.
    pub fn through<T: Send>(
        &mut self,
        harm: impl FnOnce() -> Result<T, GuestError> + Send,
    ) -> Result<T, GuestError> {
        let (strike, struck) = channel();
        std::thread::scope(|scope| {
            let harm = scope.spawn(move || {
                struck.recv().map_err(|_| GuestError::Missing("a load to disturb".into()))?;
                harm()
            });
            let (mut strike, mut begun, mut after) = (Some(strike), 0, 0);
            let written = self.until(|| {
                begun += 1;
                if begun > BEFORE
                    && let Some(strike) = strike.take()
                {
                    // Whoever waits for it hears of an end as well.
                    let _ = strike.send(());
                }
                after += u64::from(harm.is_finished());
                after > WRITES
            });
            drop(strike);
            let done = harm.join().map_err(|_| GuestError::Demand("a disturbance has panicked".into()))?;
            written.and(done)
        })
    }

    /// Every block holds its last acknowledged write.
    pub fn verify(&mut self) -> Result<(), GuestError> {
        self.writer.verify(&self.acked)
    }
}
