//! `drystone s3 object`.

use crate::cmd::{Global, Table, or_dash};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::operation::Operation;
use admin_cluster::units::ByteSize;
use admin_reports::audit::escape_controls;
use admin_volumes::objects::{self, ObjectQuery};
use clap::Subcommand;
use meta::date::date;

/// What to do with objects.
#[derive(Subcommand, Debug)]
pub enum ObjectCommand {
    /// List the folders and objects of a bucket, a page at a time
    #[command(alias = "list")]
    #[command(after_help = "Example:
  drystone s3 object ls photos 2031/")]
    Ls(ObjectQuery),
    /// Upload a file of at most 5 GiB
    #[command(after_help = "Example:
  drystone s3 object put cat.jpg photos 2031/cat.jpg")]
    Put(WithConsent<objects::Put>),
    /// Download an object
    #[command(after_help = "Example:
  drystone s3 object get photos 2031/cat.jpg cat.jpg")]
    Get(WithConsent<objects::Get>),
    /// Print a link with which anybody can download an object for a while
    #[command(after_help = "Example:
  drystone s3 object share photos 2031/cat.jpg --expires 2h")]
    Share(WithConsent<objects::Share>),
    /// Delete objects, a folder, or one version
    #[command(alias = "remove")]
    #[command(after_help = "Example:
  drystone s3 object rm photos 2031/cat.jpg")]
    Rm(WithConsent<objects::Remove>),
    /// Bring back a deleted object, a deleted folder, or an old version
    #[command(after_help = "Examples:
  drystone s3 object restore photos 2031/cat.jpg
  drystone s3 object restore photos 2031/ --recursive --deleted-within 2h")]
    Restore(WithConsent<objects::Restore>),
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, command: ObjectCommand) -> Result<(), Error> {
    match command {
        ObjectCommand::Ls(query) => list(global, cluster, query),
        ObjectCommand::Put(change) => global.change(cluster, change),
        // Standard output belongs to the data.
        ObjectCommand::Get(change) if change.request.file().is_none() && !change.consent.dry_run => {
            change.request.run(cluster, global).map(drop)
        }
        ObjectCommand::Get(change) => global.change(cluster, change),
        ObjectCommand::Share(change) => global.change(cluster, change),
        ObjectCommand::Rm(change) => global.change(cluster, change),
        ObjectCommand::Restore(change) => global.change(cluster, change),
    }
}

fn list(global: &Global, cluster: &mut Cluster, query: ObjectQuery) -> Result<(), Error> {
    let page = objects::list(cluster, query)?;
    let folders = page.folders.iter().map(|folder| (folder, None));
    let rows = Vec::from_iter(folders.chain(page.objects.iter().map(|object| (&object.key, Some(object)))));

    let table = Table::of(&rows)
        .with("MODIFIED", |(_, object)| or_dash(object.map(|object| date(object.modified_ms))))
        .with(">SIZE", |(_, object)| match object {
            None => "folder".to_owned(),
            Some(object) if object.delete_marker => "deleted".to_owned(),
            Some(object) => ByteSize(object.size_bytes).to_string(),
        })
        .with("VERSION", |(_, object)| or_dash(object.map(|object| &object.version)))
        .with("KEY", |(key, _)| escape_controls(key));
    global.either(&page, &table.text())?;
    global.remark(page.next.iter().map(|next| format!("there are more: add --after {next}")));
    Ok(())
}
