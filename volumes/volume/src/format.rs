//! A volume's format: what its header says, and the way from one format to the next.
//!
//! Every volume is made in format 1 and migrated from there, so new and old ones cannot differ. The database has its format in the
//! same transaction as each migration. The header has the *required* format, which a release has to know to open the volume at all.
//! It is raised first, so after a crash in between an older release stays out, and a newer one finishes the step.
//! A compatible format can become required later, when the volume first uses a feature that older releases would mishandle.
//!
//! A volume reaches the *baseline* format when it is opened, so no other code asks whether it has those tables. Where it cannot be
//! written, the steps stay in memory. A later format has to wait until all services know it: see [`Leader::migrate`](crate::Leader::migrate).

use crate::{Contents, Database, Error, Result};
use wire::BLOCK_BYTES;

const MAGIC: &[u8; 16] = b"DRYSTONE VOLUME\n";
/// The format of `Contents::schema`.
pub const FIRST_FORMAT: u32 = 1;
/// The mark is a required format that no release will ever know. The token is at the end of the header.
pub(crate) const REPAIRING: u32 = u32::MAX;
/// The setting that has the format, from the first migration on.
pub(crate) const FORMAT_SETTING: &str = "format";
/// The setting that has the argument of `Database::require_format`, from which a lost header is written again.
const REQUIRED_SETTING: &str = "required format";

/// The step to a next format. It is one transaction, and snapshots take it in memory each time that they are opened. So its cost
/// must not grow with the volume: it adds tables and columns, and rows are converted when they are read.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    pub sql: &'static str,
    /// Releases that do not know the migration can still read and change the volume without harm. Their mounts read snapshots by themselves.
    pub is_compatible: bool,
    /// Every release that may run beside this one knows the migration, so it is taken as soon as a volume is opened.
    pub is_baseline: bool,
}

impl Contents {
    /// The newest format that this release knows.
    pub const fn format(&self) -> u32 {
        FIRST_FORMAT + self.migrations.len() as u32
    }

    /// The format that every open volume has at least.
    pub(crate) fn baseline_format(&self) -> u32 {
        let steps = self.migrations.iter().take_while(|migration| migration.is_baseline);
        FIRST_FORMAT + steps.count() as u32
    }

    fn signature(&self) -> Vec<u8> {
        [&MAGIC[..], &self.kind.to_le_bytes()].concat()
    }

    pub(crate) fn header(&self, required: u32) -> Vec<u8> {
        let mut block = self.signature();
        block.extend(required.to_le_bytes());
        block.resize(BLOCK_BYTES, 0);
        block
    }

    /// The format that the header of a volume in this format requires, if this release knows that.
    pub(crate) fn required_for(&self, format: u32) -> Result<u32> {
        let taken = self
            .migrations
            .get(..format.saturating_sub(FIRST_FORMAT) as usize)
            .ok_or(Error::Format(format))?;
        let last_incompatible = taken.iter().rposition(|migration| !migration.is_compatible);
        Ok(last_incompatible.map_or(FIRST_FORMAT, |index| FIRST_FORMAT + 1 + index as u32))
    }

    /// The format that a header requires, if this release knows it.
    pub(crate) fn required_by(&self, header: &[u8]) -> Result<u32> {
        let word = header.strip_prefix(self.signature().as_slice()).and_then(<[u8]>::first_chunk);
        let required = u32::from_le_bytes(*word.ok_or(Error::Foreign(self.name))?);
        if required == REPAIRING {
            return Err(Error::Repairing);
        }

        let is_known = (FIRST_FORMAT..=self.format()).contains(&required) && header == self.header(required);
        if is_known { Ok(required) } else { Err(Error::Format(required)) }
    }
}

impl Database {
    /// The format of the tables. After compatible migrations it may be newer than this release knows.
    pub fn format(&self) -> u32 {
        self.format
    }

    pub(crate) fn load_format(&mut self) -> Result {
        self.format = self.setting(FORMAT_SETTING)?.map_or(FIRST_FORMAT, |format| format as u32);
        Ok(())
    }

    /// The format that the header has to require.
    pub(crate) fn required_format(&self, contents: &Contents) -> Result<u32> {
        let by_features = self.setting(REQUIRED_SETTING)?.map_or(FIRST_FORMAT, |format| format as u32);
        Ok(contents.required_for(self.format)?.max(by_features))
    }

    /// Keeps out the releases that do not know a format. The header is durable before the open transaction is.
    pub fn require_format(&self, contents: &Contents, format: u32) -> Result {
        if self.setting(REQUIRED_SETTING)? >= Some(format.into()) {
            return Ok(());
        }

        // Migrations that this release does not know are compatible, or it could not have opened the volume.
        let by_migrations = contents.required_for(self.format.min(contents.format()))?;
        self.write_header(contents, format.max(by_migrations))?;
        self.set(REQUIRED_SETTING, format.into())
    }

    /// Takes the steps up to a format, as far as this release knows them. No transaction may be open.
    pub fn migrate(&mut self, contents: &Contents, up_to: u32) -> Result {
        for (format, migration) in (FIRST_FORMAT + 1..=up_to).zip(contents.migrations) {
            if format <= self.format {
                continue;
            }
            if !migration.is_compatible {
                self.write_header(contents, format)?;
            }

            // A table of the volume takes its first page from the freelist, and the loss of that may be why the volume is only read.
            let create = if self.is_read_only() { "CREATE TEMP TABLE" } else { "CREATE TABLE" };
            let sql = migration.sql.replace("CREATE TABLE", create);

            self.batch(&format!("BEGIN; {sql}"))?;
            self.set(FORMAT_SETTING, format.into())?;
            self.commit()?;
            self.format = format;
        }
        Ok(())
    }
}
