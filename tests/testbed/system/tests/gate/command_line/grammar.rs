//! What holds for the whole tree of commands: values are read alike, examples can be typed, and aliases are not shown.

use admin_cluster::operation::fields::OrNone;
use admin_cluster::units::{
    Burst, ByteRate, ByteSize, Count, Expiry, Lifetime, ScrubInterval, Seconds, Wait,
};
use admin_operations::resize::NewSize;
use admin_reports::audit::Since;
use clap::{Arg, ArgMatches, Command, CommandFactory, Parser};
use cli::cmd::Cli;
use testbed_system::hints::{commands_in, unlisted_in};

/// The listed commands below one, each with its words.
fn listed_commands(parent: &Command, prefix: &str) -> Vec<(String, Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = format!("{prefix}{}", command.get_name());
        all.extend(listed_commands(command, &format!("{name} ")));
        all.push((name, command.clone()));
    }
    all
}

/// The listed flags that take a value, each with its command and the name of its value.
fn flags_with_values() -> Vec<(String, String, Arg)> {
    let mut all = Vec::new();
    for (name, command) in listed_commands(&Cli::command(), "") {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_action().takes_values())
        {
            if let Some(long) = arg.get_long() {
                all.push((
                    format!("{name} --{long}"),
                    arg.get_value_names().unwrap()[0].to_string(),
                    arg.clone(),
                ));
            }
        }
    }
    all
}

/// The bytes, seconds or things that a parsed value stands for, or `None` for no limit.
fn amount(matches: &ArgMatches) -> Option<u64> {
    macro_rules! from {
        ($($type:ty: $pattern:pat => $amount:expr),+ $(,)?) => {
            $(if let Ok(Some(&$pattern)) = matches.try_get_one::<$type>("value") {
                return $amount;
            })+
        };
    }
    from! {
        ByteSize: ByteSize(bytes) => Some(bytes),
        NewSize: NewSize::Exactly(size) => Some(size.0),
        u64: bytes => Some(bytes),
        ByteRate: ByteRate(bytes) => Some(bytes),
        OrNone<ByteSize>: OrNone(size) => size.map(|size| size.0),
        OrNone<ByteRate>: OrNone(rate) => rate.map(|rate| rate.0),
        OrNone<Count>: OrNone(count) => count.map(|count| count.0),
        Seconds: Seconds(seconds) => Some(seconds),
        Wait: Wait(seconds) => Some(seconds),
        Lifetime: Lifetime(seconds) => Some(seconds),
        Burst: Burst(seconds) => Some(seconds.into()),
        Expiry: Expiry::After(seconds) => Some(seconds),
        Since: Since::Ago(seconds) => Some(seconds),
        OrNone<Wait>: OrNone(time) => time.map(|time| time.0),
        OrNone<ScrubInterval>: OrNone(time) => time.map(|time| time.0),
    }
    panic!("its parser is none of `admin_cluster::units`");
}

fn read(arg: &Arg, text: &str) -> Result<ArgMatches, clap::Error> {
    let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
    Command::new("drystone").arg(alone).try_get_matches_from(["drystone", "--", text])
}

#[test]
fn sizes_rates_times_and_no_limit_are_read_alike_by_every_flag() {
    let sizes = ["1536M", "1.5G", "1.5GB", "1.5 GiB", "1.5gi", "1610612736"];
    let rates = ["1536M", "1.5GB/s", "1.5GiB/s", "1610612736"];
    let times = ["1h", "60m", "3600s", "0.5h30m", "1 hour", "60 min"];

    let mut count = 0;
    for (flag, value_name, arg) in flags_with_values() {
        let (texts, expected): (&[&str], u64) = match value_name.trim_end_matches("|none") {
            "SIZE" => (&sizes, 3 << 29),
            "RATE" => (&rates, 3 << 29),
            "TIME" => (&times, 3600),
            "N" if value_name == "N|none" => (&["7", " 7"], 7),
            _ => continue,
        };
        count += 1;

        for text in texts {
            let matches = read(&arg, text).unwrap_or_else(|why| panic!("{flag} {text}: {why}"));
            if flag == "s3 repair --retain" {
                assert_eq!(matches.get_one::<u32>("value"), Some(&1), "it is rounded up to days");
            } else {
                assert_eq!(amount(&matches), Some(expected), "{flag} {text}");
            }
        }
        for text in ["", "5x", "1,5", "h"] {
            assert!(read(&arg, text).is_err(), "{flag} takes {text:?}");
        }
        if value_name.ends_with("|none") {
            for text in ["none", "None"] {
                assert_eq!(amount(&read(&arg, text).unwrap()), None, "{flag}");
            }
        }
    }
    assert!(count > 100, "{count}");
}

#[test]
fn no_flag_has_a_unit_or_a_limit_of_its_own_kind() {
    let mut wrong = Vec::new();
    for (flag, value_name, _) in flags_with_values() {
        let words = Vec::from_iter(flag.rsplit_once("--").unwrap().1.split('-'));
        let has = |any: &str| any.split(' ').any(|word| words.contains(&word));

        let expected: &[&str] = if has("quota max iops bandwidth uses") {
            &["SIZE|none", "N|none", "RATE|none"]
        } else if has("rate") {
            &["RATE"]
        } else if has("wait timeout expires interval duration scrub burst every retain downtime") {
            &["TIME", "TIME|none"]
        } else if has("size bytes memory") {
            &["SIZE"]
        } else if ["SECONDS", "MINUTES", "HOURS", "DAYS", "BYTES"].contains(&value_name.as_str()) {
            &[]
        } else {
            continue;
        };
        if !expected.contains(&value_name.as_str()) {
            wrong.push(format!("{flag} <{value_name}>"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Programs start these, not people.
const WITHOUT_EXAMPLES: [&str; 2] = ["image receive", "map watch"];

#[test]
fn every_command_has_examples_that_the_parser_takes_as_they_are() {
    let token = "ds1-0a1b2c3d-00112233aabbccdd";
    let mut root = Cli::command();
    let mut wrong = Vec::new();

    for (name, command) in
        listed_commands(&Cli::command(), "").into_iter().chain([(String::new(), Cli::command())])
    {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let help = String::from_iter(help.replace("TOKEN", token).split("\\\n").map(str::trim_start));

        // An example is indented, and two spaces set its explanation apart.
        let lines = help.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
        let examples = Vec::from_iter(lines.flat_map(|line| commands_in(&format!("\n{line}"))));

        let is_shown = examples.iter().any(|words| words.join(" ").contains(&name));
        if !is_shown && !command.is_subcommand_required_set() && !WITHOUT_EXAMPLES.contains(&name.as_str()) {
            wrong.push(format!("{name} has no example"));
        }
        for words in examples {
            let parsed = root.try_get_matches_from_mut(["drystone".to_owned()].iter().chain(&words));
            wrong.extend(parsed.err().map(|why| format!("{words:?}: {why}")));
            wrong.extend(unlisted_in(&words));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_help_shows_one_spelling_of_each_command_and_flag() {
    for (name, command) in listed_commands(&Cli::command(), "") {
        assert_eq!(command.get_visible_aliases().next(), None, "{name}");
        for arg in command.get_arguments() {
            assert_eq!(arg.get_visible_aliases().unwrap_or_default(), [""; 0], "{name}");
        }
    }
}

/// Lines with a number that has no unit, with `never` or with an alias, and the listed ones that give the same request.
const SAME_REQUESTS: &str = "
    image export i f --force = image export i f --overwrite
    cluster token --expires 600 = cluster token --expires 10m
    cluster token --expires never = cluster token --expires none
    node drain 1 --downtime 4h --wait 604800 = node drain 1 --downtime 4h --wait
    disk drain a --wait 99999999 = disk drain a --wait 99999999s
    bench --duration 120 = bench --duration 2m
    demo --duration 0 = demo --duration 0s
    pool set p --deep-scrub 168 --light-scrub 87600 = pool set p --deep-scrub 7d --light-scrub 3650d
    status --wait-clean 60 = status --wait-clean 1m
    cluster secure --wait 0 = cluster secure --wait 0s
    image set i --burst 60 = image set i --burst 1m
    top --interval 3600 = top --interval 1h
    node --disk-timeout 60 --disk-probe 120 --defrag-after 3600 = node --disk-timeout 1m --disk-probe 2m --defrag-after 1h";

#[test]
fn other_spellings_give_the_same_requests() {
    let request = |line: &str| {
        format!("{:?}", Cli::try_parse_from(format!("drystone {line}").split_whitespace()).unwrap())
    };
    for (other, listed) in SAME_REQUESTS.trim().lines().map(|line| line.split_once(" = ").unwrap()) {
        assert_eq!(request(other), request(listed));
        assert_eq!(unlisted_in(&Vec::from_iter(listed.split(' ').map(str::to_owned))), None);
    }
}
