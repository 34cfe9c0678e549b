//! The manual is complete: the README lists every page, links lead somewhere, and reference pages have all there is.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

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

/// All pages but the README, named from the top of the repository.
fn pages() -> Vec<String> {
    let mut pages = names_in("docs");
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
fn the_readme_lists_every_page() {
    let listed = links(read("README.md").split_once("\n## The manual\n").unwrap().1);
    let (found, missing): (Vec<_>, Vec<_>) = pages().into_iter().partition(|page| listed.contains(page));
    assert!(found.len() > 30 && missing.is_empty(), "{missing:?}");
}

#[test]
fn links_lead_to_files_and_headings() {
    let (mut count, mut broken) = (0, Vec::new());
    for page in pages().into_iter().chain(["README.md".to_owned()]) {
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
    let (page, rules) = (read("docs/operate/monitoring.md"), read("deploy/prometheus/alerts.yml"));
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
    let (page, examples) = (read("docs/use/library.md"), names_in("client/native/examples"));
    assert!(!examples.is_empty());
    for example in examples {
        assert!(page.contains(&read(&example)), "docs/use/library.md differs from {example}");
    }
}

#[test]
fn the_figures_in_the_readme_are_those_of_the_performance_page() {
    let (readme, page) = (read("README.md"), read("docs/reference/performance.md"));
    let cell = |row: &str, nth: usize| {
        let line = page.lines().find(|line| line.starts_with(&format!("| {row} |"))).unwrap();
        line.split('|').nth(nth).unwrap().trim().to_owned()
    };
    for op in ["write", "read"] {
        let (cpu, p50) =
            (cell(&format!("{op} 4 KiB, depth 128"), 2), cell(&format!("{op} 4 KiB, depth 1"), 3));
        let row = format!("| {op} | {cpu} µs | {p50} µs |");
        assert!(readme.contains(&row), "README.md lacks {row}");
    }
}
