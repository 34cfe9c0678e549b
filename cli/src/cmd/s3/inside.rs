//! `drystone s3 key`, `bucket` and `allow`.

use super::Limits;
use crate::cmd::{Consent, Global, Table, or_dash, yes_no};
use admin::Error;
use admin::cluster::Cluster;
use admin::context::Context;
use admin::units::ByteSize;
use admin_volumes::access_keys::{self, Given};
use admin_volumes::buckets::{self, BucketInfo};
use admin_volumes::grants::Grant;
use clap::{ArgGroup, Args, Subcommand};
use meta::date::date;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use support_os::paths::read_text;

/// More of a file is not read: no secret is as long.
const SECRET_FILE_BYTES_MAX: u64 = 4096;

/// Which store.
#[derive(Args, Debug)]
pub struct In {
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
        /// The user, who need not exist yet
        user: String,
        #[command(flatten)]
        at: In,
        /// The key may create no buckets; so it is anyway if none of the user's other keys may
        #[arg(long)]
        no_buckets: bool,
        /// Take over a key that clients have already: its id
        #[arg(long, value_name = "ID")]
        access_key: Option<String>,
        /// The file whose first line is the secret of that key [default: standard input]
        #[arg(long, value_name = "FILE", requires = "access_key")]
        secret_file: Option<PathBuf>,
    },
    /// List access keys, without their secrets
    #[command(visible_alias = "list")]
    Ls(In),
    /// End an access key, at once
    #[command(visible_alias = "remove")]
    Rm {
        /// Its id, or a user who has only one
        #[arg(value_name = "ID|USER")]
        key: String,
        #[command(flatten)]
        at: In,
        #[command(flatten)]
        consent: Consent,
    },
}

fn read_secret(global: &Global, file: Option<&Path>) -> Result<String, Error> {
    let file = file.filter(|file| *file != Path::new("-"));
    if file.is_none() && std::io::stdin().is_terminal() {
        return Err(Error::refused(
            "read a secret from a terminal, which shows it",
            "give --secret-file, or pipe it in",
        ));
    }
    let piped = || std::io::read_to_string(global.input()?.take(SECRET_FILE_BYTES_MAX));
    let text = file.map_or_else(piped, |file| read_text(file, SECRET_FILE_BYTES_MAX));
    Ok(text
        .map_err(|source| Error::io("read the secret from a plain file or from standard input", source))?
        .lines()
        .next()
        .unwrap_or_default()
        .to_owned())
}

pub(super) fn key(global: &Global, cluster: &mut Cluster, command: KeyCommand) -> Result<(), Error> {
    match command {
        KeyCommand::Create { user, at: In { store }, no_buckets, access_key, secret_file } => {
            let given = access_key
                .map(|id| Given::new(&id, &read_secret(global, secret_file.as_deref())?))
                .transpose()?;
            global.perform(cluster, access_keys::Create { store, user, no_buckets, given })
        }
        KeyCommand::Ls(In { store }) => {
            let all = access_keys::list(cluster, store.as_deref())?;
            let table = Table::of(&all)
                .with("USER", |line| &line.user)
                .with("ACCESS KEY", |line| &line.access_key)
                .with("CREATES BUCKETS", |line| yes_no(line.may_create_buckets))
                .with("CREATED", |line| date(line.created_ms));
            global.either(&all, &table.text())
        }
        KeyCommand::Rm { key, at: In { store }, consent } => {
            global.asking(consent).perform(cluster, access_keys::Remove { store, key })
        }
    }
}

/// Also as S3's clients write it.
fn bucket_name(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.strip_prefix("s3://").unwrap_or(text).trim_end_matches('/').to_owned())
}

/// What to do with buckets.
#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    /// Create a bucket for a user; S3's clients can do that, too
    Create {
        /// Its name
        #[arg(value_parser = bucket_name)]
        name: String,
        /// The user who may do anything with it
        #[arg(long, value_name = "USER")]
        owner: String,
        /// With object lock and versioning, for good
        #[arg(long)]
        lock: bool,
        #[command(flatten)]
        at: In,
    },
    /// List the buckets of all users, and what they take
    #[command(visible_alias = "list")]
    Ls(In),
    /// Show a bucket, who may use it, and its uploads that are not complete
    Info {
        /// Its name
        #[arg(value_parser = bucket_name)]
        name: String,
        #[command(flatten)]
        at: In,
    },
    /// Limit a bucket, or give it to another user
    #[command(group = ArgGroup::new("setting").args(["quota", "max_objects", "owner"]).required(true).multiple(true))]
    Set {
        /// Its name
        #[arg(value_parser = bucket_name)]
        name: String,
        #[command(flatten)]
        limits: Limits,
        /// Its new owner
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
        #[command(flatten)]
        at: In,
    },
    /// Remove a bucket
    #[command(visible_alias = "remove")]
    Rm {
        /// Its name
        #[arg(value_parser = bucket_name)]
        name: String,
        /// Destroy its objects, too; refused if it has object lock
        #[arg(long)]
        with_objects: bool,
        #[command(flatten)]
        at: In,
        #[command(flatten)]
        consent: Consent,
    },
}

fn in_words(info: &BucketInfo) -> String {
    let (about, others) = (&info.bucket, info.other_statements);
    let mut lines = vec![
        format!("name       {}", about.name),
        format!("owner      {}", about.owner),
        format!("created    {}", date(about.created_ms)),
        format!(
            "versioning {}{}",
            about.versioning,
            if about.object_lock { ", with object lock" } else { "" }
        ),
        format!("used       {} in {} object(s)", ByteSize(about.used_bytes), about.objects),
        format!("quota      {}", about.quota()),
    ];
    lines.extend(info.allowed.iter().map(|grant| format!("allowed    {grant}")));
    lines.extend((others > 0).then(|| format!("policy     {others} statement(s) that an S3 client has put")));
    lines.push(format!("uploads    {} of {}", about.uploads, ByteSize(about.upload_bytes)));
    let uploads = Table::of(&info.open_uploads)
        .with("UPLOAD", |line| &line.upload_id)
        .with("BEGUN", |line| date(line.created_ms))
        .with(">USED", |line| ByteSize(line.used_bytes))
        .with("KEY", |line| &line.key);
    lines.extend((!info.open_uploads.is_empty()).then(|| format!("\n{}", uploads.text())));
    lines.join("\n")
}

pub(super) fn bucket(global: &Global, cluster: &mut Cluster, command: BucketCommand) -> Result<(), Error> {
    match command {
        BucketCommand::Create { name, owner, lock, at: In { store } } => {
            global.perform(cluster, buckets::Create { store, name, owner, lock })
        }
        BucketCommand::Ls(In { store }) => {
            let all = buckets::list(cluster, store.as_deref())?;
            let table = Table::of(&all)
                .with("NAME", |line| &line.name)
                .with("OWNER", |line| &line.owner)
                .with(">USED", |line| ByteSize(line.used_bytes))
                .with(">QUOTA", |line| or_dash(line.quota_bytes.map(ByteSize)))
                .with(">OBJECTS", |line| line.objects)
                .with(">UPLOADS", |line| line.uploads)
                .with("VERSIONING", |line| line.versioning)
                .with("LOCK", |line| yes_no(line.object_lock));
            global.either(&all, &table.text())
        }
        BucketCommand::Info { name, at } => {
            let info = buckets::info(cluster, at.store.as_deref(), &name)?;
            global.either(&info, &in_words(&info))
        }
        BucketCommand::Set { name, limits, owner, at: In { store } } => {
            let (quota_bytes, quota_objects) = limits.given()?;
            global.perform(cluster, buckets::Change { store, name, quota_bytes, quota_objects, owner })
        }
        BucketCommand::Rm { name, with_objects, at: In { store }, consent } => {
            global.asking(consent).perform(cluster, buckets::Remove { store, name, with_objects })
        }
    }
}

/// Somebody, and a part of a bucket.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("whom").required(true))]
pub struct GrantArgs {
    /// The bucket, or the objects in it whose keys begin so
    #[arg(value_name = "BUCKET[/PREFIX]")]
    path: String,
    /// A user who has an access key
    #[arg(long, value_name = "USER", group = "whom", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// Everybody, without a key: they may read objects whose keys they know
    #[arg(long, group = "whom")]
    public: bool,
    #[command(flatten)]
    at: In,
}

impl From<GrantArgs> for Grant {
    fn from(args: GrantArgs) -> Self {
        Self::new(args.at.store, &args.path, args.to)
    }
}
