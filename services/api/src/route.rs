//! What a route is, and how one is made of a function. Its types give it its schemas.

use crate::answers::{COSTLY_TTL, METADATA_TTL, ReadOutput};
use crate::fields::{Fields, parse, parse_with, request_schema, schema_of};
use crate::paging::{ListingFields, OtherPages, Rows};
pub(crate) use crate::service::ReadContext;
use crate::service::{Service, Work};
use crate::tasks::TaskResult;
use crate::viewer::CallerIdentity;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
pub(crate) use admin_cluster::operation::Flow;
use admin_cluster::operation::{Definition, Outcome, Response};
use admin_cluster::plan::Plan;
use meta::image_order::ImageSearch;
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
pub(crate) enum Completion {
    Applied(TaskResult),
    Planned(Box<Plan>),
}

/// Parses a request's fields into the work that runs it. The outcome's notes go to the context.
pub(crate) fn prepare(operation: &Definition, fields: &Fields) -> Result<Work<Completion>, Error> {
    let request = parse_with(operation.parse, fields)?;

    Ok(Box::new(move |cluster, context| match request(cluster, context)? {
        Response::DryRun(plan) => Ok(Completion::Planned(Box::new(plan))),
        Response::Applied(Outcome { reply, text, notes }) => {
            for note in &notes {
                context.note(note);
            }
            Ok(Completion::Applied(TaskResult { result: reply, text }))
        }
    }))
}

type Prepare = Box<dyn Fn(&Fields) -> Result<Work<Completion>, Error>>;
type Read = Arc<
    dyn Fn(&mut ReadContext<'_>, &Fields, Option<ImageSearch>) -> Result<ReadOutput, Error> + Send + Sync,
>;
type Search<Q, T> = fn(&mut Cluster, Q, Option<ImageSearch>) -> Result<(Vec<T>, Option<OtherPages>), Error>;
type Instant = Box<dyn Fn(&Service, &CallerIdentity, &Fields) -> Result<Value, Error>>;

/// A route that changes something.
pub(crate) struct Change {
    pub operation: &'static Definition,
    pub flow: Flow,
    pub prepare: Prepare,
}

/// What a route does.
pub(crate) enum Action {
    /// `order` is that of a listing.
    Read {
        read: Read,
        order: Option<ListingFields>,
        lasts: Duration,
        /// It lists images, and `read` gets the search for the one page that is wanted.
        is_search: bool,
    },
    /// It answers from the service's memory.
    Instant(Instant),
    Change(Change),
    Own(ServiceRoute),
    DownloadTicket,
    Download,
}

/// The routes about the service itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceRoute {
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
        read: fn(&mut ReadContext<'_>, Q) -> Result<T, Error>,
    ) -> Self {
        let read: Read = Arc::new(move |context, fields, _| {
            let reply = read(context, parse(fields)?)?;
            let json = serde_json::to_vec(&reply)?;
            Ok(ReadOutput::Json(json.into()))
        });
        Self::new::<Q, T>(
            path,
            summary,
            Action::Read { read, order: None, lasts: METADATA_TTL, is_search: false },
        )
    }

    /// A route that reads a listing. See [`ListingFields`].
    pub fn list<Q: RequestType, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        (sortable, searchable): (&'static [&'static str], &'static [&'static str]),
        list: fn(&mut Cluster, Q) -> Result<Vec<T>, Error>,
    ) -> Self {
        let order = ListingFields { sortable, searchable };
        let read: Read = Arc::new(move |context, fields, _| {
            let items = list(context.cluster, parse(fields)?)?;
            Rows::new(order, items).map(ReadOutput::Listing)
        });
        Self::new::<Q, T>(
            path,
            summary,
            Action::Read { read, order: Some(order), lasts: METADATA_TTL, is_search: false },
        )
    }

    /// A listing of images that reads only the page that is wanted.
    pub fn search<Q: RequestType, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        (sortable, searchable): (&'static [&'static str], &'static [&'static str]),
        list: Search<Q, T>,
    ) -> Self {
        let order = ListingFields { sortable, searchable };
        let read: Read = Arc::new(move |context, fields, search| {
            let (items, other_pages) = list(context.cluster, parse(fields)?, search)?;
            let mut rows = Rows::new(order, items)?;
            rows.other_pages = other_pages;
            Ok(ReadOutput::Listing(rows))
        });
        Self::new::<Q, T>(
            path,
            summary,
            Action::Read { read, order: Some(order), lasts: METADATA_TTL, is_search: true },
        )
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
        answer: fn(&Service, &CallerIdentity, Q) -> Result<T, Error>,
    ) -> Self {
        let answer: Instant = Box::new(move |service, caller, fields| {
            let reply = answer(service, caller, parse(fields)?)?;
            Ok(serde_json::to_value(reply)?)
        });
        Self::new::<Q, T>(path, summary, Action::Instant(answer))
    }

    /// The route of an operation.
    pub fn change(operation: &'static Definition) -> Self {
        let change = Change {
            operation,
            flow: operation.flow,
            prepare: Box::new(move |fields| prepare(operation, fields)),
        };

        let fields = request_schema(operation.request_schema);
        Self::with_schemas(operation.route, "", fields, operation.reply_schema, Action::Change(change))
    }

    pub fn is_post(&self) -> bool {
        matches!(
            self.action,
            Action::Change(_)
                | Action::DownloadTicket
                | Action::Own(ServiceRoute::Login | ServiceRoute::Logout | ServiceRoute::Cancel)
        )
    }
}
