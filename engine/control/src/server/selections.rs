//! Answers to selections (`meta::selection`) and to queries for the sums (`meta::sums`), from this node's copy of the metadata.

use super::requests::one_item;
use super::visibility::sees;
use super::{RequestContext, Session};
use consensus::bounds::{RANGE_BYTES_MAX, RANGE_ITEMS_MAX};
use meta::image_order::{FoundImages, ImageSearch};
use meta::problems::notable_images;
use meta::restored::record_json;
use meta::selection::{NODE_REPORTS, Sight, resolve, split_query};
use meta::sums::SumsQuery;
use placement::key;
use placement::quotas::KEY_QUOTAS;
use wire::access::{Caller, Right};
use wire::control::MetaReply;
use wire::subscription::tombstone;

/// An answer without keys, for what this node cannot or may not answer. Its caller reads the whole tables.
pub(super) fn declined(context: &RequestContext<'_>) -> MetaReply {
    MetaReply::Range { revision: context.mirror.revision(), items: Vec::new(), more: false }
}

/// One page of a search among the images that the peer may see; `None` for a query that cannot be read.
pub(super) fn search(context: &RequestContext<'_>, session: &Session, query: &str) -> Option<FoundImages> {
    let view = context.view;
    let is_seen = |image| match session.accepted.caller() {
        Caller::Key(key) if key.rights.role.is_tenant() => view.right(&key.rights, image) >= Right::See,
        caller => *caller != Caller::Token,
    };
    Some(ImageSearch::parse(query)?.run(view, is_seen))
}

/// One page of a selection, as far as the peer may see it. The mirror must be ready.
pub(super) fn answer(context: &RequestContext<'_>, session: &Session, query: &str) -> MetaReply {
    let RequestContext { mirror, view, .. } = *context;
    let is_seen = |key: &str| sees(&session.accepted, view, key);

    let (selection, after) = split_query(query);
    let sight = Sight { is_seen: &|image| is_seen(&key::image(image)), notable: notable_images };
    let Some(prefixes) = resolve(selection, view, &sight) else {
        return declined(context);
    };

    let ahead =
        prefixes.iter().filter(|prefix| prefix.as_str() > after || after.starts_with(prefix.as_str()));
    let selected = ahead.flat_map(|prefix| mirror.range(prefix));

    let mut items = vec![tombstone(query)];
    let mut bytes = 0;
    let mut more = false;
    for item in selected.filter(|item| item.key.as_str() > after && is_seen(&item.key)) {
        if selection == NODE_REPORTS && key::is_stats_part(&item.key) {
            continue;
        }

        bytes += item.key.len() + item.value.len();
        if bytes > RANGE_BYTES_MAX || items.len() > RANGE_ITEMS_MAX / 2 {
            more = true;
            break;
        }
        items.push(item.as_ref().clone());
    }
    MetaReply::Range { revision: mirror.revision(), items, more }
}

/// What becomes of a query for the sums.
pub(super) enum SumsReply {
    Final(MetaReply),
    /// The peer will ask again, and a round is to begin.
    Pending(MetaReply),
    /// This node's voter is to be asked.
    Forward,
}

pub(super) fn sums(context: &RequestContext<'_>, session: &Session, prefix: &str) -> SumsReply {
    // Problems name the keys that are near their quotas.
    let may_ask = [key::STATS, KEY_QUOTAS].iter().all(|key| sees(&session.accepted, context.view, key));
    let Some(query) = SumsQuery::parse(prefix).filter(|_| may_ask) else {
        return SumsReply::Final(declined(context));
    };
    let Some(health) = context.health else { return SumsReply::Forward };
    // Its map may be of any age then.
    if !context.has_lease {
        return SumsReply::Final(declined(context));
    }

    let revision = context.mirror.revision();
    match health.page(query, context.now) {
        Some(items) => SumsReply::Final(MetaReply::Range { revision, items, more: false }),
        None => SumsReply::Pending(one_item(prefix, record_json(&()), revision)),
    }
}
