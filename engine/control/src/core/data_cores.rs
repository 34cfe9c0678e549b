//! What the data cores report, and whom it concerns.

use super::ControlCore;
use crate::config::ControlError;
use crate::decide::director::pg_record::PgRequest;
use crate::decide::orphans;
use engine::msg::{DamagedPart, Fault, Opened, PgReport, StallReport};
use engine::{ToControl, ToData};
use placement::{FailureReason, LogMark, SliceStat};
use reactor::{Env, Mono};
use std::net::SocketAddr;
use wire::{CoreId, SliceId};

impl ControlCore {
    pub(super) fn on_core(&mut self, env: &mut dyn Env, from: CoreId, msg: ToControl) {
        let requests = &mut self.parts.pg_requests;
        match msg {
            ToControl::Listening { addr, cluster_addr } => self.on_listening(from, addr, cluster_addr),
            ToControl::ListenFailed { addr, error } => {
                self.node.fail(ControlError::Listen { at: addr, why: error })
            }
            ToControl::Stop => self.begin_stop(env),
            ToControl::Stopped => self.on_core_stopped(env, from),

            ToControl::DiskOpened { ticket, result } => {
                self.parts.new_disks.on_disk_opened(&mut self.node.feed, ticket, result)
            }
            ToControl::KeepJournal { slice, request } => {
                if let Some(own) = self.node.config.slices().find(|own| own.id == slice) {
                    self.node.feed.send(CoreId(own.core), ToData::KeepJournal { slice, request });
                }
            }
            ToControl::DiskFailing { disk, why } => self.node.on_disk_failing(disk, &why),
            ToControl::Stalled { slice, report } => self.on_stalls(slice, report),
            ToControl::DriveHealth { disk, health } => self.node.stats.set_drive_health(disk, health),
            ToControl::PortTraffic { bytes_per_second } => {
                self.node.probes.set_port_traffic(bytes_per_second)
            }
            ToControl::DiskTruncated { disk, why } => self.node.on_disk_truncated(disk, &why),
            ToControl::DiskGrown { disk, unused_bytes } => self.node.registrar.set_grown(disk, unused_bytes),

            ToControl::SliceOpened { slice, result } => self.on_slice_opened(slice, result),
            ToControl::SliceDamaged { slice, part, why } => {
                self.on_slice_damaged(slice, part, why, env.now())
            }
            ToControl::SliceFailed { slice, why, fault } => self.on_slice_failed(slice, why, fault),
            ToControl::Committed { slice, log } => self.on_committed(slice, log),
            ToControl::SliceStat { slice, stat, generation } => self.on_slice_stat(slice, stat, generation),
            ToControl::SliceInventory { slice, inventory } => {
                self.parts.restoring.inventories.on_counted(slice, inventory)
            }
            ToControl::SplitsPrepared(counts) => self.parts.splits.on_prepared(from, &counts),
            ToControl::AskOrphanScope { slice, pool } => {
                let session = self.node.registrar.session();
                let scope =
                    orphans::orphan_scope(&self.node.view, self.node.config.node, session, slice, pool);
                self.node.feed.send(from, ToData::OrphanScope { slice, pool, scope });
            }

            ToControl::PgReport(report) => self.on_pg_report(from, report),
            ToControl::InSync { pg, epoch, slice } => requests.add(pg, epoch, slice, PgRequest::InSync),
            ToControl::OutOfSync { pg, epoch, slice, failed } => {
                let request = if failed { PgRequest::Failed } else { PgRequest::OutOfSync };
                requests.add(pg, epoch, slice, request);
            }
            ToControl::Behind { pg, epoch, slice } => requests.add(pg, epoch, slice, PgRequest::Behind),
            ToControl::Renew { pg, epoch, slice, above } => {
                requests.add(pg, epoch, slice, PgRequest::Renew { above })
            }
            ToControl::GivesAway { pg, epoch, slice } => requests.add(pg, epoch, slice, PgRequest::GivesAway),
            ToControl::Absentee { pg, epoch, slice, update } => {
                requests.add(pg, epoch, slice, PgRequest::Absentee(update))
            }
            ToControl::Late { pg, epoch, copies } => requests.note_late(pg, epoch, copies),
            ToControl::Lost { pg, epoch, lost } => requests.note_lost(pg, epoch, lost),
            ToControl::Scrubbed(report) => self.parts.scrubs.on_report(from, report),

            ToControl::Seen(seen) => self.parts.barrier.on_report(from, seen),
            ToControl::Forgotten(report) => self.parts.skips.on_report(report),
            ToControl::RecordsSeen(revision) => self.node.feed.fence.on_answer(from, revision),
            ToControl::Load(load) => self.serve(env, |server, context| server.on_load(context, from, &load)),
            ToControl::Links(links) => {
                for msg in self.node.probes.on_core_links(&self.node.view, from, links) {
                    self.node.feed.try_send(from, msg);
                }
            }
            ToControl::Denied(denials) => self.node.server.denials_mut().merge(denials),
            ToControl::PeerRefused { node } => {
                self.on_unreachable(env, node);
                self.route.report_unreachable(env, node);
            }
        }
    }

    fn on_listening(&mut self, core: CoreId, addr: SocketAddr, cluster_addr: Option<SocketAddr>) {
        let addr = self.node.reachable(addr);
        self.node.addresses.cores.insert(core, addr);
        if let Some(addr) = cluster_addr {
            self.node.addresses.cluster_cores.insert(core, addr);
        }
        self.node.update_node_record();
    }

    fn on_pg_report(&mut self, from: CoreId, mut report: PgReport) {
        self.parts.pg_requests.on_report(&self.node.view, self.node.registrar.session(), from, &report);

        if self.node.hosts_primary_of(report.pg) {
            self.node.mirror.accounts.count_pg(report.pg, report.images.take());
            self.parts.quotas.invalidate();
            self.node.stats.update_pg(report);
        }
    }

    /// Whether a data core's slice is not the node's yet, or no longer.
    fn is_unregistered(&self, slice: SliceId) -> bool {
        self.node.slices.is_abandoned(slice) || self.parts.new_disks.opens(slice)
    }

    fn on_slice_opened(&mut self, slice: SliceId, result: Result<Opened, String>) {
        if self.is_unregistered(slice) {
            return self.parts.new_disks.on_slice_opened(slice, result);
        }

        self.parts.damaged.clear(&mut self.node, slice);
        self.node.slices.on_opened(slice, result);
        self.node.publish_failed_slices();
        self.node.update_node_record();
    }

    fn on_slice_damaged(&mut self, slice: SliceId, part: DamagedPart, why: String, now: Mono) {
        if self.is_unregistered(slice) {
            return self.parts.new_disks.on_slice_opened(slice, Err(why));
        }

        self.parts.damaged.mark(&mut self.node, slice, part, now);
        self.node.mark_failed(slice, &why);
        self.node.update_node_record();
    }

    fn on_slice_failed(&mut self, slice: SliceId, why: FailureReason, fault: Fault) {
        if self.is_unregistered(slice) {
            return self.parts.new_disks.on_slice_opened(slice, Err(why.text));
        }

        self.parts.damaged.clear(&mut self.node, slice);
        self.node.mark_failed(slice, &why.text);
        if matches!(fault, Fault::Disk | Fault::Hang) {
            self.node.give_up_siblings(slice, &why, fault);
        }
        self.node.update_node_record();
    }

    fn on_slice_stat(&mut self, slice: SliceId, stat: SliceStat, generation: u64) {
        if self.is_unregistered(slice) {
            return;
        }

        if let Some(why) = stat.state().failure() {
            self.node.mark_failed(slice, why);
        }
        if !self.parts.damaged.has(slice) {
            self.node.slices.advance(slice, generation);
        }

        self.node.stats.update_slice(slice, stat);
        self.node.registrar.live.ssd_share_full = self.node.stats.ssd_share_full();
        self.node.update_failing_slices();
        self.node.update_full_slices();
    }

    fn on_committed(&mut self, slice: SliceId, log: LogMark) {
        if !self.parts.damaged.has(slice) {
            self.node.slices.on_committed(slice, log);
        }
    }

    fn on_stalls(&mut self, slice: SliceId, report: StallReport) {
        // A disk that is being added is not among the node's own yet.
        if let Some(disk) = self.node.config.disk_of(slice)
            && self.node.config.judges_slowness
        {
            self.suspects.record_stalls(disk.uuid, report);
        }
    }
}
