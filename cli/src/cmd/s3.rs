//! `drystone s3`: stores for S3's clients.

mod inside;

use super::fs::{OrNone, limit};
use super::image::NewLabels;
use super::snap::{ScheduleArgs, SnapCommand};
use super::volume::{self, RenameArgs, StartArgs, StopArgs, Volumes};
use super::{Consent, Global, or_dash, or_unknown};
use admin::Error;
use admin::cluster::Cluster;
use admin::files::{ShownStore, limits_in_words};
use admin::operations::stores;
use admin::units::{ByteSize, Seconds};
use admin_volumes::check::Check;
use clap::{ArgGroup, Args, Subcommand};
use meta::txn::files::Port;
use placement::files::Kind;

/// What to do with stores.
#[derive(Subcommand, Debug)]
pub enum S3Command {
    /// Create a store, which holds buckets and access keys, and print its endpoint
    #[command(after_help = "Examples:
  drystone s3 create main
  drystone s3 create archive --pool cold --port 9100 --quota 50T

`drystone serve` has to run on some host. Nobody can use a store until `drystone s3 key create` has made a key.")]
    Create {
        /// Its name
        name: String,
        /// The pool it lives in [default: the only one]
        #[arg(short, long)]
        pool: Option<String>,
        /// What is set for it
        #[command(flatten)]
        settings: SettingArgs,
        /// Its labels
        #[command(flatten)]
        labels: NewLabels,
    },
    /// List stores, what they take, and their endpoints
    #[command(visible_alias = "list")]
    Ls,
    /// Show a store and all its endpoints
    Info {
        /// Its name [default: the only one]
        name: Option<String>,
    },
    /// Change the port, domains or quota of a store, also while it is in use
    #[command(group = ArgGroup::new("setting").args(["port", "domain", "quota", "max_objects", "keep_deleted"]).required(true).multiple(true))]
    Set {
        /// Its name
        name: String,
        /// What is set for it
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Create, list and remove the keys with which S3's clients sign
    #[command(subcommand)]
    Key(inside::KeyCommand),
    /// Create, list, limit and remove buckets
    #[command(subcommand)]
    Bucket(inside::BucketCommand),
    /// Let another user use a bucket or a part of it, or let everybody read that
    #[command(after_help = "Examples:
  drystone s3 allow photos --to anna
  drystone s3 allow photos/2031/ --to guest --read-only
  drystone s3 allow site --public

It writes statements into the bucket's policy, and leaves the others there alone. `drystone s3 bucket info` shows them.")]
    Allow {
        /// Who, and what
        #[command(flatten)]
        grant: inside::GrantArgs,
        /// Let the user change nothing; --public is always so
        #[arg(long)]
        read_only: bool,
        /// Whether to ask before something becomes public
        #[command(flatten)]
        consent: Consent,
    },
    /// End what `allow` has given
    Disallow(inside::GrantArgs),
    /// Give a store another name. Its endpoint stays; a gateway whose key names the old one stops answering for it
    #[command(visible_alias = "mv")]
    Rename(RenameArgs),
    /// Remove a store with all its buckets, keys and snapshots; object lock does not hold against this
    #[command(visible_aliases = ["remove", "destroy"])]
    #[command(
        after_help = "`drystone trash move s3/main` can be taken back. `drystone s3 bucket rm` removes one bucket."
    )]
    Rm {
        /// Its name
        name: String,
        /// Do not wait until services and commands have closed it
        #[arg(long)]
        force: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
    /// Have all services close a store, as for a rollback; requests wait for up to 30 s, and then get 503
    Stop(StopArgs),
    /// Serve a store that was stopped, or that has come as a copy
    Start(StartArgs),
    /// Take, list and remove snapshots of stores; roll back to one
    #[command(subcommand, visible_alias = "snapshot")]
    #[command(
        after_help = "IMAGE is the name of a store here. A snapshot has all its buckets, keys and policies."
    )]
    Snap(SnapCommand),
    /// Have the cluster take and remove snapshots of a store regularly
    #[command(after_help = "Example:\n  drystone s3 schedule main --daily 7 --at 02:30")]
    Schedule(ScheduleArgs),
    /// Make a new store from a snapshot, at once; it has the same keys, and no port yet
    Clone {
        /// The snapshot
        #[arg(value_name = "NAME@SNAPSHOT")]
        snapshot: String,
        /// The name of the new store
        new_name: String,
        /// The pool it lives in [default: that of the source]
        #[arg(short, long)]
        pool: Option<String>,
        /// Its labels
        #[command(flatten)]
        labels: NewLabels,
    },
    /// Check a store's names, sizes and space, also while it is in use
    #[command(
        after_help = "It reads a snapshot, so the store may be in use. The exit code is 1 if something is wrong."
    )]
    Check {
        /// The store, or one of its snapshots [default: the only store]
        #[arg(value_name = "NAME[@SNAPSHOT]")]
        name: Option<String>,
        /// Also free the space that no object has, as crashes can leave it
        #[arg(long)]
        free: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

/// The limits of a store or a bucket.
#[derive(Args, Debug)]
pub struct Limits {
    /// The most that its objects may take, like 500GiB; old versions and uploads count, snapshots do not
    #[arg(long, value_name = "SIZE|none")]
    quota: Option<OrNone<ByteSize>>,
    /// The most objects, with their old versions
    #[arg(long, value_name = "N|none")]
    max_objects: Option<OrNone<u64>>,
}

impl Limits {
    /// Bytes and objects; 0 for `none`.
    fn given(&self) -> Result<(Option<u64>, Option<u64>), Error> {
        Ok((limit(self.quota, |size| size.0)?, limit(self.max_objects, |most| most)?))
    }
}

/// What can be set for a store.
#[derive(Args, Debug)]
pub struct SettingArgs {
    /// Where every service answers for it; auto, which a new store gets, is the first from 9000 that no store has
    #[arg(long, value_name = "N|auto|none", value_parser = stores::parse_port)]
    port: Option<Port>,
    /// A host name of it, so that BUCKET.NAME means that bucket; may be repeated, and replaces all earlier ones
    #[arg(long, value_name = "NAME|none", value_delimiter = ',')]
    domain: Vec<OrNone<String>>,
    #[command(flatten)]
    limits: Limits,
    /// How long the data of a deleted object stays for downloads in flight, up to a day [a new store: 15m]
    #[arg(long, value_name = "TIME")]
    keep_deleted: Option<Seconds>,
}

impl SettingArgs {
    fn given(self) -> Result<stores::Settings, Error> {
        let mut given = stores::Settings::default();
        (given.quota_bytes, given.quota_objects) = self.limits.given()?;
        (given.port, given.keep_deleted_s) = (self.port, self.keep_deleted.map(|time| time.0));
        given.domains =
            (!self.domain.is_empty()).then(|| self.domain.into_iter().filter_map(|it| it.0).collect());
        Ok(given)
    }
}

/// Runs the command.
pub fn run(global: &Global, command: S3Command) -> Result<(), Error> {
    let cluster = &mut global.connect()?;
    let volumes = Volumes { global, cluster, kind: Kind::Store };
    match command {
        S3Command::Create { name, pool, settings, labels } => global.perform(
            cluster,
            stores::Create { name, pool, settings: settings.given()?, labels: labels.label },
        ),
        S3Command::Ls => list(global, cluster),
        S3Command::Info { name } => info(global, cluster, name.as_deref()),
        S3Command::Set { name, settings } => {
            global.perform(cluster, stores::Change { name, settings: settings.given()? })
        }
        S3Command::Key(command) => inside::key(global, cluster, command),
        S3Command::Bucket(command) => inside::bucket(global, cluster, command),
        S3Command::Allow { grant, read_only, consent } => global
            .asking(consent)
            .perform(cluster, admin_volumes::grants::Allow { grant: grant.into(), read_only }),
        S3Command::Disallow(grant) => global.perform(cluster, admin_volumes::grants::Disallow(grant.into())),
        S3Command::Rename(args) => volumes.rename(&args),
        S3Command::Rm { name, force, consent } => volumes.remove(&name, force, consent),
        S3Command::Stop(StopArgs { name, consent }) => {
            global.asking(consent).perform(cluster, stores::Stop { name })
        }
        S3Command::Start(StartArgs { name, yes }) => {
            global.asking(Consent { yes, dry_run: false }).perform(cluster, stores::Start { name })
        }
        S3Command::Snap(command) => volumes.snapshots(command),
        S3Command::Schedule(args) => volumes.snapshots(SnapCommand::Schedule(args)),
        S3Command::Clone { snapshot, new_name, pool, labels } => {
            volumes.clone_to(&snapshot, &new_name, pool, labels.label)
        }
        S3Command::Check { name, free, consent } => {
            let name = volumes.cluster.store_name(name.as_deref())?;
            volumes.check(&Check { name, free }, consent)
        }
    }
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let all = ShownStore::all(cluster)?;
    let table = volume::columns(&all, |it| (&it.name, &it.status, it.used_bytes, it.quota_bytes))
        .with(">OBJECTS", |line| or_unknown(line.objects))
        .with(">PORT", |line| or_dash(line.port))
        .with("ENDPOINT", |line| or_dash(line.endpoint.as_ref()));
    global.either(&all, &table.text())?;
    global.remark(all.iter().filter(|line| line.port.is_some()).filter_map(ShownStore::obstacle));
    Ok(())
}

fn info(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    let name = cluster.store_name(name)?;
    let id = cluster.volume(Kind::Store, &name)?.id;
    let about @ ShownStore { name, status, of_image, .. } = &ShownStore::one(cluster, id)?;
    let settings = [
        format!("quota     {}", limits_in_words(about.quota_bytes, about.quota_objects, "objects")),
        format!("deleted   data stays for {}", Seconds(about.keep_deleted_s)),
    ];
    let used = about.used_bytes.zip(about.objects);
    let used = used.map(|(bytes, objects)| format!("{} in {objects} object(s)", ByteSize(bytes)));
    let mut lines = volume::info_lines((Kind::Store, name), (status, of_image), "", &settings, used);
    lines.push(format!("port      {}", or_dash(about.port)));
    lines.extend(about.domains.iter().map(|domain| format!("domain    {domain}")));
    lines.extend(about.endpoint.iter().map(|url| format!("endpoint  {url}")));
    lines.extend(about.endpoints.iter().map(|url| format!("gateway   {url}")));
    lines.extend(about.obstacle().map(|why| format!("\n{why}")));
    global.either(about, &lines.join("\n"))
}
