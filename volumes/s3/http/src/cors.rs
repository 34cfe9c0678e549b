//! CORS rules, which say what web pages may use a bucket.

use crate::bucket::{serialize_document, set_document};
use crate::context::RequestContext;
use crate::error::{ErrorCode, Result, ensure};
use crate::response::Response;
use crate::xml::{Element, malformed};
use s3_protocol::BeginRequest;

pub(crate) const DOCUMENT: &str = "cors";
const RULES_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 64 << 10;
const REQUEST_METHOD: &str = "access-control-request-method";
const REQUEST_HEADERS: &str = "access-control-request-headers";
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

#[derive(Debug)]
pub struct CorsRule {
    origins: Vec<String>,
    methods: Vec<String>,
    /// The allowed request headers, in lower case.
    headers: Vec<String>,
    exposed_headers: Vec<String>,
    max_age_s: Option<u32>,
}

/// A pattern has at most one `*`.
fn matches_any(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.split_once('*') {
        Some((before, after)) => text.strip_prefix(before).is_some_and(|rest| rest.ends_with(after)),
        None => pattern == text,
    })
}

fn child_texts(element: &Element, name: &str) -> Vec<String> {
    element.children_named(name).map(|child| child.text.trim().to_owned()).collect()
}

impl CorsRule {
    fn parse(element: &Element) -> Result<Self> {
        element.check_children(&[
            "ID",
            "AllowedOrigin*",
            "AllowedMethod*",
            "AllowedHeader*",
            "ExposeHeader*",
            "MaxAgeSeconds",
        ])?;

        let origins = child_texts(element, "AllowedOrigin");
        let methods = child_texts(element, "AllowedMethod");
        let exposed_headers = child_texts(element, "ExposeHeader");
        let mut headers = child_texts(element, "AllowedHeader");
        for name in &mut headers {
            name.make_ascii_lowercase();
        }

        if origins.is_empty() || methods.is_empty() {
            return Err(malformed("a rule needs an origin and a method"));
        }
        if methods.iter().any(|method| !METHODS.contains(&method.as_str())) {
            return Err(ErrorCode::InvalidRequest.error("a rule has a method that S3 has not"));
        }
        if origins.iter().chain(&headers).any(|pattern| pattern.matches('*').count() > 1) {
            return Err(ErrorCode::InvalidRequest.error("an origin or a header has more than one wildcard"));
        }

        Ok(Self { origins, methods, headers, exposed_headers, max_age_s: element.value("MaxAgeSeconds")? })
    }

    fn allows(&self, origin: &str, method: &str, headers: &str) -> bool {
        let mut headers = headers.split(',').map(str::trim).filter(|name| !name.is_empty());

        matches_any(&self.origins, origin)
            && matches_any(&self.methods, method)
            && headers.all(|name| matches_any(&self.headers, &name.to_ascii_lowercase()))
    }
}

/// Parses a `CORSConfiguration`.
pub fn parse(configuration: &Element) -> Result<Vec<CorsRule>> {
    configuration.check_children(&["CORSRule*"])?;
    if !(1..=RULES_MAX).contains(&configuration.children.len()) {
        return Err(malformed("there have to be 1 to 100 rules"));
    }

    configuration.children.iter().map(CorsRule::parse).collect()
}

pub(crate) async fn put(ctx: &mut RequestContext) -> Result<Response> {
    let configuration = ctx.read_xml().await?;
    parse(&configuration)?;

    let text = serialize_document("CORSConfiguration", configuration)?;
    ensure(text.len() <= TEXT_BYTES_MAX, ErrorCode::MaxMessageLengthExceeded, "the rules are too long")?;

    set_document(ctx, DOCUMENT, Some(text)).await?;
    Ok(Response::ok())
}

/// Adds the headers of the first rule that allows the request. Error responses get them too.
pub(crate) fn add_headers(ctx: &RequestContext, mut response: Response) -> Response {
    let request = &ctx.request;
    let Some(text) = ctx.begin_reply.document(DOCUMENT) else { return response };
    let Some(origin) = request.header("origin") else { return response };
    response = response
        .static_header("vary", "Origin, Access-Control-Request-Headers, Access-Control-Request-Method");

    let rules = ctx.endpoint.cors.get_or_insert_with(text, |text| parse(&Element::parse(text.as_bytes())?));
    // Rules that this release cannot parse allow nothing.
    let Ok(rules) = &*rules else { return response };

    let method = request.header(REQUEST_METHOD).unwrap_or(request.method.as_str());
    let headers = request.header(REQUEST_HEADERS);
    let Some(rule) = rules.iter().find(|rule| rule.allows(origin, method, headers.unwrap_or(""))) else {
        return response;
    };

    let allows_any_origin = rule.origins.iter().any(|origin| origin == "*");
    response = response
        .header("access-control-allow-origin", if allows_any_origin { "*" } else { origin })
        .header("access-control-allow-methods", rule.methods.join(", "));
    if !allows_any_origin {
        response = response.static_header("access-control-allow-credentials", "true");
    }
    response = response.optional_header("access-control-allow-headers", headers);
    if !rule.exposed_headers.is_empty() {
        response = response.header("access-control-expose-headers", rule.exposed_headers.join(", "));
    }
    response.optional_header("access-control-max-age", rule.max_age_s)
}

/// Tells a browser whether it may send a request. A preflight request is never signed.
pub(crate) async fn preflight(ctx: &mut RequestContext) -> Result<Response> {
    if ctx.request.header("origin").is_none() || ctx.request.header(REQUEST_METHOD).is_none() {
        return Err(ErrorCode::BadRequest.error("OPTIONS needs Origin and Access-Control-Request-Method"));
    }

    let begin = BeginRequest {
        bucket: Some(ctx.request.bucket.clone()),
        documents: vec![DOCUMENT.to_owned()],
        ..BeginRequest::default()
    };
    ctx.begin_reply = ctx.endpoint.begin(begin).await?;
    ctx.bucket()?;

    let response = add_headers(ctx, Response::ok());
    let is_allowed = response.headers.contains_key("access-control-allow-origin");
    ensure(is_allowed, ErrorCode::AccessForbidden, "no CORS rule allows this")?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_allows_only_its_origins_methods_and_headers() {
        let text = "<C><CORSRule><AllowedOrigin>https://*.a.org</AllowedOrigin><AllowedMethod>PUT</AllowedMethod>\
            <AllowedHeader>X-Amz-*</AllowedHeader></CORSRule></C>";
        let read = |text: &str| parse(&Element::parse(text.as_bytes()).unwrap());

        let rule = &read(text).unwrap()[0];
        assert!(rule.allows("https://b.a.org", "PUT", "x-amz-date, X-AMZ-acl"));
        assert!(!rule.allows("https://b.a.org.c.org", "PUT", ""));
        assert!(!rule.allows("https://b.a.org", "GET", ""));
        assert!(!rule.allows("https://b.a.org", "PUT", "x-amz-date,range"));

        assert!(read(&text.replace("PUT", "PATCH")).is_err());
        assert!(read(&text.replace(".a.", "*")).is_err());
    }
}
