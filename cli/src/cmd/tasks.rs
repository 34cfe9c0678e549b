//! `drystone tasks`: what goes on in the background.

use super::Global;
use crate::output::{self, Table};
use admin::Error;

/// Runs the command.
pub fn run(global: &Global) -> Result<(), Error> {
    let tasks = admin::tasks::list(&mut global.connect()?)?;
    if global.json {
        return output::json(&tasks);
    }
    if tasks.is_empty() {
        return output::line("nothing is under way");
    }
    let mut table = Table::new(&["TASK", "OF", "STATE"]);
    tasks.into_iter().for_each(|task| table.row([task.kind.to_owned(), task.subject, task.state]));
    table.print()
}
