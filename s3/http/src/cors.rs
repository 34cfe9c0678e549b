//! Which web pages may use a bucket.

use crate::answer::Answer;
use crate::bucket::{kept, set_document};
use crate::call::Call;
use crate::failure::{Code, Result};
use crate::xml::{Node, malformed};
use s3_protocol::{Begin, make};

pub(crate) const DOCUMENT: &str = "cors";
const RULES_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 64 << 10;
const METHOD: &str = "access-control-request-method";
const HEADERS: &str = "access-control-request-headers";

#[derive(Debug)]
pub struct Rule {
    origins: Vec<String>,
    methods: Vec<String>,
    /// In lower case.
    headers: Vec<String>,
    exposed: Vec<String>,
    age_s: Option<u32>,
}

/// A pattern has at most one `*`.
fn fits(patterns: &[String], text: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.split_once('*') {
        Some((before, after)) => text.strip_prefix(before).is_some_and(|rest| rest.ends_with(after)),
        None => pattern == text,
    })
}

impl Rule {
    fn parse(node: &Node) -> Result<Self> {
        node.only(&[
            "ID",
            "AllowedOrigin*",
            "AllowedMethod*",
            "AllowedHeader*",
            "ExposeHeader*",
            "MaxAgeSeconds",
        ])?;
        let all = |name| node.all(name).map(|child| child.text.trim().to_owned()).collect::<Vec<_>>();
        let (origins, methods, exposed) = (all("AllowedOrigin"), all("AllowedMethod"), all("ExposeHeader"));
        let headers: Vec<_> = all("AllowedHeader").iter().map(|name| name.to_ascii_lowercase()).collect();
        if origins.is_empty() || methods.is_empty() {
            return Err(malformed("a rule needs an origin and a method"));
        }
        let is_known = |method: &String| ["GET", "HEAD", "PUT", "POST", "DELETE"].contains(&method.as_str());
        Code::InvalidRequest.unless(methods.iter().all(is_known), "a rule has a method that S3 has not")?;
        let is_plain = origins.iter().chain(&headers).all(|pattern| pattern.matches('*').count() <= 1);
        Code::InvalidRequest.unless(is_plain, "an origin or a header has more than one wildcard")?;
        Ok(Self { origins, methods, headers, exposed, age_s: node.value("MaxAgeSeconds")? })
    }

    fn allows(&self, origin: &str, method: &str, headers: &str) -> bool {
        let mut headers = headers.split(',').map(str::trim).filter(|name| !name.is_empty());
        fits(&self.origins, origin)
            && fits(&self.methods, method)
            && headers.all(|it| fits(&self.headers, &it.to_ascii_lowercase()))
    }
}

/// The rules of a `CORSConfiguration`.
pub fn parse(node: &Node) -> Result<Vec<Rule>> {
    if !(1..=RULES_MAX).contains(&node.only(&["CORSRule*"])?.children.len()) {
        return Err(malformed("there have to be 1 to 100 rules"));
    }
    node.children.iter().map(Rule::parse).collect()
}

pub(crate) async fn put(call: &mut Call) -> Result<Answer> {
    let given = call.xml().await?;
    parse(&given)?;
    let text = kept("CORSConfiguration", given)?;
    Code::MaxMessageLengthExceeded.unless(text.len() <= TEXT_BYTES_MAX, "the rules are too long")?;
    set_document(call, DOCUMENT, Some(text)).await
}

/// Adds what the first rule says that allows the request, to errors too.
pub(crate) fn decorate(call: &Call, answer: Answer) -> Answer {
    let request = &call.request;
    let Some((text, origin)) =
        call.begun.document(DOCUMENT).and_then(|text| Some((text, request.header("origin")?)))
    else {
        return answer;
    };
    let rules = call.endpoint.cors.get(text, |text| parse(&Node::parse(text.as_bytes())?));
    let (method, headers) =
        (request.header(METHOD).unwrap_or(request.method.as_str()), request.header(HEADERS));
    let answer =
        answer.fixed("vary", "Origin, Access-Control-Request-Headers, Access-Control-Request-Method");
    let Some(rule) =
        rules.iter().flatten().find(|rule| rule.allows(origin, method, headers.unwrap_or_default()))
    else {
        return answer;
    };
    let is_for_all = rule.origins.iter().any(|origin| origin == "*");
    answer
        .with("access-control-allow-origin", if is_for_all { "*" } else { origin })
        .with("access-control-allow-methods", rule.methods.join(", "))
        .maybe("access-control-allow-credentials", (!is_for_all).then_some(true))
        .maybe("access-control-allow-headers", headers)
        .maybe("access-control-expose-headers", (!rule.exposed.is_empty()).then(|| rule.exposed.join(", ")))
        .maybe("access-control-max-age", rule.age_s)
}

/// A browser asks whether it may send a request. It signs nothing.
pub(crate) async fn preflight(call: &mut Call) -> Result<Answer> {
    let is_whole = ["origin", METHOD].iter().all(|name| call.request.header(name).is_some());
    Code::BadRequest.unless(is_whole, "OPTIONS needs Origin and Access-Control-Request-Method")?;
    let begin =
        make!(Begin { bucket: Some(call.request.bucket.clone()), documents: vec![DOCUMENT.to_owned()] });
    call.begun = call.endpoint.begin(begin).await?;
    call.bucket()?;
    let answer = decorate(call, Answer::new(200));
    Code::AccessForbidden
        .unless(answer.headers.contains_key("access-control-allow-origin"), "no CORS rule allows this")?;
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_allows_only_its_origins_methods_and_headers() {
        let text = "<C><CORSRule><AllowedOrigin>https://*.a.org</AllowedOrigin><AllowedMethod>PUT</AllowedMethod>\
            <AllowedHeader>X-Amz-*</AllowedHeader></CORSRule></C>";
        let read = |text: &str| parse(&Node::parse(text.as_bytes()).unwrap());
        let rule = &read(text).unwrap()[0];
        assert!(rule.allows("https://b.a.org", "PUT", "x-amz-date, X-AMZ-acl"));
        assert!(
            !rule.allows("https://b.a.org.c.org", "PUT", "") && !rule.allows("https://b.a.org", "GET", "")
        );
        assert!(!rule.allows("https://b.a.org", "PUT", "x-amz-date,range"));
        assert!(read(&text.replace("PUT", "PATCH")).is_err() && read(&text.replace(".a.", "*")).is_err());
    }
}
