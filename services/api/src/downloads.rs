//! Downloads of objects by a browser, which cannot send a header when it saves a URL. A *ticket* in the URL stands for the caller's
//! key instead, for one object and a short time.

use crate::answer::{ApiError, Response};
use crate::fields::Fields;
use crate::service::{Caller, Service};
use crate::sessions::{DOWNLOAD_LIFETIME, TokenKind};
use crate::viewer::MirrorScope;
use admin_volumes::objects::{self, attachment};
use hyper::header::{CONTENT_DISPOSITION, HeaderValue};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

const TICKET: &str = "ticket";

#[derive(JsonSchema)]
#[expect(dead_code, reason = "it only describes the route's parameters")]
pub(crate) struct DownloadQuery {
    #[serde(flatten)]
    object: objects::Get,
    /// The ticket from the URL that `download/ticket` has answered. It holds only with that URL's other parameters.
    ticket: String,
}

/// Where a browser can download an object without a key.
#[derive(Serialize, JsonSchema)]
pub(crate) struct DownloadTicket {
    /// The URL, relative to the page.
    url: String,
    /// The download has to begin within this many seconds.
    expires_s: u64,
}

/// The query that names an object, in a canonical form.
fn query_of(object: &Fields) -> String {
    let given = BTreeMap::from_iter(object.iter().filter_map(|(name, value)| Some((name, value.as_str()?))));
    let pairs =
        given.iter().map(|(name, text)| format!("{name}={}", utf8_percent_encode(text, NON_ALPHANUMERIC)));
    Vec::from_iter(pairs).join("&")
}

/// The whole query is the token, so a ticket is worthless for any other object.
fn token_of(object: &Fields, ticket: &str) -> String {
    format!("{}&{TICKET}={ticket}", query_of(object))
}

pub(crate) async fn issue(
    service: &Service,
    caller: &Caller,
    object: &Fields,
) -> Result<DownloadTicket, ApiError> {
    let token = token_of(object, &TokenKind::Download.new_token()?);
    service
        .sessions
        .issue(service.own_contact(), TokenKind::Download, &token, caller.key, caller.role())
        .await;
    Ok(DownloadTicket { url: format!("api/v1/download?{token}"), expires_s: DOWNLOAD_LIFETIME.as_secs() })
}

/// Takes the ticket out of a request's fields, and has the cluster check the key that it stands for.
pub(crate) async fn redeem(service: &Service, fields: &mut Fields) -> Result<Caller, ApiError> {
    let Some(Value::String(ticket)) = fields.remove(TICKET) else {
        return Err(ApiError::invalid("this route takes a ticket from download/ticket"));
    };

    let token = token_of(fields, &ticket);
    let key = service.sessions.redeem(service.own_contact(), TokenKind::Download, &token).await?;
    service.authenticate(key, MirrorScope::Minimal).await
}

/// Has the browser save the response under the object's name.
pub(crate) fn name_file(response: &mut Response, object: &Fields) {
    if let Some(Value::String(key)) = object.get("key")
        && let Ok(value) = HeaderValue::try_from(attachment(key))
    {
        response.headers_mut().insert(CONTENT_DISPOSITION, value);
    }
}
