//! Sends the steps of the API and of S3.

use super::steps::{Mark, Step};
use admin_cluster::operation::{Definition, Flow, RequiredRole};
use serde_json::Value;
use std::collections::BTreeMap;
use testbed_system::api::Client;
use testbed_system::pattern;
use testbed_system::s3::http_client::S3;

const DATA_BYTES: usize = 256 << 10;
const FORM: &str = "--border\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\nposted\r\n\
                    --border\r\nContent-Disposition: form-data; name=\"file\"; filename=\"a\"\r\n\r\ndata\r\n--border--\r\n";

/// Two refusals for lack of space were released with the kind `invalid`, and keep it.
const RELEASED_AS_INVALID: [&str; 2] =
    ["placement groups: their records need", "new names need room beside the old"];

/// What became of a step.
pub enum Outcome {
    Done,
    /// It is refused for lack of space, with this message if the protocol has one.
    NoSpace(Option<String>),
    Failed(String),
}

fn body_of(text: &str) -> Vec<u8> {
    match text {
        "DATA" => pattern(1, DATA_BYTES),
        "FORM" => FORM.into(),
        text => text.into(),
    }
}

fn substitute(text: &str, variables: &BTreeMap<&str, String>) -> String {
    variables.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
}

/// Only routes that change something have one.
fn definition_of(step: &Step) -> Option<&'static Definition> {
    admin_transfer::all_operations().find(|operation| operation.route == step.operation())
}

pub struct ApiCaller {
    pub admin: Client,
    pub tenant: Client,
    pub is_metadata_full: bool,
    pub variables: BTreeMap<&'static str, String>,
}

impl ApiCaller {
    fn client_for(&self, step: &Step) -> Client {
        if step.operation() == "session/logout" {
            return Client { key: self.variables["$SESSION"].clone(), ..self.admin.clone() };
        }

        let is_for_users = definition_of(step).is_some_and(|operation| {
            operation.role != RequiredRole::Administrator && !operation.connects_out
        });
        let needs_reserve = step.mark == Mark::Upkeep && self.is_metadata_full;
        if is_for_users && !needs_reserve { self.tenant.clone() } else { self.admin.clone() }
    }

    /// Keeps what later steps need of an answer.
    fn remember(&mut self, route: &str, answer: &Value) {
        let (name, value) = match route {
            "session/login" => ("$SESSION", answer["session"].as_str()),
            "download/ticket" => ("$TICKET", answer["url"].as_str().and_then(|url| url.split('?').nth(1))),
            "tasks/own" => ("{id}", answer["items"][0]["id"].as_str()),
            _ => return,
        };
        self.variables.extend(value.map(|value| (name, value.to_owned())));
    }

    pub fn send(&mut self, step: &Step) -> Outcome {
        let route = step.operation();
        let mut target = substitute(&step.target, &self.variables);
        if definition_of(step).is_some_and(|operation| operation.flow == Flow::Nowhere) {
            target += if target.contains('?') { "&wait=60" } else { "?wait=60" };
        }

        let method = if step.rest.is_empty() { "GET" } else { "POST" };
        let body = body_of(&substitute(&step.rest, &self.variables));
        let answer = self.client_for(step).send(method, &target, &[], &body);
        let json: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        self.remember(route, &json);

        let message = json["error"]["message"].as_str().unwrap_or_default();
        let lacks_space = json["error"]["kind"] == "full"
            || RELEASED_AS_INVALID.iter().any(|words| message.contains(words));

        if answer.status == step.status && answer.is_whole {
            Outcome::Done
        } else if lacks_space {
            Outcome::NoSpace(Some(message.to_owned()))
        } else {
            Outcome::Failed(format!("{} {:.400}", answer.status, json.to_string()))
        }
    }
}

pub struct S3Caller {
    pub s3: S3,
    /// For each object's path.
    pub variables: BTreeMap<String, BTreeMap<&'static str, String>>,
}

impl S3Caller {
    pub fn send(&mut self, step: &Step) -> Outcome {
        let path = step.rest.split([' ', '?']).nth(1).unwrap();
        let variables = self.variables.entry(path.to_owned()).or_default();
        let line = substitute(&step.rest, variables);

        let body_at = [" <", " {", " DATA", " FORM"].iter().filter_map(|start| line.find(start)).min();
        let (head, body) = line.split_at(body_at.unwrap_or(line.len()));
        let words = Vec::from_iter(head.split(' '));
        let headers = Vec::from_iter(words[2..].iter().map(|header| header.split_once(':').unwrap()));

        // A form has no signature in its headers.
        let key = self.s3.key.clone().filter(|_| body != " FORM");
        let request = S3 { key, ..self.s3.clone() }.request(words[0], words[1]);
        let response = request.with_all(&headers).body(body_of(body.trim())).send();

        variables.extend(response.all("UploadId").pop().map(|id| ("$UPLOAD", id)));
        for (name, header) in [("$ETAG", "etag"), ("$VERSION", "x-amz-version-id")] {
            variables.extend(response.headers.get(header).map(|value| (name, value.clone())));
        }

        // The errors of single entries, and those of long operations, come with status 200.
        let has_hidden_error = response.status == 200 && response.text().contains("<Error>");
        if response.status == step.status && !has_hidden_error {
            Outcome::Done
        } else if response.code() == "InsufficientStorage" {
            Outcome::NoSpace(response.all("Message").pop())
        } else {
            Outcome::Failed(format!("{} {:.400}", response.status, response.text()))
        }
    }
}
