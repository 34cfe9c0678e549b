//! Printing: tables for people, JSON for programs, errors for both. The command, the benchmarks and the test harnesses share it.

#![forbid(unsafe_code)]

mod signals;

pub use signals::stop_on_signals;

use admin_cluster::{Error, Failure};
use serde::Serialize;
use std::fmt::Display;
use std::io::Write;

/// Prints a value as JSON on standard output.
pub fn json<T: Serialize>(value: &T) -> Result<(), Error> {
    line(&serde_json::to_string_pretty(value)?)
}

/// Prints a value as one line of JSON, for streams.
pub fn json_line<T: Serialize>(value: &T) -> Result<(), Error> {
    line(&serde_json::to_string(value)?)
}

/// Prints a line on standard output. A reader that has gone (`drystone … | head`) ends the command,
/// without a message.
pub fn line(text: &str) -> Result<(), Error> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).map_err(|source| match source.kind() {
        std::io::ErrorKind::BrokenPipe => Error::Reported,
        _ => Error::io("print to standard output", source),
    })
}

/// Says something on standard error that is not an error: what a command does while its data is awaited elsewhere.
pub fn aside(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// As `failure`, unless that has been said already.
pub fn report(error: &Error) {
    if !matches!(error, Error::Reported) {
        failure(error);
    }
}

/// Says on standard error what failed, why, and what can be done.
pub fn failure(error: &dyn Failure) {
    let mut out = std::io::stderr().lock();
    let _ = writeln!(out, "error: {error}");
    if let Some(hint) = error.hint() {
        let _ = writeln!(out, "  hint: {hint}");
    }
}

/// Columns of text, left-aligned, or right-aligned where the heading begins with `>`.
pub struct Table {
    right: Vec<bool>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table with these headings.
    pub fn new(headings: &[&str]) -> Self {
        Self {
            right: headings.iter().map(|h| h.starts_with('>')).collect(),
            rows: vec![headings.iter().map(|h| h.trim_start_matches('>').to_string()).collect()],
        }
    }

    /// A table with a row for each item, and no columns yet.
    pub fn of<T>(items: &[T]) -> Columns<'_, T> {
        Columns { items, table: Self { right: Vec::new(), rows: vec![Vec::new(); items.len() + 1] } }
    }

    /// Adds a row.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Prints the table to standard output.
    pub fn print(&self) -> Result<(), Error> {
        line(&self.text())
    }

    /// The table as text, without a newline at the end.
    pub fn text(&self) -> String {
        let width = |column: usize| {
            self.rows.iter().filter_map(|row| row.get(column)).map(|c| c.chars().count()).max().unwrap_or(0)
        };

        let widths: Vec<usize> = (0..self.right.len()).map(width).collect();
        let padded = |((cell, &width), &right): ((&String, &usize), &bool)| {
            if right { format!("{cell:>width$}") } else { format!("{cell:<width$}") }
        };

        let line = |row: &Vec<String>| {
            let cells = Vec::from_iter(row.iter().zip(&widths).zip(&self.right).map(padded));
            cells.join("  ").trim_end().to_string()
        };
        Vec::from_iter(self.rows.iter().map(line)).join("\n")
    }
}

/// A table that is made column by column.
pub struct Columns<'a, T> {
    items: &'a [T],
    table: Table,
}

impl<'a, T> Columns<'a, T> {
    /// Adds a column.
    pub fn with<D: Display>(mut self, heading: &str, cell: impl Fn(&'a T) -> D) -> Self {
        self.table.right.push(heading.starts_with('>'));
        let cells = self.items.iter().map(|item| cell(item).to_string());
        let column = [heading.trim_start_matches('>').to_owned()].into_iter().chain(cells);
        self.table.rows.iter_mut().zip(column).for_each(|(row, cell)| row.push(cell));
        self
    }

    /// See [`Table::text`].
    pub fn text(&self) -> String {
        self.table.text()
    }
}

/// A cell that may be empty.
pub fn or_dash(value: Option<impl Display>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

/// A cell whose value may be unknown.
pub fn or_unknown(value: Option<impl Display>) -> String {
    value.map_or("?".into(), |value| value.to_string())
}

/// A cell that is true or false.
pub fn yes_no(holds: bool) -> &'static str {
    if holds { "yes" } else { "no" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let mut table = Table::new(&["NAME", ">SIZE"]);
        table.row(["vm1".into(), "10GiB".into()]);
        table.row(["database".into(), "1GiB".into()]);
        assert_eq!(table.text(), "NAME       SIZE\nvm1       10GiB\ndatabase   1GiB");
    }
}
