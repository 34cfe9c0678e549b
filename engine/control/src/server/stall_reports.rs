//! What the clients of this node report of their stalled requests and faulty links. Each connection has at most one report, which ends with it.

use super::Server;
use crate::view::View;
use meta::client_misses;
use meta::client_stalls::{sanitize_name, summarize};
use placement::stalls::{
    BLOCKERS_MAX, ClientMiss, MISSES_MAX, Miss, MissTarget, NodeStalls, REPORT_TTL_MS, Reporter, StallReport,
    StalledRequests,
};
use reactor::{ConnId, Mono};
use wire::ImageId;
use wire::access::share::restricted_key;
use wire::access::{Caller, Right};

/// The longest report that is parsed: about twice the longest of this release.
const REPORT_BYTES_MAX: usize = 16 << 10;
/// The longest host name that Linux allows.
const HOST_BYTES_MAX: usize = 64;

pub(super) struct AcceptedReport {
    reporter: Reporter,
    stalls: Vec<StalledRequests>,
    misses: Vec<Miss>,
    expires: Mono,
}

/// `None` if the message is not a report.
pub(super) fn parse(json: &str) -> Option<StallReport> {
    if json.len() > REPORT_BYTES_MAX {
        return None;
    }
    serde_json::from_str(json).ok()
}

/// A restricted key can only have requests to images that it may read.
fn may_report(caller: &Caller, view: &View, image: ImageId) -> bool {
    match caller {
        Caller::Key(key) if caller.is_restricted() => view.right(&key.rights, image) >= Right::Read,
        _ => !caller.is_restricted(),
    }
}

fn may_miss(caller: &Caller, view: &View, target: &MissTarget) -> bool {
    let is_client = !caller.is_restricted() || restricted_key(caller).is_some();
    match target {
        MissTarget::Cluster => is_client,
        MissTarget::Node { node } => is_client && view.live().contains_key(node),
        MissTarget::Leader { volume, host } => {
            host.len() <= HOST_BYTES_MAX
                && !host.contains(char::is_control)
                && may_report(caller, view, *volume)
        }
    }
}

impl Server {
    /// Replaces a connection's report.
    pub(super) fn accept_stall_report(&mut self, view: &View, conn: ConnId, report: StallReport, now: Mono) {
        let Some(session) = self.sessions.get(&conn) else { return };
        let caller = session.accepted.caller();

        let mut stalls = report.stalls;
        stalls.truncate(BLOCKERS_MAX);
        for requests in &mut stalls {
            requests.truncate_images();
            requests.images.retain(|image| may_report(caller, view, *image));
        }
        stalls.retain(|requests| !requests.images.is_empty());

        let mut misses = report.misses;
        misses.truncate(MISSES_MAX);
        misses.retain(|miss| may_miss(caller, view, &miss.target));

        let program = session.uses.program.as_ref();
        let reporter = Reporter {
            restricted_key: restricted_key(caller).map(str::to_owned),
            address: session.accepted.from().ip().to_canonical(),
            host: sanitize_name(program.map_or("", |program| &program.host)),
            program: sanitize_name(program.map_or("", |program| &program.program)),
        };
        let expires = now.plus_ms(REPORT_TTL_MS);
        self.stall_reports.insert(conn, AcceptedReport { reporter, stalls, misses, expires });
    }

    /// Drops the reports that have ended, and returns whether any is left.
    pub(crate) fn expire_stall_reports(&mut self, now: Mono) -> bool {
        self.stall_reports.retain(|_, report| {
            now < report.expires && !(report.stalls.is_empty() && report.misses.is_empty())
        });
        !self.stall_reports.is_empty()
    }

    pub(crate) fn client_stalls(&self) -> NodeStalls {
        let reports = self.stall_reports.values();
        let stalls =
            reports.flat_map(|report| report.stalls.iter().map(|requests| (&report.reporter, requests)));
        NodeStalls { misses: self.client_misses(), ..summarize(stalls) }
    }

    pub(crate) fn client_misses(&self) -> Vec<ClientMiss> {
        let reports = self.stall_reports.values();
        client_misses::summarize(
            reports.flat_map(|report| report.misses.iter().map(|miss| (&report.reporter, miss))),
        )
    }
}
