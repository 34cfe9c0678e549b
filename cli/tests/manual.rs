//! The manual is complete: its contents list every page, links lead somewhere, and reference pages have all there is.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const CONTENTS: &str = "docs/README.md";
const TROUBLESHOOTING: &str = "docs/operate/troubleshooting.md";
const PERFORMANCE: &str = "docs/reference/performance.md";
const FOLDERS: [&str; 6] =
    ["docs/start", "docs/use", "docs/backup", "docs/operate", "docs/reference", "docs/internals"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn names_in(folder: &str) -> Vec<String> {
    let entries = std::fs::read_dir(root().join(folder)).unwrap();
    entries.map(|entry| format!("{folder}/{}", entry.unwrap().file_name().display())).collect()
}

/// All pages but the README and the contents, named from the top of the repository.
fn pages() -> Vec<String> {
    let mut pages = Vec::from_iter(FOLDERS.into_iter().flat_map(names_in));
    pages.extend(names_in("deploy").iter().map(|folder| format!("{folder}/README.md")));
    pages.extend(
        ["deploy/README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"]
            .map(String::from),
    );
    pages.retain(|page| page.ends_with(".md") && root().join(page).exists());
    pages
}

/// What is outside of code blocks.
fn prose(text: &str) -> String {
    text.split("```").step_by(2).collect()
}

fn links(text: &str) -> Vec<String> {
    prose(text).split("](").skip(1).map(|rest| rest.split(')').next().unwrap().to_owned()).collect()
}

fn anchors(text: &str) -> Vec<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    let headings = Vec::from_iter(prose(text).lines().filter(|line| line.starts_with('#')).map(anchor));
    let explicit = text.split("<a id=\"").skip(1).map(|rest| rest.split('"').next().unwrap().to_owned());
    headings.into_iter().chain(explicit).collect()
}

fn words<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with(prefix)).collect()
}

#[test]
fn every_page_is_in_the_folder_of_its_readers() {
    let mut strays = names_in("docs");
    strays.retain(|name| !FOLDERS.contains(&name.as_str()) && name != CONTENTS && !name.ends_with(".png"));
    assert!(strays.is_empty(), "{strays:?}");
}

#[test]
fn the_contents_list_every_page() {
    let from_the_top = |link: String| format!("docs/{link}").replace("docs/../", "");
    let listed = Vec::from_iter(links(&read(CONTENTS)).into_iter().map(from_the_top));
    let (found, missing): (Vec<_>, Vec<_>) = pages().into_iter().partition(|page| listed.contains(page));
    assert!(found.len() > 30 && missing.is_empty(), "{missing:?}");
}

#[test]
fn links_lead_to_files_and_headings() {
    let (mut count, mut broken) = (0, Vec::new());
    for page in pages().into_iter().chain(["README.md", CONTENTS].map(String::from)) {
        let from = root().join(&page);
        for link in links(&read(&from)).iter().filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let to = if file.is_empty() { from.clone() } else { from.with_file_name(file) };
            count += 1;
            if !to.exists() || !(anchor.is_empty() || anchors(&read(&to)).iter().any(|a| a == anchor)) {
                broken.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(count > 200 && broken.is_empty(), "{count} links: {broken:#?}");
}

#[test]
fn every_metric_and_alert_is_listed() {
    let page = read("docs/operate/monitoring.md") + &read("docs/reference/metrics.md");
    let rules = read("deploy/prometheus/alerts.yml");
    let surface = read("cli/tests/released/surface.txt");
    let metrics: Vec<_> = surface.lines().filter(|line| line.starts_with("metric ")).collect();
    // Some metrics exist only during a failure: the rules name them.
    let sources = metrics.join("\n") + &rules;
    let (known, listed) = (words(&sources, "drystone_"), words(&page, "drystone_"));
    let differing: Vec<_> = known.symmetric_difference(&listed).collect();
    assert!(known.len() > 100 && differing.is_empty(), "{differing:?}");

    let alerts: BTreeSet<_> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let troubleshooting = read(TROUBLESHOOTING);
    assert_eq!(alerts, words(&troubleshooting, "Drystone"));
    for route in surface.lines().filter(|line| line.starts_with("route ")) {
        assert!(page.contains(&format!("| `{}` |", route.rsplit(' ').next().unwrap())), "{route}");
    }
}

/// The tests of `engine-control` check that every kind has a row, and fires the alert in it.
#[test]
fn alerts_lead_to_entries_of_the_troubleshooting_page() {
    let page = read(TROUBLESHOOTING);
    let entries = table_rows(&page, "| kind |");
    assert!(entries.len() > 100);
    for entry in &entries {
        let anchor = format!("<a id=\"{}\"></a>", entry[0].trim_matches('`'));
        assert!(entry[3].starts_with(&anchor), "{entry:?}");
    }

    let anchors = anchors(&page);
    let runbook = format!("runbook: \"{TROUBLESHOOTING}#");
    for rule in read("deploy/prometheus/alerts.yml").split("- alert: ").skip(1) {
        let (_, rest) = rule.split_once(&runbook).unwrap_or_else(|| panic!("no runbook in {rule}"));
        let anchor = rest.split('"').next().unwrap();
        assert!(anchor == "{{ $labels.kind }}" || anchors.iter().any(|known| known == anchor), "{rule}");
    }
}

/// The names of the functions in the Rust files of a folder. The tests that run in a virtual machine have no attribute.
fn functions_in(folder: &Path, found: &mut BTreeSet<String>) {
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            functions_in(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = read(&path);
            found.extend(text.split("fn ").skip(1).map(|rest| rest.split('(').next().unwrap().to_owned()));
        }
    }
}

#[test]
fn every_guarantee_names_tests_that_exist() {
    let mut tests = BTreeSet::new();
    for folder in ["engine", "tests/sim/files", "tests/testbed"] {
        functions_in(&root().join(folder), &mut tests);
    }

    for name in tests_of_guarantees().concat() {
        assert!(tests.contains(&name), "there is no test {name}");
    }
}

#[test]
fn every_rule_of_vhost_user_names_a_test_that_exists() {
    let mut tests = BTreeSet::new();
    for folder in ["services/attach", "tests/testbed"] {
        functions_in(&root().join(folder), &mut tests);
    }

    let page = read("docs/internals/vhost-user.md");
    let rows =
        [table_rows(&page, "| message | rule | test |"), table_rows(&page, "| way | rule | test |")].concat();
    assert!(rows.len() > 20);
    for name in rows.iter().flat_map(|row| row.last().unwrap().split(", ")) {
        assert!(tests.contains(name.trim_matches('`')), "there is no test {name}");
    }
}

/// The tests that each row names.
fn tests_of_guarantees() -> Vec<Vec<String>> {
    let page = read("docs/start/guarantees.md");
    let rows =
        [table_rows(&page, "| fault | result | test |"), table_rows(&page, "| guarantee | test |")].concat();
    assert!(rows.len() > 25);

    let names_in_cell = |cell: &str| cell.split(", ").map(|name| name.replace('`', "")).collect();
    rows.iter().map(|row| names_in_cell(row.last().unwrap())).collect()
}

#[test]
fn make_test_covers_every_guarantee() {
    let quick = read("tests/testbed/runner/quick.txt");
    let mut tests =
        BTreeSet::from_iter(quick.lines().filter_map(|line| Some(line.rsplit_once("::")?.1.to_owned())));
    for room in ["engine", "tests/sim/files"] {
        functions_in(&root().join(room), &mut tests);
    }

    for row in tests_of_guarantees() {
        assert!(
            row.iter().any(|name| tests.contains(name)),
            "tests/testbed/runner/quick.txt has none of {row:?}"
        );
    }
}

#[test]
fn the_examples_in_the_manual_are_those_that_are_compiled() {
    let page = read("docs/use/library.md");
    let examples = names_in("client/native/examples");
    assert!(!examples.is_empty());
    for example in examples {
        assert!(page.contains(&read(&example)), "docs/use/library.md differs from {example}");
    }
}

#[test]
fn the_figures_in_the_readme_are_those_of_the_performance_page() {
    /// The README rounds to two digits.
    const ROUNDING: f64 = 0.02;

    let readme = read("README.md").replace("**", "");
    let page = read(PERFORMANCE).replace("**", "");
    let machines = table_rows(&page, "| work | vhost-user |");
    let s3 = table_rows(&page, "| work | Drystone | MinIO |");
    let files = table_rows(&page, "| work | time |");

    let headlines = table_rows(&readme, "| work | beside |");
    assert!(headlines.len() >= 12);
    for headline in headlines {
        let speedups: Vec<f64> = match headline[1] {
            "Ceph" => machines.iter().map(|row| rate_of(row[1])).collect(),
            "MinIO" => s3.iter().take(5).map(|row| rate_of(row[1]) / rate_of(row[2])).collect(),
            "MooseFS" => files.iter().map(|row| 1.0 / rate_of(row[1])).collect(),
            peer => panic!("{PERFORMANCE} has no figures of {peer}"),
        };

        let times = rate_of(headline[2]);
        let claimed = if headline[2].contains("slower") { 1.0 / times } else { times };
        let is_rounded = |speedup: &f64| (speedup / claimed - 1.0).abs() < ROUNDING;
        assert!(speedups.iter().any(is_rounded), "{headline:?} is none of {speedups:?}");
    }
}

/// Both pages mark such rows in bold.
#[test]
fn the_readme_keeps_the_rows_in_which_drystone_loses() {
    let bold_rows = |page: &str| {
        let text = read(page);
        table_rows(&text, "| work |").iter().filter(|row| row.concat().contains("**")).count()
    };
    assert!(bold_rows(PERFORMANCE) > 0);
    assert_eq!(bold_rows("README.md"), bold_rows(PERFORMANCE));
}

#[test]
fn the_map_in_the_readme_has_every_folder() {
    let readme = read("README.md");
    let rows = table_rows(&readme, "| folder");
    let mapped = BTreeSet::from_iter(rows.iter().flat_map(|row| row[0].split('`').skip(1).step_by(2)));

    let manifest = read("Cargo.toml");
    let (_, members) = manifest.split_once("members = [").unwrap();
    let members = members.split(']').next().unwrap().split('"').skip(1).step_by(2);
    let folders = members.map(|member| member.split('/').next().unwrap()).chain(["deploy", "docs"]);
    assert_eq!(mapped, BTreeSet::from_iter(folders));
}

/// The cells of the tables whose heading begins so.
fn table_rows<'a>(text: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let tables = text.split("\n\n").filter(|table| table.starts_with(heading));
    let rows = tables.flat_map(|table| table.lines().skip(2));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// The first number of a cell like `4,400; 160 µs`.
fn rate_of(cell: &str) -> f64 {
    cell.split([' ', ';']).next().unwrap().replace(',', "").parse().unwrap()
}
