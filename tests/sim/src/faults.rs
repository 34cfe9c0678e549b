//! Which kinds of faults a seed has, and what it adds to the first kinds since others were made up.
//!
//! What is added is drawn from a stream of its own, and `--plain` leaves it out: so a seed that once failed can still be
//! run as it was.

use crate::options::Options;
use sim_env::clock::SEC;
use sim_env::rng::Stream;

/// A kind of fault, with the weight it has among the others in a seed (0: never).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FaultWeights {
    /// A node's process is killed and started again later.
    pub kill: u32,
    /// A node's power is cut and comes back later.
    pub power: u32,
    /// Every node's power is cut at once.
    pub blackout: u32,
    /// A node's process is stopped and continued later.
    pub pause: u32,
    /// A node's process is asked to stop, and started again.
    pub stop: u32,
    /// Hosts cannot reach each other, both ways.
    pub partition: u32,
    /// Hosts cannot reach each other, one way.
    pub one_way: u32,
    /// Two nodes cannot reach each other, while others reach both.
    pub link: u32,
    /// A link holds everything for a while.
    pub clog: u32,
    /// A connection is reset.
    pub reset: u32,
    /// A disk becomes slow for a while.
    pub slow_disk: u32,
    /// A client's process is killed and a new one started.
    pub client_kill: u32,
    /// A client's process is stopped, and another one takes its image. The stopped one continues later.
    pub client_replaced: u32,
    /// Data at rest on the one disk that may be damaged rots or becomes unreadable.
    pub damage: u32,
    /// A data write on that disk is lost or lands elsewhere.
    pub write_fault: u32,
    /// A disk fails reads, or everything, now and then; or it ends nothing for a while; or it is gone.
    pub bad_disk: u32,
    /// A node is stopped, and an empty disk takes the place of one of its own. Only when all PGs are clean.
    pub new_disk: u32,
    /// A node's disks go back in time, or an empty one takes the place of one of them, while it or everybody has no power;
    /// or two nodes have each other's disks for a while. Only when all PGs are clean.
    pub old_disk: u32,
    /// A node is cut off from the others, not from clients, and what it has sent to one of them, or they to it, arrives
    /// when it has been replaced.
    pub late: u32,
    /// A node loses its way to another one, and to all others just before primaries continue without it. Its lease holds then.
    pub dropped: u32,
    /// A coded pool's primary dies when only some members have a change, and perhaps its successor while it resolves the divergence.
    pub ambush: u32,
    /// A node dies when only some members have its last changes, and a client sends them again after others have written.
    pub takeover: u32,
}

impl FaultWeights {
    /// No node's process ever ends.
    pub fn nobody_dies(&self) -> bool {
        self.kill + self.power + self.blackout + self.stop + self.takeover == 0
    }
}

impl Options {
    /// Bad disks, frames that arrive late, an administrator who stops recovery, slices that fill up, and a minority that
    /// does not come back: each in a part of the seeds.
    pub fn with_more_trouble(mut self) -> Self {
        let mut rng = Stream::new(self.seed, "more trouble");
        let may = self.beyond.is_none() && self.meta.is_none();
        if !may {
            return self;
        }
        // Programs of the second workload cannot continue once they were told to stop.
        self.minority_stays_dead = rng.chance(300_000) && self.faults.damage == 0 && self.apps.is_none();
        self.flags_every_ns = if rng.chance(300_000) { 4 * SEC } else { 0 };
        if rng.chance(250_000) {
            self.faults.late = 4;
        }
        if self.near && Stream::new(self.seed, "dropped members").chance(250_000) {
            self.faults.dropped = 4;
        }
        if rng.chance(350_000) {
            self.faults.bad_disk = rng.weighted((1, 3), &[(1, 8)]);
            self.faults.new_disk = if self.gentle && self.copies > 2 { 6 } else { 0 };
        }
        if self.apps.is_none() && self.faults.damage == 0 && rng.chance(150_000) {
            self.fill_up();
        } else if self.apps.is_none() && Stream::new(self.seed, "exclusive").chance(250_000) {
            self.hold_images();
        }
        // The other copies must be whole.
        let whole = self.gentle && self.faults.damage + self.faults.write_fault + self.faults.bad_disk == 0;
        if whole && Stream::new(self.seed, "old disks").coin() {
            self.faults.old_disk = 8;
        }
        self
    }

    /// Each client has an image to itself.
    pub(crate) fn hold_images(&mut self) {
        self.slice_bytes += 2 * self.clients.saturating_sub(self.images) as u64 * self.image_bytes;
        (self.images, self.exclusive) = (self.clients, true);
        self.successors = Stream::new(self.seed, "successors").coin();
        self.faults.client_replaced = 6;
    }

    /// How long tombstones stay: for less time than a run takes, unless disks go back in time.
    pub fn tombstones_s(&self) -> u32 {
        if self.faults.old_disk > 0 || self.beyond.is_some() {
            return engine::TOMBSTONES_S;
        }
        Stream::new(self.seed, "tombstones").weighted((2, 0), &[(1, 1), (1, 5)])
    }

    /// One image that is as large as a slice, and clients who write most of it.
    fn fill_up(&mut self) {
        (self.images, self.clients) = (1, self.clients.max(2));
        (self.disks, self.slices) = (1, 1);
        self.slice_bytes = engine_store::SLICE_BYTES_MIN;
        self.image_bytes = self.slice_bytes;
        (self.op_blocks_max, self.hot_ppm, self.read_ppm) = (self.op_blocks_max.max(32), 0, 200_000);
        // Blocks that are kept for the next small write count as free and are of no use to a large one.
        self.eager_reuse = false;
        // There would be nowhere to go.
        (self.move_every_ns, self.faults.new_disk) = (0, 0);
    }
}
