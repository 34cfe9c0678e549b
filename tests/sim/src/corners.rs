//! Corners that deliberate bugs hide in, and how a seed is led there.

use crate::faults::FaultWeights;
use crate::meta::Style;
use crate::options::{Options, draw_rdma};
use placement::ScrubPlan;
use sim_env::clock::{MS, SEC, US};
use sim_env::net::NetOptions;

/// A corner that a deliberate bug hides in: some of a seed's options are drawn to lead there more often. The
/// bug must still be met by the seed's own faults and noticed by the ordinary checkers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum Focus {
    /// Anywhere: the seed as it is.
    #[default]
    None,
    /// Connections that break, and links that hold what is sent on them.
    Breaks,
    /// The same, and clients that soon give up on what they sent.
    GivingUp,
    /// Nodes that die and come back in quick succession.
    Churn,
    /// Nodes that are stopped or cut off while their clocks run apart.
    Isolation,
    /// Nodes that are stopped for about as long as a lease holds, and continue.
    Pauses,
    /// Power cuts, of single nodes and of all at once.
    Power,
    /// Power cuts of everything, while answers to clients are held up.
    Forgetting,
    /// A disk whose data decays, and scrubs that look for that.
    Decay,
    /// A disk whose data decays under large reads that clients on its host verify alone.
    Rot,
    /// A disk that confirms what it does not keep, and processes that restart at once.
    Lying,
    /// Disks that go back in time, alone and during a power cut of everything.
    Past,
    /// The same, while clients discard whole objects.
    Tombstones,
    /// Copies that are moved away and soon back.
    Moves,
    /// Frames that are held up until their sender has been replaced.
    Late,
    /// Clients that write single sectors of the same blocks.
    Sectors,
    /// Clients that lose their image to others and continue.
    Holders,
    /// Members that are dropped while clients on their hosts read from them.
    Dropped,
    /// Changes that some members get late, while clients on their hosts read from them.
    Uneven,
    /// Changes that a new primary takes over from a member, and that their client sends again late.
    Takeovers,
    /// Primaries of a coded pool that die in the middle of a change, and their successors too.
    Divergences,
    /// Nodes that die while positions of a coded pool have two holders.
    Positions,
    /// Operations across the shards of one object, some of whose members hear late of changes.
    Shards,
    /// Metadata voters that die between two votes.
    Votes,
    /// Metadata voters that are exchanged while the network is parted.
    Voters,
}

impl Options {
    /// What a seed decides, with a focus.
    pub fn draw_for(seed: u64, focus: Focus) -> Self {
        let mut options = Self::draw(seed);
        if focus == Focus::None {
            return options;
        }
        // Several clients on few blocks, little else to do, and everything soon over.
        (options.clients, options.images, options.image_bytes) = (4, 1, 4096 * 40);
        (options.hot_ppm, options.op_blocks_max) = (600_000, options.op_blocks_max.min(4));
        (options.depth, options.think_ns, options.read_ppm) = (4, 4 * MS, 500_000);
        (options.safety_ns, options.fault_every_ns, options.gentle) = (10 * SEC, 500 * MS, false);
        options.faults = match focus {
            Focus::None | Focus::Votes | Focus::Voters => options.faults,
            Focus::Breaks | Focus::GivingUp => {
                if focus == Focus::GivingUp {
                    options.io_timeout_ms = 500;
                    // A queue pair that breaks takes with it what TCP may still bring after the next connection's.
                    options.net.rdma_ppm = 0;
                }
                (options.net.reset_ppm, options.net.corrupt_ppm) = (1_000, 300);
                options.fault_for_ns = 3 * SEC;
                // After a cut, a new connection can be there before the old one is retransmitted.
                let cuts = if focus == Focus::GivingUp { 20 } else { 0 };
                FaultWeights {
                    reset: 20,
                    clog: 20,
                    kill: 3,
                    partition: cuts,
                    one_way: cuts,
                    ..FaultWeights::default()
                }
            }
            Focus::Churn => {
                options.fault_for_ns = 700 * MS;
                FaultWeights { kill: 20, power: 10, reset: 10, blackout: 1, ..FaultWeights::default() }
            }
            Focus::Power => {
                options.fault_for_ns = 300 * MS;
                options.write_through = false;
                // The longer a write takes, the more of them the power cut finds in flight.
                options.net = draw_rdma(seed, NetOptions::default());
                (options.disk.write_ns, options.disk.flush_ns) = (MS, 5 * MS);
                FaultWeights { kill: 5, power: 20, blackout: 20, ..FaultWeights::default() }
            }
            Focus::Forgetting => {
                // The second image has a single writer, which retries by default and must see no error.
                (options.clients, options.images) = (3, 2);
                (options.fault_every_ns, options.fault_for_ns) = (150 * MS, SEC);
                (options.safety_ns, options.io_timeout_ms) = (20 * SEC, 0);
                FaultWeights { clog: 20, blackout: 1, client_kill: 1, ..FaultWeights::default() }
            }
            Focus::Decay => {
                (options.copies, options.gentle) = (3, true);
                options.scrub = ScrubPlan { light_secs: 2, deep_secs: 3 };
                FaultWeights { kill: 2, damage: 20, write_fault: 5, ..FaultWeights::default() }
            }
            Focus::Rot => {
                (options.copies, options.gentle, options.near) = (3, true, true);
                (options.op_blocks_max, options.hot_ppm, options.read_ppm) = (32, 0, 900_000);
                // Only blocks that have lain still decay. In a small image those would all be stale ones.
                (options.image_bytes, options.zero_ppm, options.fault_every_ns) = (4096 * 4096, 0, 20 * MS);
                FaultWeights { damage: 20, ..FaultWeights::default() }
            }
            Focus::Lying => {
                // Always three copies: of two, one that lies and one that restarts are too many.
                (options.copies, options.gentle, options.move_every_ns) = (3, true, 0);
                // What is not kept has to be the last that was written before the process ends, and not written again.
                (options.image_bytes, options.hot_ppm, options.read_ppm) = (4096 * 4096, 0, 100_000);
                (options.depth, options.think_ns, options.safety_ns) = (1, 2 * SEC, 30 * SEC);
                // A process that dies before the one that lied is compared is one failure too many.
                (options.fault_every_ns, options.fault_for_ns) = (SEC, 50 * MS);
                FaultWeights { kill: 20, write_fault: 20, ..FaultWeights::default() }
            }
            Focus::Past | Focus::Tombstones => {
                (options.copies, options.gentle, options.move_every_ns) = (3, true, 0);
                (options.zero_ppm, options.safety_ns) = (100_000, 20 * SEC);
                (options.fault_every_ns, options.fault_for_ns) = (300 * MS, 500 * MS);
                if focus == Focus::Tombstones {
                    // Few operations, so that an object stays deleted until a disk goes back.
                    (options.image_bytes, options.op_blocks_max, options.hot_ppm) = (4096 * 512, 96, 0);
                    (options.zero_ppm, options.depth, options.think_ns) = (500_000, 1, 100 * MS);
                }
                FaultWeights { kill: 4, power: 2, client_kill: 2, old_disk: 20, ..FaultWeights::default() }
            }
            Focus::Moves => {
                (options.nodes, options.pg_count) = (options.nodes.max(4), options.pg_count.max(8));
                (options.move_every_ns, options.image_bytes) = (500 * MS, 4096 * 4096);
                FaultWeights { kill: 2, reset: 5, client_kill: 5, ..FaultWeights::default() }
            }
            Focus::Sectors => {
                (options.sector_ppm, options.depth) = (600_000, 8);
                FaultWeights { kill: 4, reset: 4, ..FaultWeights::default() }
            }
            Focus::Holders => {
                (options.image_bytes, options.read_ppm, options.fault_every_ns) =
                    (4096 * 40, 300_000, 500 * MS);
                options.hold_images();
                FaultWeights {
                    client_replaced: 20,
                    client_kill: 4,
                    kill: 4,
                    reset: 4,
                    ..FaultWeights::default()
                }
            }
            Focus::Dropped => {
                // Members answer for an image that only its reader changes.
                (options.near, options.images, options.read_ppm) = (true, options.clients, 800_000);
                (options.copies, options.gentle, options.safety_ns) = (3, true, 20 * SEC);
                // A client that waits for any other node submits nothing more.
                (options.pg_count, options.think_ns, options.move_every_ns) = (1, 20 * MS, 0);
                FaultWeights { dropped: 20, ..FaultWeights::default() }
            }
            Focus::Uneven => {
                (options.near, options.copies, options.read_ppm) = (true, 3, 900_000);
                (options.fault_every_ns, options.fault_for_ns, options.safety_ns) =
                    (50 * MS, 50 * MS, 6 * SEC);
                FaultWeights { clog: 20, ..FaultWeights::default() }
            }
            Focus::Takeovers => {
                (options.nodes, options.voters, options.copies, options.gentle) = (3, 3, 3, true);
                (options.io_timeout_ms, options.move_every_ns, options.think_ns) = (0, 0, 20 * MS);
                options.safety_ns = 20 * SEC;
                FaultWeights { takeover: 20, ..FaultWeights::default() }
            }
            Focus::Divergences => {
                // Some objects are left alone for a while after a divergence.
                (options.image_bytes, options.hot_ppm, options.zero_ppm) = (4096 * 160, 400_000, 50_000);
                (options.think_ns, options.fault_for_ns) = (12 * MS, 700 * MS);
                FaultWeights { ambush: 20, kill: 1, client_kill: 4, ..FaultWeights::default() }
            }
            Focus::Positions => {
                (options.nodes, options.min_copies, options.pg_count) = (5, 2, 8);
                // Moves last while recovery is forbidden.
                (options.move_every_ns, options.flags_every_ns, options.think_ns) = (SEC, SEC, 20 * MS);
                (options.image_bytes, options.fault_for_ns) = (4096 * 2048, 1_500 * MS);
                FaultWeights { kill: 20, ..FaultWeights::default() }
            }
            Focus::Shards => {
                (options.op_blocks_max, options.hot_ppm, options.read_ppm) = (32, 0, 800_000);
                (options.depth, options.think_ns, options.safety_ns) = (1, 10 * MS, 6 * SEC);
                (options.fault_every_ns, options.fault_for_ns) = (10 * MS, 20 * MS);
                FaultWeights { clog: 20, ..FaultWeights::default() }
            }
            Focus::Pauses => {
                // Long enough for a lease to end, short enough that the node is back before others act on that.
                options.fault_for_ns = 2 * SEC;
                options.drift_ppm = sim_env::clock::NodeClock::SLEW_PPM;
                FaultWeights { pause: 20, client_kill: 10, ..FaultWeights::default() }
            }
            Focus::Late => {
                // Few blocks are written twice in a short time: what comes late finds them as it left them.
                (options.image_bytes, options.hot_ppm) = (4096 * 1280, 100_000);
                (options.copies, options.min_copies) = (3, 1);
                (options.fault_for_ns, options.fault_every_ns) = (1_200 * MS, 700 * MS);
                // A queue pair that breaks takes what is on its way with it.
                options.net.rdma_ppm = 0;
                FaultWeights { late: 20, kill: 8, client_kill: 8, ..FaultWeights::default() }
            }
            Focus::Isolation => {
                options.fault_for_ns = 4 * SEC;
                options.fault_every_ns = SEC;
                options.drift_ppm = sim_env::clock::NodeClock::SLEW_PPM;
                FaultWeights {
                    pause: 10,
                    partition: 20,
                    one_way: 10,
                    client_kill: 10,
                    ..FaultWeights::default()
                }
            }
        };
        options
    }

    /// The same for the metadata store's own workload.
    pub fn draw_meta_for(seed: u64, focus: Focus) -> Self {
        match focus {
            Focus::Votes => {
                let mut options = Self::draw_meta_as(seed, Some(Style::Bridge));
                // Whoever dies is back before the votes of others have come to it.
                (options.net.latency_ns, options.disk.write_ns) = (20 * MS, 100 * US);
                (options.fault_every_ns, options.down_for_ns) = (50 * MS, 5 * MS);
                options
            }
            Focus::Voters => {
                let mut options = Self::draw_meta_as(seed, Some(Style::Apart));
                if let Some(mix) = &mut options.meta {
                    (mix.voters_ppm, mix.value_bytes) = (60_000, 60);
                }
                (options.nodes, options.voters) = (5, 3);
                // Between a leader's knowing of a change and its voters' the network has to part them.
                options.net.latency_ns = 30 * MS;
                options.faults = FaultWeights { partition: 20, ..FaultWeights::default() };
                (options.fault_every_ns, options.fault_for_ns) = (300 * MS, 3 * SEC);
                options
            }
            _ => Self::draw_meta_as(seed, None),
        }
    }
}
