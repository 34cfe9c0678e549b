//! Listings under a leader before 0.8.0, which tells no details of the objects.

use crate::context::RequestContext;
use crate::error::Result;
use s3_protocol::{DetailedPage, Details, ListPage, ListQuery, Op};

/// Fetches a page, and leaves the details of its entries empty.
pub(crate) async fn fetch_plain_page(ctx: &RequestContext, query: ListQuery) -> Result<DetailedPage> {
    let page: ListPage = ctx.call(Op::List(query)).await?;
    Ok(DetailedPage { details: vec![Details::default(); page.entries.len()], page })
}
