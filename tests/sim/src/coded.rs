//! Any scenario over an erasure-coded pool.
//!
//! A seed draws all that it would without a code, and then this from a stream of its own: the code, hosts enough for it, and faults
//! that fit what it tolerates.

use crate::beyond::Blow;
use crate::check::history::DATA_MARKER;
use crate::faults::FaultWeights;
use crate::options::Options;
use sim_env::disk::Mark;
use sim_env::net::NetOptions;
use sim_env::rng::Stream;
use std::str::FromStr;
use wire::shard::{Code, DATA_SHARDS, PARITY_SHARDS};

/// The widest code of the scenarios that take long on each host.
const NARROW: u8 = 6;

/// Which code a run asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coded {
    /// The seed draws it.
    Any,
    /// This one.
    With(Code),
}

impl FromStr for Coded {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "any" {
            return Ok(Self::Any);
        }
        engine_control::txn::codes::parse(text).map(Self::With).map_err(|error| error.to_string())
    }
}

fn draw_code(rng: &mut Stream, width_max: u8) -> Code {
    loop {
        let mut any =
            |of: std::ops::RangeInclusive<u8>| rng.between((*of.start()).into(), (*of.end()).into());
        let any = (any(DATA_SHARDS) as u8, any(PARITY_SHARDS) as u8);
        let (data, parity) = rng.weighted((7, (2, 1)), &[(6, (2, 2)), (2, (3, 2)), (3, (4, 2)), (2, any)]);
        if let Some(code) = Code::new(data, parity).ok().filter(|code| code.width() <= width_max) {
            return code;
        }
    }
}

impl Options {
    /// How many members give an object back.
    pub fn needed(&self) -> u8 {
        self.code.map_or(1, Code::data)
    }

    /// Tells blocks of clients from a store's own, which most faults leave alone.
    pub(crate) fn data_mark(&self) -> Mark {
        fn is_data(block: &[u8]) -> bool {
            block[8..16] == DATA_MARKER.to_le_bytes()
        }
        // Data begins with a number below 2^32, and so does its parity. A store has a checksum or a name in those bytes.
        let or_parity = |block: &[u8]| is_data(block) || block[..4] != [0; 4] && block[4..8] == [0; 4];
        if self.code.is_some() { or_parity } else { is_data }
    }

    /// The same over a coded pool, if one is asked for.
    pub fn with_code(mut self, coded: Option<Coded>) -> Self {
        let mut rng = Stream::new(self.seed, "code");
        let is_slow = self.year.is_some() || self.ways_back || self.has_ballast();
        let code = match coded {
            None => return self,
            Some(Coded::With(code)) => code,
            Some(Coded::Any) => draw_code(&mut rng, if is_slow { NARROW } else { u8::MAX }),
        };
        let (data, width) = (code.data(), usize::from(code.width()));
        // Where a pool would continue with its last copy, this one does with N shards.
        let is_daring = code.parity() == 1 || self.min_copies == 1 && self.year.is_none() && !self.clocks;
        (self.code, self.copies, self.min_copies) = (Some(code), code.width(), data + u8::from(!is_daring));
        // As many hosts are spare as beside three copies, and one for positions to move to.
        let hosts = |with_copies: usize| width + with_copies.saturating_sub(3);
        self.nodes = hosts(self.nodes).max(width + usize::from(self.move_every_ns > 0));
        self.year = self.year.map(hosts);
        if width > 4 {
            (self.cores, self.pg_count) = (self.cores.min(2), self.pg_count.min(16));
        }
        if self.may_fill_up() {
            // A member holds its share only. In half of the seeds one alone runs out of space.
            self.image_bytes *= u64::from(data.min(4));
            self.tight_node = rng.coin().then(|| rng.below(self.nodes as u64) as usize);
        } else if width > usize::from(NARROW) && self.apps.is_none() && self.layers.is_none() {
            // There are hundreds of ways to decode each row.
            self.image_bytes = self.image_bytes.min(4096 * 1024);
        }
        match &mut self.beyond {
            Some(plan) if plan.blow == Blow::OneBack => {}
            Some(plan) => plan.nodes = rng.between(code.parity().into(), self.nodes as u64) as usize,
            None => self.fit_faults(code, &mut rng),
        }
        self
    }

    fn fit_faults(&mut self, code: Code, rng: &mut Stream) {
        let faults = &mut self.faults;
        let has_bad_blocks = faults.damage + faults.write_fault > 0;
        if has_bad_blocks && code.parity() == 1 {
            // A bad block is all that a row survives: no member may be away beside it.
            let FaultWeights { damage, write_fault, client_kill, client_replaced, .. } = *faults;
            *faults =
                FaultWeights { damage, write_fault, client_kill, client_replaced, ..Default::default() };
            let NetOptions { latency_ns, kib_ns, window_bytes, rdma_ppm, .. } = self.net;
            self.net = NetOptions { latency_ns, kib_ns, window_bytes, rdma_ppm, ..NetOptions::default() };
            return;
        }
        if has_bad_blocks {
            faults.kill = faults.kill.max(6);
        }
        if !faults.nobody_dies() && rng.chance(700_000) {
            faults.ambush += faults.kill + faults.power + 4;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_read_as_typed_and_every_seed_has_hosts_for_its_code() {
        assert_eq!("4+2".parse(), Ok(Coded::With(Code::new(4, 2).unwrap())));
        assert!(["4", "4+0", "9+1", ""].iter().all(|text| text.parse::<Coded>().is_err()));
        let mut codes = std::collections::BTreeSet::new();
        for seed in 0..2000 {
            for options in [Options::draw(seed), Options::draw_year(seed), Options::draw_clocks(seed)] {
                let options = options.with_code(Some(Coded::Any));
                assert!(options.year.unwrap_or(options.nodes) >= options.copies.into(), "{options}");
                assert!((options.needed()..options.copies).contains(&options.min_copies), "{options}");
                codes.extend(options.code);
            }
        }
        assert_eq!(codes.len(), 28);
    }
}
