//! How far volumes may be migrated beyond the format that they get when they are opened: to the least format of all services that may lead
//! them or serve them by NFS.
//!
//! A service that restarts has no record meanwhile, and may come back in its old release. So its format counts for a grace period
//! after it was last seen. Such a service may also have left unseen, before this one started or while it was cut off. So nothing is
//! migrated for a grace period after those times, except for new volumes, which no absent service has ever led.

use crate::{Bug, Record, StepContext};
use meta::services::FIRST_FORMAT;
use placement::files::Kind;
use reactor::{Mono, Planted};
use std::collections::BTreeMap;
use wire::ImageId;

#[derive(Default)]
pub(crate) struct FormatGate {
    grace_ms: u64,
    /// Until when each format that was seen is a limit.
    limits: BTreeMap<(Kind, u32), Mono>,
    /// Until when a service that left unseen may come back.
    unsure_until: Mono,
    /// Until when each volume counts as new.
    new_until: BTreeMap<ImageId, Mono>,
    allowed: BTreeMap<ImageId, u32>,
}

impl FormatGate {
    pub(crate) fn new(grace_ms: u64) -> Self {
        Self { grace_ms, ..Self::default() }
    }

    /// The service does not follow the metadata at this moment.
    pub(crate) fn on_lapse(&mut self, now: Mono, planted: Planted<Bug>) {
        if planted.has(Bug::BlindTimeOverlooked) {
            return;
        }
        self.unsure_until = now.plus_ms(self.grace_ms);
    }

    pub(crate) fn step(&mut self, context: &StepContext<'_>) {
        self.update_limits(context);
        self.update_allowed(context);
    }

    fn update_limits(&mut self, context: &StepContext<'_>) {
        let StepContext { now, peers, .. } = *context;
        let grace_end = now.plus_ms(self.grace_ms);

        self.limits.retain(|_, until| now < *until);
        if context.planted.has(Bug::RestartOverlooked) {
            self.limits.clear();
        }

        for kind in Kind::ALL {
            // The format also decides which handles and versions NFS clients get, and those may move to any service with NFS.
            let serves = |other: &Record| *kind == Kind::FileSystem && other.service.nfs.is_some();
            for other in peers.others.values().filter(|other| other.may_lead(*kind) || serves(other)) {
                self.limits.insert((*kind, other.format(*kind)), grace_end);
            }
        }
    }

    fn update_allowed(&mut self, context: &StepContext<'_>) {
        let StepContext { now, own, peers, volumes, .. } = *context;
        let grace_end = now.plus_ms(self.grace_ms);

        self.new_until.retain(|image, until| now < *until && volumes.contains_key(image));
        self.allowed.clear();

        for (image, volume) in volumes {
            if !peers.was_ever_held(*image) {
                self.new_until.insert(*image, grace_end);
            }
            if now > self.unsure_until || self.new_until.contains_key(image) {
                let limits = self.limits.keys().filter(|(kind, _)| *kind == volume.kind);
                let least = limits.map(|(_, format)| *format).fold(own.format(volume.kind), u32::min);
                self.allowed.insert(*image, least);
            }
        }
    }

    pub(crate) fn allowed(&self, volume: ImageId) -> u32 {
        self.allowed.get(&volume).copied().unwrap_or(FIRST_FORMAT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::Peers;
    use crate::{Volume, Volumes};
    use serde_json::{Value, json};
    use wire::control::KeyValue;
    use wire::{Revision, SessionId};

    const GRACE_MS: u64 = 100;
    const VOLUMES: [(ImageId, Kind); 2] = [(ImageId(1), Kind::FileSystem), (ImageId(2), Kind::Store)];

    fn record(may_lead: bool, details: Value) -> Record {
        json!({"host": "a", "version": "", "may_lead": may_lead, "s3": {}, "details": details})
            .try_into()
            .unwrap()
    }

    /// The formats of both volumes, at a service that can lead 4 and 5.
    fn allowed(gate: &mut FormatGate, peers: &Peers, now_ms: u64) -> [u32; 2] {
        let volume = |(image, kind)| {
            (
                image,
                Volume {
                    kind,
                    options: Default::default(),
                    can_lead: true,
                    is_needed: true,
                    work_due_ms: None,
                    activity: None,
                },
            )
        };
        gate.step(&StepContext {
            now: Mono(0).plus_ms(now_ms),
            date_ms: None,
            is_tick: true,
            has_lease: true,
            own: &record(true, json!({"formats": {"files": 4, "s3": 5}})),
            peers,
            volumes: &Volumes::from(VOLUMES.map(volume)),
            planted: Planted::none(),
        });
        VOLUMES.map(|(image, _)| gate.allowed(image))
    }

    #[test]
    fn the_least_format_of_those_that_may_lead_holds_through_their_restart() {
        let gate = &mut FormatGate::new(GRACE_MS);
        let mut peers = Peers::new(SessionId(1));
        peers.others.insert("gateway".into(), record(false, Value::Null));
        assert_eq!(allowed(gate, &peers, 1), [4, 5]);

        peers.others.insert("other".into(), record(true, json!({"formats": {"files": 9, "s3": 2}})));
        assert_eq!(allowed(gate, &peers, 2), [4, 2]);

        peers.others.insert("old".into(), record(true, Value::Null));
        assert_eq!(allowed(gate, &peers, 3), [1, 1]);

        peers.others.remove("old");
        assert_eq!(allowed(gate, &peers, 2 + GRACE_MS), [1, 1]);
        assert_eq!(allowed(gate, &peers, 3 + GRACE_MS), [4, 2]);
    }

    #[test]
    fn a_service_that_has_just_started_migrates_only_new_volumes() {
        let hold = |peers: &mut Peers, image| {
            let key = placement::key::hold(ImageId(image));
            let item = KeyValue { key, value: String::new(), mod_revision: Revision(1), lease: None };
            peers.apply(&item.key, Some(&item));
        };
        let gate = &mut FormatGate::new(GRACE_MS);
        let mut peers = Peers::new(SessionId(1));
        gate.on_lapse(Mono(0), Planted::none());
        hold(&mut peers, 1);
        assert_eq!(allowed(gate, &peers, 1), [1, 5]);

        hold(&mut peers, 2);
        assert_eq!(allowed(gate, &peers, 2), [1, 5]);
        assert_eq!(allowed(gate, &peers, 1 + GRACE_MS), [4, 5]);
    }
}
