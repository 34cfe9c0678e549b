//! What a route is, and how one is made of a function. Its types give it its schemas.

use crate::answers::{COSTLY_TTL, Found, METADATA_TTL};
use crate::fields::{Fields, parse, parse_with, request_schema, schema_of};
use crate::paging::{Order, Rows};
pub(crate) use crate::service::Reading;
use crate::service::{Service, Work};
use crate::tasks::Did;
use crate::viewer::Who;
use admin::Error;
use admin::cluster::Cluster;
pub(crate) use admin::operations::Flow;
use admin::operations::{Definition, Name, Outcome, Response};
use admin::plan::Plan;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// The request of a route that takes nothing.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NoFields {}

/// What can be a request.
pub(crate) trait RequestType: DeserializeOwned + JsonSchema + Send + 'static {}

impl<T: DeserializeOwned + JsonSchema + Send + 'static> RequestType for T {}

/// How an operation has ended.
// RENAME: Completion
pub(crate) enum Ended {
    // RENAME: Applied
    Did(Did),
    Planned(Plan),
}

/// Parses a request's fields into the work that runs it. The outcome's notes go to the context.
fn prepare(operation: &Definition, fields: &Fields) -> Result<Work<Ended>, Error> {
    let request = parse_with(operation.parse, fields)?;

    Ok(Box::new(move |cluster, context| match request(cluster, context)? {
        Response::DryRun(plan) => Ok(Ended::Planned(plan)),
        Response::Applied(Outcome { reply, text, notes }) => {
            for note in &notes {
                context.note(note);
            }
            Ok(Ended::Did(Did { result: reply, text }))
        }
    }))
}

type Prepare = Box<dyn Fn(&Fields) -> Result<Work<Ended>, Error>>;
type Read = Arc<dyn Fn(&mut Reading<'_>, &Fields) -> Result<Found, Error> + Send + Sync>;
type Instant = Box<dyn Fn(&Service, &Who, &Fields) -> Result<Value, Error>>;

/// A route that changes something.
pub(crate) struct Change {
    // TEMPORARY: use `pattern.connects_out`
    pub name: Name,
    // RENAME: operation
    pub pattern: &'static Definition,
    pub flow: Flow,
    pub prepare: Prepare,
}

/// What a route does.
pub(crate) enum Action {
    /// `order` is that of a listing.
    Read {
        read: Read,
        order: Option<Order>,
        lasts: Duration,
    },
    /// It answers from the service's memory.
    Instant(Instant),
    Change(Change),
    Own(Own),
}

/// The routes about the service itself.
#[derive(Clone, Copy, PartialEq, Eq)]
// RENAME: ServiceRoute
pub(crate) enum Own {
    Login,
    Logout,
    Tasks,
    Task,
    Cancel,
}

pub(crate) struct Route {
    /// The path below `/api/v1/`.
    pub path: &'static str,
    pub summary: String,
    /// The schema of its request.
    pub fields: Value,
    /// The schema of its answer, or of an item of its listing.
    pub reply: fn(&mut SchemaGenerator) -> Schema,
    pub action: Action,
}

impl Route {
    /// With an empty summary, the route has its request's doc comment.
    pub fn new<Q: JsonSchema, T: JsonSchema>(path: &'static str, summary: &str, action: Action) -> Self {
        Self::with_schemas(path, summary, schema_of::<Q>(), SchemaGenerator::subschema_for::<T>, action)
    }

    fn with_schemas(
        path: &'static str,
        summary: &str,
        mut fields: Value,
        reply: fn(&mut SchemaGenerator) -> Schema,
        action: Action,
    ) -> Self {
        let description = fields.as_object_mut().and_then(|schema| schema.remove("description"));
        let summary = match &description {
            Some(Value::String(description)) if summary.is_empty() => description,
            _ => summary,
        };
        Self { path, summary: summary.replace('\n', " "), fields, reply, action }
    }

    /// A route that reads the cluster.
    pub fn read<Q: RequestType, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        read: fn(&mut Reading<'_>, Q) -> Result<T, Error>,
    ) -> Self {
        let read: Read = Arc::new(move |reading, fields| {
            Ok(Found::Json(serde_json::to_vec(&read(reading, parse(fields)?)?)?.into()))
        });
        Self::new::<Q, T>(path, summary, Action::Read { read, order: None, lasts: METADATA_TTL })
    }

    /// A route that reads a listing. See [`Order`].
    pub fn list<Q: RequestType, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        (sorts, searches): (&'static [&'static str], &'static [&'static str]),
        list: fn(&mut Cluster, Q) -> Result<Vec<T>, Error>,
    ) -> Self {
        let order = Order { sorts, searches };
        let read: Read = Arc::new(move |reading, fields| {
            Rows::new(order, list(reading.cluster, parse(fields)?)?).map(Found::Listing)
        });
        Self::new::<Q, T>(path, summary, Action::Read { read, order: Some(order), lasts: METADATA_TTL })
    }

    /// Marks a read that asks nodes or a leader.
    pub fn costly(mut self) -> Self {
        if let Action::Read { lasts, .. } = &mut self.action {
            *lasts = COSTLY_TTL;
        }
        self
    }

    /// A route that answers from the service's memory. It must not wait.
    pub fn instant<Q: RequestType, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        answer: fn(&Service, &Who, Q) -> Result<T, Error>,
    ) -> Self {
        let answer: Instant = Box::new(move |service, who, fields| {
            Ok(serde_json::to_value(answer(service, who, parse(fields)?)?)?)
        });
        Self::new::<Q, T>(path, summary, Action::Instant(answer))
    }

    /// The route of an operation.
    pub fn change(operation: &'static Definition) -> Self {
        let change = Change {
            name: if operation.connects_out { Name::SendImage } else { Name::Other },
            pattern: operation,
            flow: operation.flow,
            prepare: Box::new(move |fields| prepare(operation, fields)),
        };

        let fields = request_schema(operation.request_schema);
        Self::with_schemas(operation.route, "", fields, operation.reply_schema, Action::Change(change))
    }

    pub fn is_post(&self) -> bool {
        matches!(self.action, Action::Change(_) | Action::Own(Own::Login | Own::Logout | Own::Cancel))
    }
}
