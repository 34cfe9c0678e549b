//! `drystone s3`: stores for S3's clients.

pub(super) mod inside;
mod object;

use super::volume::{self, CloneArgs, RenameArgs, Volumes};
use super::{Consent, Global, or_dash, or_unknown};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::files::{StoreDetails, describe_quota};
use admin_cluster::units::{ByteSize, Seconds};
use admin_operations::s3_endpoint::{self, SharedEndpoint};
use admin_operations::stores;
use admin_volumes::buckets::bucket_name;
use admin_volumes::check::CheckStore;
use admin_volumes::first_user::CreateWithUser;
use admin_volumes::grants;
use admin_volumes::master_key;
use admin_volumes::repair::RepairStore;
use clap::Subcommand;
use meta::txn::counted;
use placement::files::Kind;

/// What to do with the endpoint that all stores share.
#[derive(Subcommand, Debug)]
pub enum EndpointCommand {
    /// Set the shared port, the base domain and the ports that tenants may have
    #[command(after_help = "Examples:
  drystone s3 endpoint set --port 8000 --domain s3.example.com --proxy https
  drystone s3 endpoint set --tenant-ports none

Stores keep their own ports. With a shared port and a base domain, a new store gets none.")]
    Set(WithConsent<s3_endpoint::Set>),
    /// Show these settings, and the gateways for a proxy
    #[command(after_help = "Example:
  drystone s3 endpoint show")]
    Show,
}

/// What to do with stores.
#[derive(Subcommand, Debug)]
pub enum S3Command {
    /// Create a store, which holds buckets and access keys, and print its endpoint
    #[command(after_help = "Examples:
  drystone s3 create main --user anna --bucket photos
  drystone s3 create archive --pool cold --port 9100 --quota 50T

`drystone serve` has to run on some host. Nobody can use a store until --user or `drystone s3 key create` has made a key.")]
    Create {
        #[command(flatten)]
        change: WithConsent<stores::Create>,
        /// Also give this user an access key, and print what aws, rclone and restic need
        #[arg(long)]
        user: Option<String>,
        /// Also create a bucket for that user; may be repeated
        #[arg(long = "bucket", value_name = "NAME", requires = "user", value_parser = bucket_name)]
        buckets: Vec<String>,
    },
    /// List stores, what they take, and their endpoints
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone s3 ls")]
    Ls,
    /// Show a store and all its endpoints
    #[command(after_help = "Example:
  drystone s3 info main")]
    Info {
        /// Its name [default: the only one]
        name: Option<String>,
    },
    /// Change the port, domains or quota of a store, also while it is in use
    #[command(after_help = "Examples:
  drystone s3 set main --quota 50TiB
  drystone s3 set main --domain s3.example.com")]
    Set(WithConsent<stores::Change>),
    /// Let all stores answer on one port, chosen by host name, and limit the ports of tenants
    #[command(subcommand)]
    Endpoint(EndpointCommand),
    /// Create, list and remove the keys with which S3's clients sign
    #[command(subcommand)]
    Key(inside::KeyCommand),
    /// Create, list, limit and remove buckets
    #[command(subcommand)]
    Bucket(inside::BucketCommand),
    /// Create and rotate the key with which the gateways encrypt objects
    #[command(subcommand)]
    MasterKey(MasterKeyCommand),
    /// List, upload, download, share and delete objects, without an access key
    #[command(subcommand)]
    Object(object::ObjectCommand),
    /// Let another user use a bucket or a part of it, or let everybody read that
    #[command(after_help = "Examples:
  drystone s3 allow photos --to anna
  drystone s3 allow photos/2031/ --to guest --read-only
  drystone s3 allow site --public

It writes statements into the bucket's policy, and leaves the others there alone. `drystone s3 bucket info` shows them.")]
    Allow(WithConsent<grants::Allow>),
    /// End what `allow` has given
    #[command(after_help = "Examples:
  drystone s3 disallow photos --to anna
  drystone s3 disallow site --public")]
    Disallow(WithConsent<grants::Disallow>),
    /// Give a store another name. Its port and domains stay, and its name below the base domain changes; a gateway whose key names the old one stops answering for it
    #[command(alias = "mv")]
    #[command(after_help = "Example:
  drystone s3 rename main archive")]
    Rename(WithConsent<RenameArgs>),
    /// Remove a store with all its buckets, keys and snapshots. It is refused while objects are locked
    #[command(aliases = ["remove", "destroy"])]
    #[command(after_help = "Example:
  drystone s3 rm archive

`drystone trash move s3/main` can be taken back. `drystone s3 bucket rm` removes one bucket.")]
    Rm {
        /// Its name
        name: String,
        /// Do not wait until services and commands have closed it
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        locks: admin_operations::object_lock::LockOverride,
        #[command(flatten)]
        consent: Consent,
    },
    /// Have all services close a store, as for a rollback; requests wait for up to 30 s, and then get 503
    #[command(after_help = "Example:
  drystone s3 stop main")]
    Stop(WithConsent<stores::Stop>),
    /// Serve a store that was stopped, or that has come as a copy
    #[command(after_help = "Example:
  drystone s3 start main")]
    Start(WithConsent<stores::Start>),
    /// Make a new store from a snapshot, at once; it has today's keys, and no port of its own yet
    #[command(after_help = "Example:
  drystone s3 clone main@monday main-test")]
    Clone(WithConsent<CloneArgs>),
    /// Check a store's names, sizes and space, also while it is in use
    #[command(after_help = "Example:
  drystone s3 check main

It reads a snapshot, so the store may be in use. The exit code is 1 if something is wrong.")]
    Check(WithConsent<CheckStore>),
    /// Rebuild a damaged store's names from every page that can be read
    #[command(after_help = "Examples:
  drystone s3 repair main --dry-run
  drystone s3 repair main
  drystone s3 repair main --finish

The store is stopped meanwhile, and a snapshot keeps it as it was. If the repair is cut off, run it again.")]
    Repair(WithConsent<RepairStore>),
}

/// What to do with the master key.
#[derive(Subcommand, Debug)]
pub enum MasterKeyCommand {
    /// Write a new master key into a file. Whoever loses it loses the objects that it has encrypted
    #[command(after_help = "Examples:
  drystone s3 master-key create /etc/drystone/s3-master.key
  drystone s3 master-key create /etc/drystone/s3-master.key --append")]
    Create(master_key::Create),
    /// Put a store under the last key of the file, without rewriting its objects
    #[command(after_help = "Example:
  drystone s3 master-key rotate --master-key /etc/drystone/s3-master.key

Copy the file to every gateway first. Earlier snapshots and backups still need the former key: see `drystone s3 info`.")]
    Rotate(WithConsent<master_key::Rotate>),
}

/// Runs the command.
pub fn run(global: &Global, command: S3Command) -> Result<(), Error> {
    let create_master_key = |create: &master_key::Create| {
        if create.dry_run {
            return global.show_plan(&create.plan()?);
        }

        let outcome = create.run()?;
        global.either(&outcome.reply, &outcome.text)
    };
    // This one needs no cluster.
    if let S3Command::MasterKey(MasterKeyCommand::Create(create)) = &command {
        return create_master_key(create);
    }

    let cluster = &mut global.connect()?;
    let volumes = Volumes { global, cluster, kind: Kind::Store };
    match command {
        S3Command::Ls => list(global, cluster),
        S3Command::Info { name } => info(global, cluster, name.as_deref()),
        S3Command::Key(command) => inside::key(global, cluster, command),
        S3Command::Bucket(command) => inside::bucket(global, cluster, command),
        S3Command::MasterKey(MasterKeyCommand::Create(create)) => create_master_key(&create),
        S3Command::MasterKey(MasterKeyCommand::Rotate(change)) => global.change(cluster, change),
        S3Command::Object(command) => object::run(global, cluster, command),
        S3Command::Create { change, user: None, .. } => global.change(cluster, change),
        S3Command::Create { change, user: Some(user), buckets } => {
            let request =
                CreateWithUser { store: change.request, user, buckets: buckets.into_iter().collect() };
            global.asking(change.consent).perform(cluster, request)
        }
        S3Command::Endpoint(EndpointCommand::Set(change)) => global.change(cluster, change),
        S3Command::Endpoint(EndpointCommand::Show) => show_endpoint(global, cluster),
        S3Command::Set(change) => global.change(cluster, change),
        S3Command::Allow(change) => global.change(cluster, change),
        S3Command::Disallow(change) => global.change(cluster, change),
        S3Command::Stop(change) => global.change(cluster, change),
        S3Command::Start(change) => global.change(cluster, change),
        S3Command::Rename(change) => volumes.rename(change),
        S3Command::Rm { name, force, locks, consent } => volumes.remove(&name, force, locks, consent),
        S3Command::Clone(change) => volumes.clone_to(change),
        S3Command::Repair(change) => global.change(cluster, change),
        S3Command::Check(change) => {
            let check = change.request.resolve(volumes.cluster)?;
            volumes.check(&check, change.consent)
        }
    }
}

fn show_endpoint(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let endpoint = SharedEndpoint::read(cluster)?;
    global.either(&endpoint, &endpoint.describe())?;
    global.remark(endpoint.unanswered_because);
    Ok(())
}

fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let all = StoreDetails::read_all(cluster)?;
    let table =
        volume::columns(&all, |store| (&store.name, &store.status, store.used_bytes, store.quota_bytes))
            .with(">OBJECTS", |line| or_unknown(line.objects))
            .with(">PORT", |line| or_dash(line.port))
            .with("ENDPOINT", |line| or_dash(line.endpoint.as_ref()));
    global.either(&all, &table.text())?;
    global.remark(
        all.iter().filter(|line| line.port.or(line.shared_port).is_some()).filter_map(StoreDetails::obstacle),
    );
    Ok(())
}

fn info(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    let name = cluster.store_name(name)?;
    let image = cluster.volume(Kind::Store, &name)?;
    let shown = master_key::StoreWithKeys::read(cluster, &image)?;
    let about @ StoreDetails { name, status, attributes: of_image, .. } = &shown.store;
    let settings = [
        format!("quota     {}", describe_quota(about.quota_bytes, about.quota_objects, "objects")),
        format!("deleted   data stays for {}", Seconds(about.keep_deleted_s)),
        format!("policies  in the dialect {}", about.policy_dialect.name()),
    ];

    let used = about.used_bytes.zip(about.objects);
    let used = used
        .map(|(bytes, objects)| format!("{} in {}", ByteSize(bytes), counted(objects, "object", "objects")));
    let mut lines = volume::info_lines((Kind::Store, name), (status, of_image), "", &settings, used);
    lines.push(format!("port      {}", or_dash(about.port)));
    lines.extend(about.domains.iter().map(|domain| format!("domain    {domain}")));
    lines.extend(about.endpoint.iter().map(|url| format!("endpoint  {url}")));
    let second_name = about.shared_endpoint.iter().filter(|_| about.shared_endpoint != about.endpoint);
    lines.extend(second_name.map(|url| format!("shared    {url}")));
    lines.extend(about.endpoints.iter().map(|url| format!("gateway   {url}")));
    lines.extend(shown.keys.describe().iter().map(|key| format!("needs     {key}")));
    lines.extend(about.obstacle().map(|why| format!("\n{why}")));
    global.either(&shown, &lines.join("\n"))
}
