//! `drystone tasks`: what runs in the background.

use super::Global;
use crate::output::Table;
use admin::Error;

/// Runs the command.
pub fn run(global: &Global) -> Result<(), Error> {
    let tasks = admin::tasks::list(&mut global.connect()?)?;
    let table = Table::of(&tasks)
        .with("TASK", |task| task.kind)
        .with("OF", |task| &task.subject)
        .with("STATE", |task| &task.state);
    global.either(&tasks, &if tasks.is_empty() { "nothing is in progress".into() } else { table.text() })
}
