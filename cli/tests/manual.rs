//! The manual is complete: its contents list every page, links lead somewhere, and reference pages have all there is.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const CONTENTS: &str = "docs/README.md";
const FOLDERS: [&str; 5] = ["docs/start", "docs/use", "docs/operate", "docs/reference", "docs/internals"];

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
    prose(text).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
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
    assert_eq!(alerts, words(&page, "Drystone"));
    for route in surface.lines().filter(|line| line.starts_with("route ")) {
        assert!(page.contains(&format!("| `{}` |", route.rsplit(' ').next().unwrap())), "{route}");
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
    let readme = read("README.md").replace("**", "");
    let page = read("docs/reference/performance.md");
    let headlines = table_rows(&readme, "| against Ceph");
    let ceph = table_rows(&page, "| work | CPU time | p99 |");
    let s3 = table_rows(&page, "| work | Drystone | MinIO |");
    assert_eq!(headlines.len(), 4);

    for (headline, measured) in headlines.iter().zip(s3) {
        assert!(ceph.iter().any(|row| *row == headline[..3]), "{headline:?}");

        let (our_rate, our_cpu) = rate_and_cpu_time(measured[1]);
        let (their_rate, their_cpu) = rate_and_cpu_time(measured[2]);
        let ratios = [our_cpu / their_cpu, their_rate / our_rate].map(|ratio| format!("{ratio:.2}"));
        assert_eq!(headline[4..], ratios, "{measured:?}");
    }
}

/// The cells of the first table whose heading begins so.
fn table_rows<'a>(text: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let body = text.lines().skip_while(|line| !line.starts_with(heading)).skip(2);
    let rows = body.take_while(|line| line.starts_with('|'));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// Reads a cell like `4,400; 160 µs`.
fn rate_and_cpu_time(cell: &str) -> (f64, f64) {
    let number = |text: &str| text.split_whitespace().next().unwrap().replace(',', "").parse().unwrap();
    let (rate, cpu_time) = cell.split_once(';').unwrap();
    (number(rate), number(cpu_time))
}
