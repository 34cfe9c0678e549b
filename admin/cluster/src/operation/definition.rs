//! An operation without its type, from which the HTTP API makes a route.

use super::{Operation, Outcome, Planned, RequiredRole};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::plan::Plan;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The fields of a request in JSON.
pub type Fields = Map<String, Value>;

/// A parsed request, ready to run.
pub type Request = Box<dyn FnOnce(&mut Cluster, &dyn Context) -> Result<Response, Error> + Send>;

pub enum Response {
    Applied(Outcome<Value>),
    DryRun(Plan),
}

/// The direction in which an operation streams an image's data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    Nowhere,
    /// From the HTTP request's body, so the fields are in the query.
    In,
    /// Into the HTTP response.
    Out,
}

/// An entry in the list of operations.
pub struct Definition {
    /// The path below `/api/v1/`.
    pub route: &'static str,
    pub role: RequiredRole,
    pub flow: Flow,
    /// Even a dry run connects to an address that the caller names.
    pub connects_out: bool,
    pub parse: fn(Value) -> serde_json::Result<Request>,
    pub request_schema: fn(SchemaGenerator) -> Schema,
    pub reply_schema: fn(&mut SchemaGenerator) -> Schema,
    /// Adds the request's arguments and flags to a command.
    pub augment_args: fn(clap::Command) -> clap::Command,
    /// The flag, with its value, that stands for fields which the command line takes in another form.
    pub substitute_flag: fn(&Fields) -> Option<(&str, &str)>,
    command: Option<&'static str>,
}

impl Definition {
    pub const fn of<O>(route: &'static str) -> Self
    where
        O: Operation + clap::Args + DeserializeOwned + JsonSchema + Send + 'static,
    {
        Self {
            route,
            role: O::ROLE,
            flow: Flow::Nowhere,
            connects_out: false,
            parse: parse::<O>,
            request_schema: SchemaGenerator::into_root_schema_for::<O>,
            reply_schema: SchemaGenerator::subschema_for::<O::Reply>,
            augment_args: O::augment_args,
            substitute_flag: |_| None,
            command: None,
        }
    }

    /// Names the command, where its words are not those of the route.
    pub const fn command(self, words: &'static str) -> Self {
        Self { command: Some(words), ..self }
    }

    pub const fn streaming(self, flow: Flow) -> Self {
        Self { flow, ..self }
    }

    pub const fn connecting_out(self) -> Self {
        Self { connects_out: true, ..self }
    }

    pub const fn substituting(self, substitute_flag: fn(&Fields) -> Option<(&str, &str)>) -> Self {
        Self { substitute_flag, ..self }
    }

    /// The words after `drystone` that select this operation.
    pub fn command_words(&self) -> Vec<&'static str> {
        match self.command {
            Some(words) => words.split(' ').collect(),
            None => self.route.split(['/', '-']).collect(),
        }
    }
}

fn parse<O: Operation + DeserializeOwned + Send + 'static>(fields: Value) -> serde_json::Result<Request> {
    let request: O = serde_json::from_value(fields)?;
    Ok(Box::new(move |cluster, context| respond(&request, cluster, context)))
}

fn respond<O: Operation>(
    request: &O,
    cluster: &mut Cluster,
    context: &dyn Context,
) -> Result<Response, Error> {
    if context.is_dry_run() {
        return dry_run(request, cluster, context).map(Response::DryRun);
    }

    let Some(Outcome { reply, text, notes }) = request.run(cluster, context)? else {
        return Err(Error::Interrupted);
    };
    Ok(Response::Applied(Outcome { reply: serde_json::to_value(reply)?, text, notes }))
}

fn dry_run<O: Operation>(request: &O, cluster: &mut Cluster, context: &dyn Context) -> Result<Plan, Error> {
    O::ROLE.check(cluster)?;

    match request.plan(cluster, context)? {
        Planned::Proceed(subject, plan) | Planned::Confirm(subject, plan) => {
            cluster.record_stakes(plan.all_stakes())?;
            request.check(cluster, &subject)?;
            Ok(plan)
        }
        Planned::Finished(_, plan) => Ok(plan),
    }
}
