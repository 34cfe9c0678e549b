//! The figures of a run and their limits: printed one by one, as a table, and in a file for programs.

use super::Row;
use crate::error::ChaosError;
use admin_cluster::Error;
use cli_output::Table;
use serde_json::json;
use std::path::{Path, PathBuf};

const KIB: f64 = 1024.0;
const MIB: f64 = KIB * KIB;

/// What a figure counts.
#[derive(Clone, Copy, Debug)]
pub enum Unit {
    Seconds,
    Bytes,
    Ratio,
}

impl Unit {
    fn name(self) -> &'static str {
        match self {
            Self::Seconds => "seconds",
            Self::Bytes => "bytes",
            Self::Ratio => "ratio",
        }
    }

    fn show(self, value: f64) -> String {
        match self {
            Self::Seconds => format!("{value:.3} s"),
            Self::Bytes if value < KIB => format!("{value:.1} B"),
            Self::Bytes => format!("{:.1} MiB", value / MIB),
            Self::Ratio => format!("{value:.2}"),
        }
    }
}

/// One result.
#[derive(Clone, Debug)]
pub struct Figure {
    /// The objects on each core.
    pub objects: u64,
    pub row: Row,
    pub what: String,
    pub value: f64,
    pub unit: Unit,
    /// The most that the value may be.
    pub limit: Option<f64>,
}

impl Figure {
    /// A value that is not a number misses its limit.
    fn is_reached(&self) -> bool {
        self.limit.is_none_or(|limit| self.value <= limit)
    }

    fn verdict(&self) -> &'static str {
        match self.limit {
            None => "",
            Some(_) if self.is_reached() => "reached",
            Some(_) => "MISSED",
        }
    }
}

/// All results so far.
pub struct Figures {
    seed: u64,
    path: PathBuf,
    all: Vec<Figure>,
}

impl Figures {
    pub fn new(seed: u64, path: PathBuf) -> Self {
        Self { seed, path, all: Vec::new() }
    }

    /// The file for programs.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Prints a figure and rewrites the file, so that a run that is cut short leaves what it has measured.
    pub fn add(&mut self, figure: Figure) -> Result<(), ChaosError> {
        let Figure { objects, row, what, value, unit, limit } = &figure;
        let judged = limit.map(|limit| format!(" (limit {}: {})", unit.show(limit), figure.verdict()));
        let judged = judged.unwrap_or_default();
        cli_output::line(&format!("full: {objects} objects: {row}: {what}: {}{judged}", unit.show(*value)))?;

        self.all.push(figure);
        self.write()
    }

    /// Whether every limit was kept.
    pub fn reached(&self) -> bool {
        self.all.iter().all(Figure::is_reached)
    }

    /// Prints a table.
    pub fn print(&self) -> Result<(), Error> {
        let mut table = Table::new(&[">OBJECTS", "ROW", "FIGURE", ">MEASURED", ">LIMIT", ""]);
        for figure in &self.all {
            table.row([
                figure.objects.to_string(),
                figure.row.to_string(),
                figure.what.clone(),
                figure.unit.show(figure.value),
                cli_output::or_dash(figure.limit.map(|limit| figure.unit.show(limit))),
                figure.verdict().to_string(),
            ]);
        }
        table.print()
    }

    fn write(&self) -> Result<(), ChaosError> {
        let one = |figure: &Figure| {
            json!({
                "objects": figure.objects,
                "row": figure.row.to_string(),
                "figure": figure.what,
                "value": figure.value,
                "unit": figure.unit.name(),
                "limit": figure.limit,
                "reached": figure.is_reached(),
            })
        };
        let root = json!({ "seed": self.seed, "figures": self.all.iter().map(one).collect::<Vec<_>>() });

        let text = serde_json::to_string_pretty(&root).map_err(|error| Error::Json(error.to_string()))?;
        std::fs::write(&self.path, text).map_err(ChaosError::io(format!("write {}", self.path.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_figure_beyond_its_limit_fails_the_run() {
        for (value, limit, reached) in [
            (2.0, Some(2.0), true),
            (2.01, Some(2.0), false),
            (f64::NAN, Some(2.0), false),
            (9.0, None, true),
        ] {
            let figure = |value, limit| Figure {
                objects: 1,
                row: Row::Questions,
                what: "info".into(),
                value,
                unit: Unit::Ratio,
                limit,
            };
            let all = vec![figure(1.0, Some(2.0)), figure(value, limit)];

            assert_eq!(
                Figures { seed: 1, path: PathBuf::new(), all }.reached(),
                reached,
                "{value} {limit:?}"
            );
        }
    }
}
