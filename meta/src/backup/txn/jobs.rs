//! Creating, changing and removing backup jobs, and recording their runs.

use super::BackupRefusal;
use crate::backup::{
    JOBS, JOBS_MAX, Job, JobStatus, RunRecord, SCHEDULES_MAX, SourceListing, accounts_of, job_key,
    source_key_key, status_key,
};
use crate::txn::access::{AccessRefusal, check_pattern};
use crate::txn::{AdminError, Keys, TxnBuilder, find_pool};
use placement::access::KEY_PATTERNS_MAX;
use placement::key;
use wire::control::{MetaRequest, Write};

/// What errors call a job.
pub const NOUN: &str = "backup job";
/// Longest name of a job, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

pub fn check_name(name: &str) -> Result<(), BackupRefusal> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    if is_valid { Ok(()) } else { Err(BackupRefusal::Name(name.to_owned())) }
}

/// Refuses patterns of images that a key could not have either.
pub fn check_patterns(patterns: &[String]) -> Result<(), AccessRefusal> {
    if patterns.len() > KEY_PATTERNS_MAX {
        return Err(AccessRefusal::TooManyPatterns);
    }
    patterns.iter().try_for_each(|pattern| check_pattern(pattern))
}

/// The prefixes that this module reads.
pub fn reads(name: &str) -> Vec<String> {
    let shared = [JOBS, key::POOLS].map(str::to_owned);
    shared.into_iter().chain([status_key(name), source_key_key(name)]).collect()
}

/// The job of this name.
pub fn find(keys: &Keys, name: &str) -> Result<Job, AdminError> {
    keys.get(&job_key(name))?.ok_or_else(|| not_found(keys, name))
}

fn not_found(keys: &Keys, name: &str) -> AdminError {
    let known = keys.names(JOBS).filter_map(|key| key.strip_prefix(JOBS)).map(str::to_owned);
    AdminError::NotFound { kind: NOUN, name: name.to_owned(), known: known.collect() }
}

/// Creates a job, or with `may_replace` takes the place of one. `source_key` is the text of the key that it pulls with.
pub fn create(
    keys: &Keys,
    job: &Job,
    source_key: Option<&str>,
    may_replace: bool,
) -> Result<MetaRequest, AdminError> {
    check_name(&job.name)?;
    if job.schedules.len() > SCHEDULES_MAX {
        return Err(BackupRefusal::TooManySchedules.into());
    }
    for schedule in &job.schedules {
        check_name(&schedule.name)?;
    }

    let further = job.schedules.iter().map(|schedule| &schedule.images);
    check_patterns(&Vec::from_iter(further.chain([&job.images]).flatten().cloned()))?;
    if let Some(pool) = &job.pool {
        find_pool(keys, pool)?;
    }

    let exists = keys.contains(&job_key(&job.name));
    if exists && !may_replace {
        return Err(AdminError::Exists { kind: NOUN, name: job.name.clone() });
    }
    if !exists && keys.names(JOBS).count() >= JOBS_MAX {
        return Err(BackupRefusal::TooManyJobs.into());
    }

    // A replacement does not make a job that never runs look new.
    let former = keys.get::<Job>(&job_key(&job.name)).ok().flatten();
    let created_ms = former.as_ref().map_or(job.created_ms, |former| former.created_ms);

    // The runs against another source say nothing of this one.
    let mut status = JobStatus { next_run_ms: 0, ..status_of(keys, &job.name) };
    if former.is_some_and(|former| former.source != job.source) {
        status.runs = RunRecord::default();
        status.listing = SourceListing::default();
    }

    let mut txn = TxnBuilder::new(keys);
    txn.put(job_key(&job.name), &Job { created_ms, ..job.clone() })?;
    txn.put(status_key(&job.name), &status)?;
    match source_key {
        Some(text) => txn.put(source_key_key(&job.name), &text)?,
        None if keys.contains(&source_key_key(&job.name)) => txn.delete(source_key_key(&job.name)),
        None => {}
    }
    Ok(txn.finish())
}

/// Removes a job with its key and its dormant accounts. Its standbys stay.
pub fn remove(keys: &Keys, name: &str) -> Result<MetaRequest, AdminError> {
    if !keys.contains(&job_key(name)) {
        return Err(not_found(keys, name));
    }

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(job_key(name));
    for key in [job_key(name), status_key(name), source_key_key(name)] {
        txn.delete(key);
    }
    txn.writes.push(Write::DeletePrefix { prefix: accounts_of(name) });
    Ok(txn.finish())
}

/// A damaged status counts as none, and the next run replaces it.
pub fn status_of(keys: &Keys, name: &str) -> JobStatus {
    keys.get(&status_key(name)).ok().flatten().unwrap_or_default()
}

/// Changes a job's status, unless the job has been removed.
pub fn change_status(
    keys: &Keys,
    name: &str,
    change: impl Fn(&mut JobStatus),
) -> Result<MetaRequest, AdminError> {
    find(keys, name)?;
    let mut status = status_of(keys, name);
    change(&mut status);

    let mut txn = TxnBuilder::new(keys);
    txn.require_unchanged(job_key(name));
    txn.put(status_key(name), &status)?;
    Ok(txn.finish())
}
