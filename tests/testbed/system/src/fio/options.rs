//! Runs the cases of `bench/fio/options.txt`, whose head explains them.

use crate::{LIMIT, TestCluster, TestDir, said, temp_dir};
use drystone::{OpenMode, blocking};
use rustix::process::{getgid, getuid};
use serde_json::Value;
use std::process::{Command, Output};

/// The size of the image `i` that the cases need.
pub const IMAGE_BYTES: u64 = 2 << 20;
const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../bench/fio/options.txt");
const JOB: &str = "--output-format=json --name=t $ENGINE --rw=randwrite --bs=16k --iodepth=4 --verify=crc32c";
const MARKS: [&str; 4] = ["gate", "then", "3.33", "3.39"];
/// The name that fio makes up for the job's file.
const BYSTANDER: &str = "t.0.0";
const FILES: [(&str, &str); 3] = [
    (BYSTANDER, "not the image"),
    (
        "aligned.log",
        "fio version 2 iolog\nd add\nd open\nd write 0 65536\nd wait 10 0\nd write 131072 65536\nd read 0 65536\nd close\n",
    ),
    ("unaligned.log", "fio version 2 iolog\nd add\nd open\nd write 100 4096\nd read 100 4096\nd close\n"),
];

/// A line of the table.
pub struct Case {
    marks: Vec<String>,
    outcome: String,
    flags: String,
}

impl Case {
    pub fn has_mark(&self, mark: &str) -> bool {
        self.marks.iter().any(|own| own == mark)
    }

    /// Whether the job or its flags name this option.
    pub fn names(&self, option: &str) -> bool {
        let flags = JOB.split(' ').chain(self.flags.split(' ')).chain(["--ioengine"]);
        flags.filter_map(|flag| flag.strip_prefix("--")?.split('=').next()).any(|name| name == option)
    }

    /// The option that the engine refuses, if that is the outcome.
    pub fn refused(&self) -> Option<&str> {
        self.outcome.strip_prefix("refused ")
    }

    fn is_for(&self, version: &str) -> bool {
        self.marks.iter().filter(|mark| mark.starts_with("3.")).all(|mark| version.contains(mark.as_str()))
    }
}

/// All cases, for any version.
pub fn cases() -> Vec<Case> {
    let table = std::fs::read_to_string(TABLE).unwrap();
    let lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let parse = |line: &str| {
        let (head, flags) = line.split_once(" | ").unwrap_or_else(|| panic!("no flags in: {line}"));
        let (marks, outcome): (Vec<&str>, Vec<&str>) =
            head.split_whitespace().partition(|word| MARKS.contains(word));
        let marks = marks.into_iter().map(str::to_owned).collect();
        Case { marks, outcome: outcome.join(" "), flags: flags.to_owned() }
    };
    lines.map(parse).collect()
}

/// What a program prints for one flag.
pub fn printed_by(fio: &str, flag: &str) -> String {
    String::from_utf8(Command::new(fio).arg(flag).output().unwrap().stdout).unwrap()
}

/// Runs those of the cases that are for this fio, and panics with all that have failed.
pub fn run(fio: &str, cluster: &TestCluster, cases: impl IntoIterator<Item = Case>) {
    let version = printed_by(fio, "--version");
    let client = cluster.client();
    let image = client.open("i", OpenMode::ReadWrite).unwrap();
    let mut dir = temp_dir();
    let mut failures = Vec::new();

    for case in cases.into_iter().filter(|case| case.is_for(&version) && case.outcome != "untried") {
        if !case.has_mark("then") {
            image.discard(0, IMAGE_BYTES).unwrap();
            dir = furnished_dir();
        }

        let before = content(&image);
        let mut command = Command::new("timeout");
        command.args(["--signal=KILL", &LIMIT.as_secs().to_string(), fio]).args(arguments(&case, cluster));
        let output = command.current_dir(dir.path()).output().unwrap();

        let verdict = match case.refused() {
            _ if !dir.path().join(BYSTANDER).exists() => Err("a local file was removed".to_owned()),
            Some(_) if content(&image) != before => Err("the image has changed".to_owned()),
            _ => judge(&case, &output),
        };
        if let Err(why) = verdict {
            failures.push(format!("{} | {}\n    {why}\n{}", case.outcome, case.flags, messages(&output)));
        }
    }
    assert!(failures.is_empty(), "{} cases failed with {version}{}", failures.len(), failures.join("\n"));
}

fn furnished_dir() -> TestDir {
    let dir = temp_dir();
    for (name, text) in FILES {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

fn content(image: &blocking::Image) -> Vec<u8> {
    let mut bytes = vec![0; IMAGE_BYTES as usize];
    image.read_at(0, &mut bytes).unwrap();
    bytes
}

fn arguments(case: &Case, cluster: &TestCluster) -> Vec<String> {
    let engine = super::engine();
    let allowed = rustix::thread::sched_getaffinity(None).unwrap();
    let cpu = (0..u64::BITS as usize).find(|cpu| allowed.is_set(*cpu)).unwrap();
    let line = format!("{JOB} {}", case.flags)
        .replace("$CPU", &cpu.to_string())
        .replace("$MASK", &(1_u64 << cpu).to_string())
        .replace("$UID", &getuid().as_raw().to_string())
        .replace("$GID", &getgid().as_raw().to_string());

    let expand = |word: &str| match word {
        "$ENGINE" => vec![
            format!("--ioengine=external:{}", engine.display()),
            format!("--cluster={}", cluster.fleet.cluster_flag()),
            "--image=i".to_owned(),
        ],
        _ => vec![word.to_owned()],
    };
    line.split(' ').flat_map(expand).collect()
}

/// All that fio has printed but for its report.
fn messages(output: &Output) -> String {
    let printed = String::from_utf8_lossy(&output.stdout);
    let before_report = printed.lines().take_while(|line| *line != "{");
    Vec::from_iter(before_report).join("\n") + &said(output)
}

fn judge(case: &Case, output: &Output) -> Result<(), String> {
    let messages = messages(output);
    let (kind, detail) = case.outcome.split_once(' ').unwrap_or(("works", "2048 2048 0"));
    let words = match kind {
        "works" if !output.status.success() => return Err(format!("fio has ended with {}", output.status)),
        "works" if messages.contains("verify:") || messages.contains("drystone:") => {
            return Err("fio has succeeded with complaints".to_owned());
        }
        "works" => return judge_amounts(detail, output),
        "refused" => format!("drystone: --{detail} is refused: "),
        "fails" => detail.to_owned(),
        _ => panic!("unknown outcome: {}", case.outcome),
    };

    // A signal or a timeout is not an orderly failure.
    let has_failed = output.status.code().is_some_and(|code| (1..128).contains(&code));
    if !has_failed || !messages.contains(&words) {
        return Err(format!("fio has ended with {}, and should have failed with {words:?}", output.status));
    }
    if messages.contains("verify:") && !words.contains("verify:") {
        return Err("it looks like damaged data".to_owned());
    }
    Ok(())
}

fn judge_amounts(expected: &str, output: &Output) -> Result<(), String> {
    let printed = String::from_utf8_lossy(&output.stdout);
    let report = &printed[printed.find('{').ok_or("there is no report")?..];
    let report: Value = serde_json::from_str(report).map_err(|error| error.to_string())?;
    let jobs = report["jobs"].as_array().unwrap();
    let amounts = ["read", "write", "trim"]
        .map(|direction| jobs.iter().map(|job| job[direction]["io_kbytes"].as_u64().unwrap()).sum::<u64>());

    let fits = |(expected, amount): (&str, u64)| match expected {
        "?" => true,
        "+" => amount > 0,
        _ => expected == amount.to_string(),
    };
    if expected.split(' ').zip(amounts).all(fits) {
        Ok(())
    } else {
        Err(format!("it has moved {amounts:?} KiB"))
    }
}
