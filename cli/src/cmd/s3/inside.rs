//! `drystone s3 key` and `bucket`.

use crate::cmd::{Global, Table, or_dash, yes_no};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::error::at;
use admin_cluster::operation::fields::SecretText;
use admin_cluster::secret_files::exposure_warning;
use admin_cluster::units::ByteSize;
use admin_volumes::access_keys;
use admin_volumes::buckets::{self, BucketInfo, bucket_name};
use clap::{Args, Subcommand};
use meta::date::date;
use meta::txn::counted;
use std::fs::File;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use support_os::paths;

/// More of a file is not read: no secret is as long.
const SECRET_FILE_BYTES_MAX: u64 = 4096;

/// Which store.
#[derive(Args, Debug)]
pub struct StoreArg {
    /// The store [default: the only one]
    #[arg(long, value_name = "NAME")]
    store: Option<String>,
}

/// What to do with access keys.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Give a user an access key, and print what aws, rclone and restic need
    #[command(after_help = "Examples:
  drystone s3 key create backup
  drystone s3 key create guest --no-buckets
  drystone s3 key create app --access-key OLDID --secret-file old.secret

A user owns the buckets that it creates, and reaches others only by `drystone s3 allow`. It may have several keys.")]
    Create {
        #[command(flatten)]
        change: WithConsent<access_keys::Create>,
        /// The file whose first line is the secret of that key [default: standard input]
        #[arg(long, value_name = "FILE", requires = "access_key")]
        secret_file: Option<PathBuf>,
    },
    /// List access keys, without their secrets
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone s3 key ls")]
    Ls(StoreArg),
    /// End an access key, at once
    #[command(alias = "remove")]
    #[command(after_help = "Example:
  drystone s3 key rm guest")]
    Rm(WithConsent<access_keys::Remove>),
}

pub(in crate::cmd) fn read_secret(global: &Global, file: Option<&Path>) -> Result<String, Error> {
    let file = file.filter(|file| *file != Path::new("-"));
    let failed = at("read the secret from", file.unwrap_or(Path::new("standard input")));

    // The file is read once, so it may be a pipe, as a shell makes for `<(…)`.
    let source =
        file.map_or_else(|| global.input(), |file| File::options().read(true).open(file)).map_err(failed)?;
    if source.is_terminal() {
        return Err(Error::refused(
            "read a secret from a terminal, which shows it",
            "give --secret-file, or pipe it in",
        ));
    }

    if let Some(warning) = file.and_then(exposure_warning) {
        global.note(&format!("warning: {warning}"));
    }

    let text = paths::bytes_of(source, SECRET_FILE_BYTES_MAX).and_then(paths::into_text).map_err(failed)?;
    Ok(text.lines().next().unwrap_or_default().trim().to_owned())
}

pub(super) fn key(global: &Global, cluster: &mut Cluster, command: KeyCommand) -> Result<(), Error> {
    match command {
        KeyCommand::Create { mut change, secret_file } => {
            if change.request.access_key.is_some() {
                change.request.secret_key = Some(SecretText(read_secret(global, secret_file.as_deref())?));
            }
            global.change(cluster, change)
        }
        KeyCommand::Ls(StoreArg { store }) => {
            let all = access_keys::list(cluster, store.as_deref())?;

            let table = Table::of(&all)
                .with("USER", |line| &line.user)
                .with("ACCESS KEY", |line| &line.access_key)
                .with("CREATES BUCKETS", |line| yes_no(line.may_create_buckets))
                .with("CREATED", |line| date(line.created_ms));
            global.either(&all, &table.text())
        }
        KeyCommand::Rm(change) => global.change(cluster, change),
    }
}

/// What to do with buckets.
#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    /// Create a bucket for a user; S3's clients can do that, too
    #[command(after_help = "Examples:
  drystone s3 bucket create photos --owner anna
  drystone s3 bucket create records --owner backup --lock")]
    Create(WithConsent<buckets::Create>),
    /// List the buckets of all users, and what they take
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone s3 bucket ls")]
    Ls(StoreArg),
    /// Show a bucket, who may use it, and its uploads that are not complete
    #[command(after_help = "Example:
  drystone s3 bucket info photos")]
    Info {
        /// Its name
        #[arg(value_parser = bucket_name)]
        name: String,
        #[command(flatten)]
        at: StoreArg,
    },
    /// Limit a bucket, set its versioning, or give it to another user
    #[command(after_help = "Examples:
  drystone s3 bucket set photos --quota 500GiB
  drystone s3 bucket set photos --versioning enabled")]
    Set(WithConsent<buckets::Change>),
    /// Remove a bucket
    #[command(alias = "remove")]
    #[command(after_help = "Example:
  drystone s3 bucket rm photos")]
    Rm(WithConsent<buckets::Remove>),
}

fn in_words(info: &BucketInfo) -> String {
    let about = &info.bucket;
    let others = info.other_statements;
    let mut lines = vec![
        format!("name       {}", about.name),
        format!("owner      {}", about.owner),
        format!("created    {}", date(about.created_ms)),
        format!(
            "versioning {}{}",
            about.versioning,
            if about.object_lock { ", with object lock" } else { "" }
        ),
        format!(
            "used       {} in {}",
            ByteSize(about.used_bytes),
            counted(about.objects, "object", "objects")
        ),
        format!("quota      {}", about.quota()),
    ];
    if info.encrypts_by_default {
        lines.push("encryption on, for all new objects".to_owned());
    }
    if info.acls {
        lines.push("acls       on, so public-read makes an object public".to_owned());
    }
    lines.extend(info.allowed.iter().map(|grant| format!("allowed    {grant}")));
    if others > 0 {
        lines.push(format!(
            "policy     {} that an S3 client has put",
            counted(others, "statement", "statements")
        ));
    }

    lines.push(format!("uploads    {} of {}", about.uploads, ByteSize(about.upload_bytes)));
    let uploads = Table::of(&info.open_uploads)
        .with("UPLOAD", |line| &line.upload_id)
        .with("BEGUN", |line| date(line.created_ms))
        .with(">USED", |line| ByteSize(line.used_bytes))
        .with("KEY", |line| &line.key);
    if !info.open_uploads.is_empty() {
        lines.push(format!("\n{}", uploads.text()));
    }
    lines.join("\n")
}

pub(super) fn bucket(global: &Global, cluster: &mut Cluster, command: BucketCommand) -> Result<(), Error> {
    match command {
        BucketCommand::Create(change) => global.change(cluster, change),
        BucketCommand::Ls(StoreArg { store }) => {
            let all = buckets::list(cluster, store.as_deref())?;

            let table = Table::of(&all)
                .with("NAME", |line| &line.name)
                .with("OWNER", |line| &line.owner)
                .with(">USED", |line| ByteSize(line.used_bytes))
                .with(">QUOTA", |line| or_dash(line.quota_bytes.map(ByteSize)))
                .with(">OBJECTS", |line| line.objects)
                .with(">UPLOADS", |line| line.uploads)
                .with("VERSIONING", |line| line.versioning)
                .with("LOCK", |line| yes_no(line.object_lock))
                .with("PUBLIC", |line| yes_no(line.public));
            global.either(&all, &table.text())
        }
        BucketCommand::Info { name, at } => {
            let info = buckets::info(cluster, at.store.as_deref(), &name)?;
            global.either(&info, &in_words(&info))
        }
        BucketCommand::Set(change) => global.change(cluster, change),
        BucketCommand::Rm(change) => global.change(cluster, change),
    }
}
