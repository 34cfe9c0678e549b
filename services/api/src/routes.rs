//! All routes, and what those about the service itself take and answer.

use crate::downloads::{DownloadQuery, DownloadTicket};
use crate::paging::ListingFields;
use crate::reads;
use crate::route::{Action, NoFields, Route, ServiceRoute};
use crate::tasks::TaskStatus;
use crate::viewer::CallerIdentity;
use admin_cluster::operation::Done;
use admin_cluster::plan::Plan;
use admin_volumes::objects;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What stands before every route.
pub(crate) const PREFIX: &str = "/api/v1/";
/// The longest wait for an operation's end, in seconds.
pub(crate) const WAIT_MAX_S: u64 = 60;
/// The order of a key's tasks.
pub(crate) const TASK_ORDER: ListingFields =
    ListingFields { sortable: &["-started_ms", "operation"], searchable: &["operation", "state"] };

/// How an operation is run.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct RunOptions {
    /// Change nothing, and answer the plan.
    #[serde(default)]
    pub dry_run: bool,
    /// Seconds after which the answer is a task: 5 by default. With 0 it always is.
    #[schemars(range(max = WAIT_MAX_S))]
    pub wait: Option<u64>,
    /// Answer the task also if it has ended within `wait`. It then has the result or the error, the text and the notes.
    #[serde(default)]
    pub as_task: bool,
    /// The seal of a dry run. The change then fails as `busy` if a name has come to mean another image or snapshot, or an image has another size.
    pub seal: Option<String>,
}

/// What an operation would do.
#[derive(Serialize, JsonSchema)]
pub(crate) struct DryRun {
    #[serde(flatten)]
    pub plan: Plan,
    /// What else a person should know.
    pub notes: Vec<String>,
    /// The command that does the same, quoted for a shell.
    pub command: String,
    /// Send it with the change, so that only what this plan shows is changed.
    pub seal: String,
}

/// Begins a session, with the token of a link or with a key.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Login {
    /// What follows `#login=` in the link of `drystone console`.
    pub token: Option<String>,
    /// A key of the cluster.
    pub key: Option<String>,
}

/// A new session.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Session {
    /// To be sent as `Authorization: Bearer SESSION`.
    pub session: String,
    #[serde(flatten)]
    pub who: CallerIdentity,
}

pub(crate) fn all() -> Vec<Route> {
    let own = vec![
        Route::instant("session", "Who calls, and whether it may change anything.", |_, who, NoFields {}| {
            Ok(who.clone())
        }),
        Route::new::<Login, Session>("session/login", "", Action::Own(ServiceRoute::Login)),
        Route::new::<NoFields, Done>(
            "session/logout",
            "Ends the session that calls.",
            Action::Own(ServiceRoute::Logout),
        ),
        Route::new::<NoFields, TaskStatus>(
            "tasks/own",
            "The tasks of this key at this service.",
            Action::Own(ServiceRoute::Tasks),
        ),
        Route::new::<NoFields, TaskStatus>(
            "tasks/own/{id}",
            "One task of this key.",
            Action::Own(ServiceRoute::Task),
        ),
        Route::new::<NoFields, TaskStatus>(
            "tasks/own/{id}/cancel",
            "Does what Ctrl-C does to the command.",
            Action::Own(ServiceRoute::Cancel),
        ),
        Route::new::<objects::Get, DownloadTicket>(
            "download/ticket",
            "Makes a short-lived URL at which a browser can download an object.",
            Action::DownloadTicket,
        ),
        Route::new::<DownloadQuery, ()>(
            "download",
            "Answers an object's data as an attachment, for a ticket.",
            Action::Download,
        ),
    ];

    let changes = admin_transfer::all_operations().map(Route::change).collect();
    [own, reads::routes(), crate::rates::routes(), changes].into_iter().flatten().collect()
}

/// The command line that does what a request to this route does, if that is an operation's.
pub fn command_of(path: &str, fields: &serde_json::Map<String, serde_json::Value>) -> Option<String> {
    let operation = admin_transfer::all_operations().find(|operation| operation.route == path)?;
    Some(crate::command::line(operation, fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_every_route() {
        let routes = all();
        let manual = include_str!("../../../docs/reference/api.md");

        for route in &routes {
            assert_eq!(routes.iter().filter(|other| other.path == route.path).count(), 1, "{}", route.path);
            assert!(route.summary.ends_with('.'), "{} has no summary", route.path);
            let is_listed = match (&route.action, route.path.split_once('/')) {
                (Action::Change(_), Some((group, verb))) => manual.lines().any(|line| {
                    line.starts_with(&format!("| `{group}` |")) && line.contains(&format!("`{verb}`"))
                }),
                _ => manual.contains(&format!("{}`", route.path.replace("{id}", "ID"))),
            };
            assert!(is_listed, "docs/reference/api.md lacks {}", route.path);
        }
    }
}
