//! Whether clients were slowed down more than is allowed, or whether the machine is too restless to tell.
//!
//! A p99 is made of the slowest hundredth of a run, and on a machine that does other things it differs from run to
//! run though nothing has changed. So every round measures rest twice, before and after the run in question, and
//! what two rests differ by is what no verdict may be built on.

use std::fmt;

/// At most this many times the 99th percentile at rest.
pub const LIMIT: f64 = 1.2;

/// One round of one job: 99th percentiles.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Round {
    /// At rest, before and after.
    pub rest: [f64; 2],
    /// In between.
    pub beside: f64,
}

/// Medians over rounds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Comparison {
    /// p99 in question, over the mean of the two at rest.
    pub ratio: f64,
    /// The greater p99 at rest, over the smaller.
    pub noise: f64,
}

/// What follows from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LimitVerdict {
    /// The limit is kept.
    Kept,
    /// It is not, by more than noise.
    Missed,
    /// Nobody can tell.
    Noise,
}

impl fmt::Display for LimitVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kept => "kept",
            Self::Missed => "MISSED",
            Self::Noise => "noise",
        })
    }
}

/// The value in the middle; of an even number the greater one.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

impl Comparison {
    /// Of these rounds; `None` without any.
    pub fn of(rounds: &[Round]) -> Option<Self> {
        let ratio = |round: &Round| 2.0 * round.beside / (round.rest[0] + round.rest[1]).max(1.0);
        let noise = |round: &Round| {
            let [a, b] = round.rest;
            a.max(b) / a.min(b).max(1.0)
        };
        (!rounds.is_empty()).then(|| Self {
            ratio: median(rounds.iter().map(ratio).collect()),
            noise: median(rounds.iter().map(noise).collect()),
        })
    }

    /// Missed is what is past the limit by more than rest differs from rest. Kept is what is within it where rest
    /// differs from rest by less than the limit allows. Anything else is noise.
    pub fn verdict(self) -> LimitVerdict {
        if self.ratio > LIMIT * self.noise {
            LimitVerdict::Missed
        } else if self.ratio <= LIMIT && self.noise <= LIMIT {
            LimitVerdict::Kept
        } else {
            LimitVerdict::Noise
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(rounds: &[([f64; 2], f64)]) -> Option<LimitVerdict> {
        let rounds: Vec<Round> = rounds.iter().map(|&(rest, beside)| Round { rest, beside }).collect();
        Comparison::of(&rounds).map(Comparison::verdict)
    }

    #[test]
    fn medians_are_judged_and_noise_is_not() {
        let calm = [100.0, 104.0];
        assert_eq!(verdict(&[(calm, 115.0); 3]), Some(LimitVerdict::Kept));
        assert_eq!(verdict(&[(calm, 140.0); 3]), Some(LimitVerdict::Missed));
        assert_eq!(
            verdict(&[(calm, 124.0); 3]),
            Some(LimitVerdict::Noise),
            "past the limit by less than noise"
        );
        let wild = [100.0, 150.0];
        assert_eq!(verdict(&[(wild, 100.0); 3]), Some(LimitVerdict::Noise), "within the limit by luck");
        assert_eq!(verdict(&[(wild, 900.0); 3]), Some(LimitVerdict::Missed), "no noise explains that");
        assert_eq!(
            verdict(&[(calm, 900.0), (calm, 110.0), (calm, 111.0)]),
            Some(LimitVerdict::Kept),
            "an outlier"
        );
        assert_eq!(verdict(&[]), None);
    }
}
