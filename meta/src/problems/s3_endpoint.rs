//! What keeps clients from reaching stores on the shared port.

use super::{Problem, ProblemKind, Subject, name_of};
use crate::s3_endpoint::LostClaim;
use crate::txn::files::split_volume_name;
use crate::txn::{last_word, some_of};
use crate::view::View;

/// Names the services that have failed to listen on the shared port, and says what to do about it.
pub fn why_shared_port_unanswered(view: &View) -> Option<(String, &'static str)> {
    let port = view.files.s3_endpoint.port?;

    let mut failures = Vec::new();
    for record in view.files.records.values().filter(|record| record.has_s3()) {
        let host = &record.service.host;
        if let Some(why) = record.s3_ports().and_then(|ports| ports.shared_failure.as_ref()) {
            failures.push(format!("{host}: {why}"));
        }
    }

    let why = format!("a service does not listen on the shared port {port} ({})", some_of(&failures));
    let advice = "free the port on that host and restart its service; `drystone s3 endpoint set --port PORT` chooses another";
    (!failures.is_empty()).then_some((why, advice))
}

fn lost_claim(view: &View, claim: &LostClaim) -> Option<Problem> {
    let (_, name) = split_volume_name(view.names_of(claim.store)?.2)?;
    let sentence = format!(
        "store {name} does not answer for {} on the shared port: that overlaps a domain of {}",
        claim.domain,
        name_of(view, claim.owner)
    );
    let advice = format!("`drystone s3 set --domain NAME {}` replaces its domains", last_word(name));
    Some(Problem::new(ProblemKind::S3Unanswered, Subject::image(view, claim.store), sentence, advice))
}

pub(super) fn all(view: &View) -> Vec<Problem> {
    if view.files.s3_endpoint.port.is_none() {
        return Vec::new();
    }

    let mut problems = Vec::from_iter(view.domain_owners().lost.iter().filter_map(|it| lost_claim(view, it)));
    if let Some((why, advice)) = why_shared_port_unanswered(view) {
        problems.push(Problem::new(ProblemKind::S3Unanswered, Subject::cluster(), why, advice));
    }
    problems
}
