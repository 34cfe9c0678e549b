//! Loss and delay of a path that does carry frames.
//!
//! Both are the kernel's figures, so a busy CPU at either end changes neither. A saturated link loses and delays packets too. So a
//! sample says whether either end is *loaded*: then it takes more loss to begin a fault, and no delay does. Load never ends a fault.

use crate::env::Delivery;

/// The share of segments from which a path is lossy. At two percent, timeouts take nearly all of a guest's time.
const LOSSY_PER_MILLE: u64 = 15;
/// The same under load: more than congestion control lets a full queue drop.
const LOSSY_LOADED_PER_MILLE: u64 = 60;
/// The share below which a lossy path is sound again.
const SOUND_PER_MILLE: u64 = 5;
/// Samples that must show a loss, so that one burst or outage is not a fault.
const LOSSY_SAMPLES_MIN: u32 = 5;
/// Samples before a path is called lossy. As many in a row without a loss end a suspicion, and twice as many a fault.
const SAMPLES_MIN: u32 = 32;
/// Samples after which counting starts over.
const SAMPLES_MAX: u32 = 128;

/// The samples of an episode that have a loss by definition.
const CHOSEN_SAMPLES: u32 = 2;
/// Segments after which a fault's loss is measured again. At two percent, eight of them are lost.
const MEASURED_SEGMENTS_MIN: u64 = 400;

/// The round-trip time from which a path is late, in microseconds: several times that between two sites of one city.
const LATE_US: u32 = 20_000;
/// The one below which a late path is sound again.
const PROMPT_US: u32 = 15_000;
/// Probes in a row that must be slow before the connection is replaced, and again before the path is called late.
const SLOW_PROBES_MIN: u32 = 12;

/// The samples since a first loss.
#[derive(Default, Debug)]
struct LossEpisode {
    samples: u32,
    lossy_samples: u32,
    segments: u64,
    lost: u64,
    /// The retransmissions among them that were needless, because only the acknowledgement had been lost.
    needless: u64,
    was_loaded: bool,
}

impl LossEpisode {
    /// The loss at the moment when it counts as a fault. The first and the last sample were chosen for their losses, and are left out.
    fn estimate_per_mille(&self) -> u16 {
        let observed = self.lost.saturating_sub(self.needless) * 1000 / self.segments;
        let lossy_share = u64::from(self.lossy_samples - CHOSEN_SAMPLES) * u64::from(self.samples);
        let whole = u64::from(self.lossy_samples) * u64::from(self.samples - CHOSEN_SAMPLES);
        (observed * lossy_share / whole).max(SOUND_PER_MILLE) as u16
    }
}

/// Estimates a path's loss from the counters of its connections.
#[derive(Default, Debug)]
pub struct LossMeter {
    /// The counters of the present connection at the last sample.
    counted: Delivery,
    episode: Option<LossEpisode>,
    clean_samples: u32,
    per_mille: Option<u16>,
    /// The segments since the fault began, and how many of them were lost.
    measured_segments: u64,
    measured_lost: u64,
}

impl LossMeter {
    /// The following samples are of a new connection.
    pub fn on_connected(&mut self) {
        self.counted = Delivery::default();
    }

    /// Counts what was sent since the last sample.
    pub fn sample(&mut self, sent: Delivery, is_loaded: bool) {
        let segments = sent.segments.wrapping_sub(self.counted.segments);
        // The counter falls when a retransmission turns out to have been needless.
        let lost = sent.retransmitted.saturating_sub(self.counted.retransmitted);
        let needless = self.counted.retransmitted.saturating_sub(sent.retransmitted);
        self.counted = sent;
        if segments == 0 || (lost == 0 && self.episode.is_none()) {
            return;
        }

        self.measure(segments, lost, needless);
        self.clean_samples = if lost == 0 { self.clean_samples + 1 } else { 0 };
        let episode = self.episode.get_or_insert_default();
        episode.samples += 1;
        episode.lossy_samples += u32::from(lost > 0);
        episode.segments += u64::from(segments);
        episode.lost += u64::from(lost.min(segments));
        episode.needless += u64::from(needless);
        episode.was_loaded |= is_loaded && lost > 0;

        let per_mille = episode.lost * 1000 / episode.segments;
        let limit = if episode.was_loaded { LOSSY_LOADED_PER_MILLE } else { LOSSY_PER_MILLE };
        if episode.samples >= SAMPLES_MIN && episode.lossy_samples >= LOSSY_SAMPLES_MIN && per_mille >= limit
        {
            self.per_mille.get_or_insert(episode.estimate_per_mille());
        }

        let is_complete = episode.samples >= SAMPLES_MAX;
        let clean_samples_min = if self.per_mille.is_some() { 2 * SAMPLES_MIN } else { SAMPLES_MIN };
        if self.clean_samples >= clean_samples_min || (is_complete && per_mille < SOUND_PER_MILLE) {
            self.episode = None;
            self.per_mille = None;
        } else if is_complete {
            *episode = LossEpisode::default();
        }
    }

    /// Only paths that happened to lose much are called lossy early, so the samples after that give the better figure.
    fn measure(&mut self, segments: u32, lost: u32, needless: u32) {
        let Some(per_mille) = &mut self.per_mille else {
            self.measured_segments = 0;
            self.measured_lost = 0;
            return;
        };

        self.measured_segments += u64::from(segments);
        self.measured_lost =
            (self.measured_lost + u64::from(lost.min(segments))).saturating_sub(needless.into());
        if self.measured_segments >= MEASURED_SEGMENTS_MIN {
            *per_mille = (self.measured_lost * 1000 / self.measured_segments).max(SOUND_PER_MILLE) as u16;
        }
    }

    /// Whether something was lost lately, so that samples should come faster.
    pub fn is_suspicious(&self) -> bool {
        self.episode.is_some()
    }

    /// The loss while the path is lossy: at first that with which the fault began, and then that since.
    pub fn per_mille(&self) -> Option<u16> {
        self.per_mille
    }
}

/// Judges a path by its lowest round-trip time, which a queue that ever drains does not raise.
#[derive(Default, Debug)]
pub struct DelayMeter {
    /// Slow probes in a row that the kernel's figure does not explain.
    unexplained: u32,
    /// Those that it does.
    confirmed: u32,
    round_trip_us: Option<u32>,
}

impl DelayMeter {
    /// The following samples are of a new connection.
    pub fn on_connected(&mut self) {
        self.unexplained = 0;
    }

    /// Takes a probe that was answered after `answer_us`.
    pub fn sample(&mut self, answer_us: u64, sent: Delivery, is_loaded: bool) {
        if is_loaded || answer_us < u64::from(LATE_US) {
            self.unexplained = 0;
            self.confirmed = 0;
        } else if sent.min_round_trip_us < LATE_US {
            self.unexplained = self.unexplained.saturating_add(1);
            self.confirmed = 0;
        } else {
            self.confirmed = self.confirmed.saturating_add(1);
        }

        if self.confirmed >= SLOW_PROBES_MIN {
            self.round_trip_us.get_or_insert(sent.min_round_trip_us);
        } else if sent.min_round_trip_us < PROMPT_US {
            self.round_trip_us = None;
        }
    }

    /// The kernel remembers its lowest figure for minutes. Only a new connection tells a path that has become late from a busy peer.
    pub fn needs_new_connection(&self) -> bool {
        self.unexplained >= SLOW_PROBES_MIN
    }

    /// The round-trip time with which the fault began, while the path is late.
    pub fn round_trip_us(&self) -> Option<u32> {
        self.round_trip_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends probes of ten segments, of which `lost` says how many are lost.
    fn send(meter: &mut LossMeter, probes: u32, is_loaded: bool, lost: impl Fn(u32) -> u32) -> Option<u16> {
        for probe in 0..probes {
            let mut sent = meter.counted;
            sent.segments += 10;
            sent.retransmitted += lost(probe);
            meter.sample(sent, is_loaded);
        }
        meter.per_mille()
    }

    #[test]
    fn steady_loss_is_a_fault_until_it_has_ended_whatever_the_load() {
        for is_loaded in [false, true] {
            let mut meter = LossMeter::default();
            assert_eq!(send(&mut meter, 32, is_loaded, |_| 1), Some(100));
            assert_eq!(send(&mut meter, 500, is_loaded, |probe| u32::from(probe % 10 == 0)), Some(10));
            assert_eq!(send(&mut meter, 64, is_loaded, |_| 0), None);
            assert!(!meter.is_suspicious());
        }
    }

    #[test]
    fn a_burst_or_congestion_is_no_fault() {
        let burst = |probe| if probe < 4 { 10 } else { 0 };
        assert_eq!(send(&mut LossMeter::default(), 33, false, burst), None);

        let few = |probe| u32::from(probe % 3 == 0);
        assert_eq!(send(&mut LossMeter::default(), 500, true, few), None);
        assert!(send(&mut LossMeter::default(), 32, false, few).is_some());
    }

    #[test]
    fn slow_answers_are_a_fault_only_if_the_kernel_confirms_them_on_a_link_with_room() {
        let mut meter = DelayMeter::default();
        let mut answer_slowly = |min_round_trip_us, is_loaded| {
            meter.on_connected();
            for _ in 0..SLOW_PROBES_MIN {
                meter.sample(60_000, Delivery { min_round_trip_us, ..Delivery::default() }, is_loaded);
            }
            (meter.round_trip_us(), meter.needs_new_connection())
        };

        assert_eq!(answer_slowly(100, false), (None, true), "a busy CPU");
        assert_eq!(answer_slowly(50_000, true), (None, false), "a full queue");
        assert_eq!(answer_slowly(50_000, false), (Some(50_000), false));
        assert_eq!(answer_slowly(50_000, true), (Some(50_000), false));
        assert_eq!(answer_slowly(100, true), (None, false), "repaired");
    }
}
