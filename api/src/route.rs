//! What a route is, and how one is made of a function. Its types give it its schemas.

use crate::answers::{Found, LASTS};
use crate::fields::{Fields, parse, schema_of};
use crate::paging::{Order, Rows};
pub(crate) use crate::service::Reading;
use crate::service::{Service, Work};
use crate::tasks::Did;
use crate::viewer::Who;
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::operations::{InList, Name, Outcome, Request};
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
pub(crate) trait Given: DeserializeOwned + JsonSchema + Send + 'static {}

impl<T: DeserializeOwned + JsonSchema + Send + 'static> Given for T {}

/// What an operation has come to.
pub(crate) enum Ended {
    Did(Did),
    Planned(Plan),
}

impl Ended {
    /// The notes go to the context.
    pub fn of<R: Serialize>(outcome: Option<Outcome<R>>, context: &dyn Context) -> Result<Self, Error> {
        let Outcome { reply, text, notes, .. } = outcome.ok_or(Error::Interrupted)?;
        notes.iter().for_each(|note| context.note(note));
        Ok(Self::Did(Did { result: serde_json::to_value(reply)?, text }))
    }
}

/// Runs a request, or in a dry run plans it.
pub(crate) fn perform(
    request: Request,
    cluster: &mut Cluster,
    context: &dyn Context,
) -> Result<Ended, Error> {
    match context.is_dry_run() {
        true => request.foresee(cluster, context).map(Ended::Planned),
        false => Ended::of(request.run(cluster, context)?, context),
    }
}

/// Where the data of an operation goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    Nowhere,
    /// From the request's body, so its fields are in the query.
    In,
    /// Into the answer.
    Out,
}

type Prepare = Box<dyn Fn(&Fields) -> Result<Work<Ended>, Error>>;
type Read = Arc<dyn Fn(&mut Reading<'_>, &Fields) -> Result<Found, Error> + Send + Sync>;
type Instant = Box<dyn Fn(&Service, &Who, &Fields) -> Result<Value, Error>>;

/// A route that changes something.
pub(crate) struct Change {
    /// Its place in the list of operations.
    pub name: Name,
    /// See `command`.
    pub pattern: &'static str,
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
pub(crate) enum Own {
    Login,
    Logout,
    Tasks,
    Task,
    Cancel,
}

/// See the module.
pub(crate) struct Route {
    /// Below `/api/v1/`.
    pub path: &'static str,
    pub summary: String,
    /// The schema of its request.
    pub fields: Value,
    /// That of its answer, or of an item of its listing.
    pub reply: fn(&mut SchemaGenerator) -> Schema,
    pub action: Action,
}

impl Route {
    /// Without a summary it has that of its request.
    pub fn new<Q: JsonSchema, T: JsonSchema>(path: &'static str, summary: &str, action: Action) -> Self {
        let mut fields = schema_of::<Q>();
        let own = fields.as_object_mut().and_then(|schema| schema.remove("description")).unwrap_or_default();
        let summary =
            if summary.is_empty() { own.as_str().unwrap_or_default() } else { summary }.replace('\n', " ");
        Self { path, summary, fields, reply: SchemaGenerator::subschema_for::<T>, action }
    }

    /// One that reads the cluster.
    pub fn read<Q: Given, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        read: fn(&mut Reading<'_>, Q) -> Result<T, Error>,
    ) -> Self {
        let read: Read = Arc::new(move |reading, fields| {
            Ok(Found::Json(serde_json::to_vec(&read(reading, parse(fields)?)?)?.into()))
        });
        Self::new::<Q, T>(path, summary, Action::Read { read, order: None, lasts: LASTS.0 })
    }

    /// The same of a listing. See [`Order`].
    pub fn list<Q: Given, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        (sorts, searches): (&'static [&'static str], &'static [&'static str]),
        list: fn(&mut Cluster, Q) -> Result<Vec<T>, Error>,
    ) -> Self {
        let order = Order { sorts, searches };
        let read: Read = Arc::new(move |reading, fields| {
            Rows::new(order, list(reading.cluster, parse(fields)?)?).map(Found::Listing)
        });
        Self::new::<Q, T>(path, summary, Action::Read { read, order: Some(order), lasts: LASTS.0 })
    }

    /// Marks a read that asks nodes or a leader.
    pub fn costly(mut self) -> Self {
        if let Action::Read { lasts, .. } = &mut self.action {
            *lasts = LASTS.1;
        }
        self
    }

    /// One that answers from the service's memory. It must not wait.
    pub fn instant<Q: Given, T: Serialize + JsonSchema + 'static>(
        path: &'static str,
        summary: &str,
        answer: fn(&Service, &Who, Q) -> Result<T, Error>,
    ) -> Self {
        let answer: Instant = Box::new(move |service, who, fields| {
            Ok(serde_json::to_value(answer(service, who, parse(fields)?)?)?)
        });
        Self::new::<Q, T>(path, summary, Action::Instant(answer))
    }

    /// An operation of the list, whose request is the body.
    pub fn plain<O: Given + InList>(path: &'static str, pattern: &'static str) -> Self {
        Self::change::<O, O>(path, pattern, Ok)
    }

    /// An operation of the list, whose request is made of the body.
    pub fn change<B: Given, O: InList + 'static>(
        path: &'static str,
        pattern: &'static str,
        request: fn(B) -> Result<O, Error>,
    ) -> Self {
        let prepare: Prepare = Box::new(move |fields| {
            let request: Request = request(parse(fields)?)?.into();
            Ok(Box::new(move |cluster, context| perform(request, cluster, context)))
        });
        Self::new::<B, O::Reply>(
            path,
            "",
            Action::Change(Change { name: O::NAME, pattern, flow: Flow::Nowhere, prepare }),
        )
    }

    /// One that does more than run its operation, as its command does. It answers `R`.
    pub fn composed<B: Given, R: JsonSchema>(
        path: &'static str,
        (name, pattern): (Name, &'static str),
        run: fn(B, &mut Cluster, &dyn Context) -> Result<Ended, Error>,
    ) -> Self {
        let prepare: Prepare = Box::new(move |fields| {
            let body = parse(fields)?;
            Ok(Box::new(move |cluster, context| run(body, cluster, context)))
        });
        Self::new::<B, R>(path, "", Action::Change(Change { name, pattern, flow: Flow::Nowhere, prepare }))
    }

    /// Gives an operation data.
    pub fn flowing(mut self, flow: Flow) -> Self {
        if let Action::Change(change) = &mut self.action {
            change.flow = flow;
        }
        self
    }

    /// In place of its request's summary.
    pub fn saying(self, summary: &str) -> Self {
        Self { summary: summary.to_owned(), ..self }
    }

    pub fn is_post(&self) -> bool {
        matches!(self.action, Action::Change(_) | Action::Own(Own::Login | Own::Logout | Own::Cancel))
    }
}
