//! `drystone image label`, and labels that an image has from its first moment.

use crate::cmd::Global;
use crate::output;
use admin::Error;
use admin::cluster::Cluster;
use admin::cluster::layers::and_then;
use control::admin::{AdminError, Keys, images};
use std::collections::BTreeMap;
use wire::ImageId;
use wire::control::MetaRequest;

fn pair(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("write KEY=VALUE")
}

/// The labels of a new image.
#[derive(clap::Args, Debug)]
pub struct NewLabels {
    /// Give it a label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    label: Vec<(String, String)>,
}

impl NewLabels {
    /// Adds them to the transaction that creates the image.
    pub(super) fn add_to(
        &self,
        keys: &Keys,
        image: ImageId,
        creation: MetaRequest,
    ) -> Result<MetaRequest, AdminError> {
        if self.label.is_empty() {
            return Ok(creation);
        }
        and_then(keys, creation, |keys| {
            Ok(images::change_options(keys, image, |options| options.labels.extend(self.label.clone()))?.1)
        })
    }
}

/// Whether there is a label `KEY` or `KEY=VALUE`.
pub(super) fn has(labels: &BTreeMap<String, String>, wanted: &str) -> bool {
    pair(wanted).map_or_else(|_| labels.contains_key(wanted), |(key, value)| labels.get(&key) == Some(&value))
}

/// A change of labels.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone image label vm1 owner=anna tier=gold
  drystone image label vm1 --remove tier
  drystone image label vm1                         show them")]
pub struct LabelArgs {
    /// The image
    name: String,
    /// Labels to set
    #[arg(value_name = "KEY=VALUE", value_parser = pair)]
    set: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
}

pub(super) fn run(global: &Global, cluster: &mut Cluster, args: &LabelArgs) -> Result<(), Error> {
    let image = cluster.image(&args.name)?.id;
    let options = match args.set.is_empty() && args.remove.is_empty() {
        true => cluster.options(image)?,
        false => cluster.change_options(image, |options| {
            options.labels.retain(|key, _| !args.remove.contains(key));
            options.labels.extend(args.set.clone());
        })?,
    };
    if global.json {
        return output::json(&options.labels);
    }
    options.labels.iter().try_for_each(|(key, value)| output::line(&format!("{key}={value}")))
}
