//! Values that are valid, and that the user may have meant otherwise.
//!
//! Scripts rely on how each value has always been read, so none is refused. A warning says how it was read, and how to write the
//! other meaning.

use admin::audit::Since;
use admin::operations::fields::OrNone;
use admin::operations::resize::NewSize;
use admin::units::{ByteRate, ByteSize, Expiry, Seconds};
use clap::ArgMatches;

const BITS_PER_BYTE: u64 = 8;
/// The prefixes of units, each a thousand times the one before it.
const PREFIXES: &str = "kmgtp";
/// The digits between two separators of thousands.
const GROUP_DIGITS: usize = 3;

/// An argument that takes a number of bytes.
struct SizeArgument {
    id: &'static str,
    /// The unit that a small number without one most likely lacks, and its letter.
    likely_unit: (&'static str, char),
    /// A limit of a few bytes takes effect, and stops clients at once.
    is_limit: bool,
}

const GIBIBYTES: (&str, char) = ("gibibytes", 'G');
const MEBIBYTES: (&str, char) = ("mebibytes", 'M');

const SIZE_ARGUMENTS: [SizeArgument; 7] = [
    SizeArgument { id: "size", likely_unit: GIBIBYTES, is_limit: false },
    SizeArgument { id: "create", likely_unit: GIBIBYTES, is_limit: false },
    SizeArgument { id: "fast_size", likely_unit: GIBIBYTES, is_limit: false },
    SizeArgument { id: "quota", likely_unit: GIBIBYTES, is_limit: true },
    SizeArgument { id: "bytes", likely_unit: GIBIBYTES, is_limit: true },
    SizeArgument { id: "max_metadata", likely_unit: MEBIBYTES, is_limit: true },
    SizeArgument { id: "bandwidth", likely_unit: MEBIBYTES, is_limit: true },
];

/// The ambiguous values of a command.
#[derive(Debug, Default)]
pub(super) struct Ambiguities {
    pub warnings: Vec<String>,
    /// A limit lacks its unit, and the command has neither `--yes` nor `--dry-run`.
    pub needs_consent: bool,
}

impl Ambiguities {
    pub fn of(mut matches: &ArgMatches) -> Self {
        while let Some((_, inner)) = matches.subcommand() {
            matches = inner;
        }

        let mut found = missing_units(matches);
        for id in matches.ids() {
            found.warnings.extend(argument_warnings(matches, id.as_str()));
        }
        found
    }
}

fn missing_units(matches: &ArgMatches) -> Ambiguities {
    let is_set = |flag: &str| matches!(matches.try_get_one::<bool>(flag), Ok(Some(true)));
    let may_ask = !is_set("yes") && !is_set("dry_run");

    let mut missing = Ambiguities::default();
    for SizeArgument { id, likely_unit: (unit, letter), is_limit } in SIZE_ARGUMENTS {
        if let Some(text) = typed_text(matches, id)
            && let Ok(bytes) = text.trim_start_matches('-').parse::<usize>()
            && (1..wire::BLOCK_BYTES).contains(&bytes)
        {
            missing.warnings.push(format!(
                "warning: the size {text} has no unit, so it is in bytes. For {unit}, write {text}{letter}"
            ));
            missing.needs_consent |= is_limit && may_ask;
        }
    }
    missing
}

fn typed_text<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a str> {
    let mut values = matches.try_get_raw(id).ok()??;
    values.next()?.to_str()
}

/// Whether an argument was parsed as a `T`, or as a `T` that may be `none`.
fn is_a<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, id: &str) -> bool {
    matches!(matches.try_get_one::<T>(id), Ok(Some(_)))
        || matches!(matches.try_get_one::<OrNone<T>>(id), Ok(Some(_)))
}

/// The type of an argument decides, so that a new flag is covered, and a name that looks like a size is left alone.
fn argument_warnings(matches: &ArgMatches, id: &str) -> Vec<String> {
    let Some(text) = typed_text(matches, id).map(str::trim) else { return Vec::new() };

    if is_a::<ByteRate>(matches, id) {
        rate_warnings(text)
    } else if is_a::<ByteSize>(matches, id) || is_a::<NewSize>(matches, id) {
        Vec::from_iter(thousands_warning(text))
    } else if is_a::<Expiry>(matches, id) || is_a::<Since>(matches, id) {
        Vec::from_iter(date_warning(text))
    } else {
        Vec::new()
    }
}

/// The warnings about a valid rate.
pub(super) fn rate_warnings(text: &str) -> Vec<String> {
    let text = text.trim();
    bits_warning(text).into_iter().chain(thousands_warning(text)).collect()
}

/// Splits `+1.5 GB` into `+1.5` and `GB`.
fn number_and_unit(text: &str) -> (&str, &str) {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    (number.trim(), unit)
}

/// Networks are rated in bits, which are written with a small `b`: `100Mb/s`.
fn bits_warning(text: &str) -> Option<String> {
    let (number, unit) = number_and_unit(text);
    let prefix = unit.trim_end_matches("/s").trim_end().strip_suffix('b')?.to_ascii_lowercase();
    let power = PREFIXES.find(prefix.chars().next()?)? + 1;
    let base: f64 = if prefix.ends_with('i') { 1024.0 } else { 1000.0 };

    let ByteRate(bytes) = text.parse().ok().filter(|rate| *rate != ByteRate(0))?;
    let bits = number.parse::<f64>().ok()? * base.powi(power as i32);
    let as_bits = ByteSize(bits as u64 / BITS_PER_BYTE);
    Some(format!(
        "warning: the rate {text} is read as bytes, so it is {}/s. If you meant bits, write {as_bits}/s",
        ByteSize(bytes)
    ))
}

/// In much of the world a point separates thousands: `1.000GB`.
fn thousands_warning(text: &str) -> Option<String> {
    let (number, _) = number_and_unit(text);
    let (whole, fraction) = number.trim_start_matches(['+', '-']).split_once('.')?;
    if whole.starts_with('0') || whole.len() > GROUP_DIGITS || fraction.len() != GROUP_DIGITS {
        return None;
    }

    // A size is also a valid rate.
    let ByteRate(bytes) = text.trim_start_matches(['+', '-']).parse().ok()?;
    Some(format!(
        "warning: the point in {text} is read as a decimal point, which gives {}. If it separates thousands, write {}",
        ByteSize(bytes),
        text.replace('.', "")
    ))
}

/// A date without its hyphens is a number of seconds: `20310405`.
fn date_warning(text: &str) -> Option<String> {
    let seconds: Seconds = text.parse().ok()?;
    if text.len() != "YYYYMMDD".len() || !text.starts_with("20") || text.parse::<u64>().is_err() {
        return None;
    }

    let date = format!("{}-{}-{}", &text[..4], &text[4..6], &text[6..]);
    Expiry::of_permission(&date).ok()?;
    Some(format!(
        "warning: {text} is read as seconds, which are {seconds}. If you meant a date, write {date}"
    ))
}

/// An editor or a paste easily adds a blank that nobody sees. The warning must not show the secret.
pub(super) fn secret_warning(secret: &str) -> Option<String> {
    let place = if secret.ends_with(char::is_whitespace) {
        "ends"
    } else if secret.starts_with(char::is_whitespace) {
        "begins"
    } else {
        return None;
    };
    Some(format!(
        "warning: the secret {place} with white space, which is read as a part of it. If your clients have the secret \
         without that, remove it"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cmd::Cli;
    use clap::CommandFactory;

    fn warnings(line: &str) -> Vec<String> {
        let words = std::iter::once("drystone").chain(line.split(' '));
        Ambiguities::of(&Cli::command().try_get_matches_from(words).unwrap()).warnings
    }

    #[test]
    fn a_warning_names_both_readings() {
        for (line, taken, other) in [
            ("image set a --bandwidth 100Mb/s", "100MiB/s", "11.92MiB/s"),
            ("image set a --bandwidth 1Gb/s", "1GiB/s", "119.2MiB/s"),
            ("image set a --bandwidth 800mb", "800MiB/s", "95.36MiB/s"),
            ("image set a --bandwidth 8Mib/s", "8MiB/s", "1MiB/s"),
            ("image set a --bandwidth 1.500MB/s", "1.5MiB", "1500MB/s"),
            ("node --scrub-rate 1Gb/s", "1GiB/s", "119.2MiB/s"),
            ("image create a --size 1.000GB", "1GiB", "1000GB"),
            ("image create a --size 512.000", "512B", "512000"),
            ("image resize a --size +2.500G", "2.5GiB", "+2500G"),
            ("fs create a --quota 1.000GB", "1GiB", "1000GB"),
            ("cluster token --expires 20310405", "235 d", "2031-04-05"),
            ("log --since 20270105", "234 d", "2027-01-05"),
            ("image create a --size 100", "in bytes", "100G"),
        ] {
            let found = warnings(line);
            assert_eq!(found.len(), 1, "{line}: {found:?}");
            assert!(found[0].contains(taken), "{line}: {found:?}");
            assert!(found[0].ends_with(&format!("write {other}")), "{line}: {found:?}");
        }
    }

    #[test]
    fn a_value_with_one_reading_gets_no_warning() {
        for line in [
            "image set a --bandwidth 100MB/s",
            "image set a --bandwidth 100MiB",
            "image set a --bandwidth 100m",
            "image set a --bandwidth 0Mb/s",
            "image set a --bandwidth none",
            "image create a --size 10gb",
            "image create a --size 1.5G",
            "image create a --size 0.125G",
            "image create a --size 1024.125G",
            "image create 1.000GB --size 20310405",
            "cluster token --expires 2031-04-05",
            "cluster token --expires 20310405s",
            "cluster token --expires 20736000",
            "cluster token --expires never",
        ] {
            assert_eq!(warnings(line), Vec::<String>::new(), "{line}");
        }
    }

    #[test]
    fn only_white_space_around_a_secret_gets_a_warning() {
        assert!(secret_warning("hunter2\t").unwrap().contains("ends"));
        assert!(secret_warning(" hunter2").unwrap().contains("begins"));
        assert_eq!(secret_warning("an old secret"), None);
    }
}
