//! The rules of erasure-coded pools: what people type for a code, and when they cannot have it.

use super::{AdminError, Keys, find_pool};
use placement::{FailureDomain, Pool, Topology};
use schemars::JsonSchema;
use serde::Serialize;
use thiserror::Error;
use wire::shard::{Code, CodeError, DATA_SHARDS, PARITY_SHARDS};
use wire::{OBJECT_BLOCKS, PgId};

/// Why a code cannot be had, or stands in the way.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum CodeRefusal {
    #[error("{0:?} is not an erasure code: write N+K, such as 4+2 for 4 data shards and 2 parity shards")]
    Unreadable(String),
    #[error(
        "without parity, one lost disk loses data: use 1 to 4 parity shards, such as 4+2. For a pool without any protection, \
         use `--copies 1`"
    )]
    NoParity,
    #[error("with one data shard, the parity shards are copies: use `--copies {copies}`", copies = u16::from(*.0) + 1)]
    Copies(u8),
    #[error("{0}. Usual codes are 2+1, 4+2 and 8+3")]
    Range(CodeError),
    /// The code has more shards than the cluster has failure domains.
    #[error("{code} needs {} different {kind}s with usable slices, and the cluster has {have}: {advice}", code.width())]
    TooWide {
        code: Code,
        /// `host` or `disk`.
        kind: &'static str,
        have: usize,
        advice: String,
    },
    /// A minimum that decodes nothing, or is never reached.
    #[error("with the code {code} the minimum must be from {} to {} shards, not {asked}", code.data(), code.width())]
    Minimum { code: Code, asked: u8 },
    /// How a pool keeps its data is decided once.
    #[error(
        "pool {pool:?} keeps {kept}, and that cannot be changed. Create another pool, and move each image there with `drystone image \
         move IMAGE --pool POOL`"
    )]
    Fixed {
        pool: String,
        /// Its copies or its code.
        kept: String,
    },
    /// Only coded PGs have objects that cannot be decoded.
    #[error(
        "pool {pool:?} is replicated, and `pg accept` is for erasure-coded pools: `drystone explain pg {pg}` says what this \
         placement group needs"
    )]
    NotCoded { pg: PgId, pool: String },
}

/// Reads a code as people type it: `4+2`, `4,2`, `4:2`, `4 2`, or with the names that Ceph gives the numbers, `k=4 m=2`.
pub fn parse(text: &str) -> Result<Code, CodeRefusal> {
    let unreadable = || CodeRefusal::Unreadable(text.to_owned());
    let tight = text.to_lowercase().split('=').map(str::trim).collect::<Vec<_>>().join("=");
    let words = tight.split(|c: char| c.is_whitespace() || "+,:".contains(c)).filter(|word| !word.is_empty());
    let words: Vec<(&str, &str)> = words.map(|word| word.split_once('=').unwrap_or(("", word))).collect();

    // `n=6 k=4` is not taken: textbooks mean 4+2 by it, and this manual 6+4.
    let ([("", data), ("", parity)] | [("k", data), ("m", parity)] | [("m", parity), ("k", data)]) =
        words[..]
    else {
        return Err(unreadable());
    };

    let data: u8 = data.parse().map_err(|_| unreadable())?;
    let parity: u8 = parity.parse().map_err(|_| unreadable())?;
    match (data, parity) {
        (_, 0) => Err(CodeRefusal::NoParity),
        (1, parity) if PARITY_SHARDS.contains(&parity) => Err(CodeRefusal::Copies(parity)),
        (data, parity) => Code::new(data, parity).map_err(CodeRefusal::Range),
    }
}

/// What a pool costs, and what it survives. Failures are of its failure domains.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, JsonSchema)]
pub struct Protection {
    /// The share of the disks that holds data, where objects are written in full.
    pub usable_ratio: f64,
    /// The number of failure domains that may fail while reads and writes continue.
    pub failures_served: u8,
    /// The number of failure domains that may fail without loss of data.
    pub failures_survived: u8,
}

impl Protection {
    pub fn of(pool: &Pool) -> Self {
        let data_blocks = OBJECT_BLOCKS as u32;
        let stored_blocks = match pool.code {
            Some(code) => data_blocks + u32::from(code.parity()) * code.rows(),
            None => data_blocks * u32::from(pool.copies),
        };

        Self {
            usable_ratio: f64::from(data_blocks) / f64::from(stored_blocks.max(1)),
            failures_served: pool.copies.saturating_sub(pool.min_copies),
            failures_survived: pool.copies.saturating_sub(pool.scheme().needed() as u8),
        }
    }
}

/// Refuses to give a pool a code that it does not have. Reads `key::POOLS`.
pub fn check_unchanged(keys: &Keys, name: &str, code: Code) -> Result<(), AdminError> {
    let pool = find_pool(keys, name)?;
    if pool.code == Some(code) {
        Ok(())
    } else {
        Err(CodeRefusal::Fixed { kept: pool.kept(), pool: pool.name }.into())
    }
}

/// Refuses a code with more shards than there are failure domains, and names the widest that fit.
pub(super) fn check_width(topology: &Topology, pool: &Pool) -> Result<(), CodeRefusal> {
    let have = topology.domains(pool.failure_domain);
    let Some(code) = pool.code.filter(|code| usize::from(code.width()) > have) else { return Ok(()) };

    let kind = if pool.failure_domain == FailureDomain::Host { "host" } else { "disk" };
    let widest =
        |parity: u8| Code::new((have as u8).checked_sub(parity)?.min(*DATA_SHARDS.end()), parity).ok();
    let fitting: Vec<String> = PARITY_SHARDS.filter_map(widest).map(|code| code.to_string()).collect();
    let mut advice = if fitting.is_empty() {
        format!("add {kind}s (the smallest code, 2+1, needs 3), or use `--copies`")
    } else {
        format!("add {kind}s, or choose {}", fitting.join(" or "))
    };

    if topology.domains(FailureDomain::Disk) >= code.width().into() {
        advice += ". With `--failure-domain disk` it fits, but shards then share hosts, and losing one host may lose data";
        let per_host = usize::from(code.width()).div_ceil(have.max(1));
        if per_host <= code.parity().into() {
            advice +=
                &format!(". With `--per-domain {per_host}` a host has {per_host} shards, and may be lost");
        }
    }

    advice += topology.hint_of_ssds(pool.failure_domain);
    Err(CodeRefusal::TooWide { code, kind, have, advice })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_read_as_people_type_them_or_refused_with_what_would_work() {
        for text in ["4+2", "4,2", "4:2", " 4 + 2 ", "4 2", "k=4 m=2", "k=4,m=2", "M = 2, K = 4"] {
            assert_eq!(parse(text).map(|code| code.to_string()), Ok("4+2".to_owned()), "{text}");
        }
        for (text, hint) in [
            ("4", "write N+K"),
            ("4+2+1", "write N+K"),
            ("n=6 k=4", "write N+K"),
            ("4+-2", "write N+K"),
            ("400+2", "write N+K"),
            ("4+0", "--copies 1"),
            ("1+2", "--copies 3"),
            ("10+4", "2 to 8 data shards"),
            ("4+5", "1 to 4 parity shards"),
        ] {
            assert!(parse(text).is_err_and(|why| why.to_string().contains(hint)), "{text}");
        }
    }
}
