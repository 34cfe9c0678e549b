//! `drystone image label`, and labels that an image has from its first moment.

fn pair(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("write KEY=VALUE")
}

/// The labels of a new image.
#[derive(clap::Args, Debug)]
pub struct NewLabels {
    /// Give it a label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(crate) label: Vec<(String, String)>,
}

/// A change of labels.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  drystone image label vm1 owner=anna tier=gold
  drystone image label vm1 --remove tier
  drystone image label vm1                         show them")]
pub struct LabelArgs {
    /// The image
    pub(super) name: String,
    /// Labels to set
    #[arg(value_name = "KEY=VALUE", value_parser = pair)]
    pub(super) set: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(super) remove: Vec<String>,
}
