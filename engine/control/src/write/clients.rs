//! Publishes what the other nodes have to know of this node's clients:
//!
//! - their stalled requests and faulty links, for `status`,
//! - the file systems that they have mounted, so that every node knows when a mount waits for a leader,
//! - the volumes for whose leaders they wait, so that services can lead them on demand.
//!
//! Only a change is written.

use super::publisher::{PublishContext, Publisher};
use super::{Answer, NodeState, Part, Tag, Turn};
use crate::periods::{POLL_MS, PROMPT_POLL_MS, SLOW_POLL_MS, STALLS_WRITE_MS};
use crate::records::{put_leased, put_or_delete};
use crate::server::Server;
use crate::view::View;
use placement::stalls::{ClientMiss, client_stalls_key};
use placement::{files, key};
use reactor::Mono;
use reactor::invariant::impossible;
use wire::control::MetaRequest;

const STALLS: Tag = Tag(0);
const MOUNTS: Tag = Tag(1);
const WANTED: Tag = Tag(2);

#[derive(Default)]
pub(super) struct ClientRecords {
    stalls: Publisher,
    stalls_quiet_until: Mono,
    mounts: Publisher,
    wanted: Publisher,
}

fn trusted(misses: &[ClientMiss]) -> impl Iterator<Item = &ClientMiss> {
    misses.iter().filter(|miss| miss.reporter.restricted_key.is_none())
}

impl ClientRecords {
    fn plan_stalls(
        &mut self,
        context: PublishContext<'_>,
        server: &mut Server,
        view: &View,
    ) -> Option<MetaRequest> {
        let PublishContext { node, session, now, .. } = context;
        let request = self.stalls.plan(context, POLL_MS, || {
            let has_reports = server.expire_stall_reports(now);
            let published = view.troubles().client_stalls().get(&node);
            let published_misses = published.into_iter().flat_map(|record| trusted(&record.misses));
            // The end of the last report is published at once.
            let is_quiet = now < self.stalls_quiet_until && has_reports;
            if is_quiet && published_misses.eq(trusted(&server.client_misses())) {
                return None;
            }

            let wanted = has_reports.then(|| server.client_stalls());
            Some(put_or_delete(client_stalls_key(node), wanted.as_ref(), session))
        })?;

        self.stalls_quiet_until = now.plus_ms(STALLS_WRITE_MS);
        Some(request)
    }

    fn plan_mounts(
        &mut self,
        context: PublishContext<'_>,
        server: &Server,
        view: &View,
    ) -> Option<MetaRequest> {
        self.mounts.plan(context, SLOW_POLL_MS, || {
            let name = meta::mounts::key_of(context.node);
            let has_file_systems = context.mirror.range(&key::image_name(files::PREFIX)).next().is_some();
            let is_needed = has_file_systems || context.mirror.get(&name).is_some();
            is_needed.then(|| put_leased(name, &server.mounts(context.mirror, view), context.session))
        })
    }

    fn plan_wanted(&mut self, context: PublishContext<'_>, server: &mut Server) -> Option<MetaRequest> {
        self.wanted.plan(context, PROMPT_POLL_MS, || {
            server.wanted.expire(context.now);
            let volumes = server.wanted.volumes();

            let key = meta::wanted::key_of(context.node);
            let is_needed = !volumes.is_empty() || context.mirror.get(&key).is_some();
            is_needed.then(|| put_leased(key, &volumes, context.session))
        })
    }
}

impl Part for ClientRecords {
    fn plan(&mut self, node: &mut NodeState, turn: &mut Turn<'_>) {
        let session = node.registrar.session();
        let context = PublishContext { mirror: &node.mirror, node: node.config.node, session, now: turn.now };

        if let Some(request) = self.plan_stalls(context, &mut node.server, &node.view) {
            turn.submit_tagged(STALLS, request);
        }
        if let Some(request) = self.plan_mounts(context, &node.server, &node.view) {
            turn.submit_tagged(MOUNTS, request);
        }
        if let Some(request) = self.plan_wanted(context, &mut node.server) {
            turn.submit_tagged(WANTED, request);
        }
    }

    fn on_reply(&mut self, _: &mut NodeState, answer: &Answer) {
        match answer.tag {
            STALLS => self.stalls.on_reply(),
            MOUNTS => self.mounts.on_reply(),
            WANTED => self.wanted.on_reply(),
            _ => impossible(),
        }
    }
}
