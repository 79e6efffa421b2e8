//! Every page is linked, every link resolves, and the tests, make targets and metrics that pages name exist.

use std::collections::BTreeSet;
use std::path::Path;

struct File {
    /// Relative to the root of the repository.
    path: String,
    text: String,
}

struct Violation {
    path: String,
    /// The first line is 1.
    line: usize,
    message: String,
}

fn root() -> &'static Path {
    Path::new("../..")
}

/// All files with this extension below `folder`, in the order of their paths.
fn load(folder: &str, extension: &str) -> Vec<File> {
    let files = walkdir::WalkDir::new(root().join(folder)).sort_by_file_name();
    let files = files.into_iter().filter_entry(|entry| entry.file_name() != "node_modules");
    let files = files.filter_map(Result::ok).map(walkdir::DirEntry::into_path);
    files
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .map(|path| File {
            path: path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned(),
            text: std::fs::read_to_string(&path).unwrap(),
        })
        .collect()
}

fn load_file(path: &str) -> File {
    File { path: path.to_owned(), text: std::fs::read_to_string(root().join(path)).unwrap() }
}

fn pages() -> Vec<File> {
    let mut pages = load("docs", "md");
    pages.extend(["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(load_file));
    pages
}

fn exists(path: &str) -> bool {
    root().join(path).exists()
}

fn assert_none(found: &[Violation]) {
    let lines: Vec<String> =
        found.iter().map(|v| format!("{}:{}: {}", v.path, v.line, v.message)).collect();
    assert!(found.is_empty(), "{} violations:\n{}", found.len(), lines.join("\n"));
}

#[test]
fn every_page_is_linked_and_every_link_resolves() {
    let pages = pages();
    assert!(pages.len() > 10, "only {} pages were found", pages.len());
    assert_none(&check_links(&pages, exists));
    assert_none(&check_index(&pages));
}

#[test]
fn pages_name_only_make_targets_that_exist() {
    let mut pages = pages();
    // A wrapped line of a help text can begin with the verb "make".
    pages.retain(|page| page.path != "docs/reference/commands.md");
    assert_none(&check_make_targets(&pages, &load_file("Makefile").text));
}

/// All source files, joined.
fn code() -> String {
    let sources =
        [load("src", "rs"), load("chaos", "rs"), load("tests", "rs"), load("tests", "py")];
    sources.iter().flatten().map(|file| file.text.as_str()).collect()
}

/// Otherwise, a renamed test would silently leave `make test`.
#[test]
fn the_list_of_quick_tests_names_tests_that_exist() {
    let code = code();
    for rest in load_file(".config/nextest.toml").text.split("test(::").skip(1) {
        let (test, _) = rest.split_once(')').unwrap();
        assert!(code.contains(&format!("fn {test}(")), "there is no test {test}");
    }
}

#[test]
fn every_guarantee_names_tests_that_exist() {
    let code = code();
    let page = load_file("docs/concepts/guarantees.md").text;
    let promises: Vec<&str> = page.split("\n- ").skip(1).collect();
    assert!(promises.len() > 20);
    for promise in promises {
        let promise = promise.split("\n\n").next().unwrap();
        let (_, tests) = promise.rsplit_once("(`").unwrap_or_else(|| panic!("no test: {promise}"));
        for test in tests.split('`').step_by(2) {
            let is_defined = |keyword| code.contains(&format!("{keyword} {test}("));
            assert!(is_defined("fn") || is_defined("def"), "there is no test {test}");
        }
    }
}

#[test]
fn pages_name_only_metrics_that_exist() {
    let reference = load_file("docs/reference/metrics.md");
    assert_none(&check_metrics(&load("docs/operating", "md"), &reference.text));
}

fn violation(path: &str, line: usize, message: String) -> Violation {
    Violation { path: path.to_owned(), line, message }
}

/// The lines of a document. The lines of code blocks are empty, so that line numbers stay correct.
fn prose(text: &str) -> Vec<&str> {
    let mut in_code = false;
    text.lines()
        .map(|line| {
            let fence = line.trim_start().starts_with("```");
            in_code ^= fence;
            if in_code || fence { "" } else { line }
        })
        .collect()
}

/// All targets of `[text](target)`, with their line numbers.
fn links(text: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for (number, line) in prose(text).into_iter().enumerate() {
        for (at, _) in line.match_indices("](") {
            if let Some(length) = line[at + 2..].find(')') {
                found.push((number + 1, line[at + 2..at + 2 + length].to_owned()));
            }
        }
    }
    found
}

/// Resolves a relative link to a path from the root of the repository. None if it leaves the repository.
fn target_path(page: &str, target: &str) -> Option<String> {
    let folder = page.rsplit_once('/').map_or("", |(folder, _)| folder);
    let mut names: Vec<&str> = folder.split('/').filter(|name| !name.is_empty()).collect();
    for name in target.split('/') {
        match name {
            "" | "." => {}
            ".." => {
                names.pop()?;
            }
            name => names.push(name),
        }
    }
    Some(names.join("/"))
}

/// The anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let kept = |c: char| match c {
        ' ' => Some('-'),
        c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c.to_ascii_lowercase()),
        _ => None,
    };
    heading.trim_start_matches('#').trim().chars().filter_map(kept).collect()
}

/// Finds relative links to missing files or headings.
fn check_links(documents: &[File], exists: impl Fn(&str) -> bool) -> Vec<Violation> {
    let mut found = Vec::new();
    for document in documents {
        for (line, target) in links(&document.text) {
            if target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            let (file, heading) = target.split_once('#').unwrap_or((&target, ""));
            let path = if file.is_empty() {
                Some(document.path.clone())
            } else {
                target_path(&document.path, file)
            };
            let page = documents.iter().find(|page| Some(&page.path) == path.as_ref());
            let path_exists = page.is_some() || path.is_some_and(|path| exists(&path));
            let heading_exists = heading.is_empty()
                || page.is_some_and(|page| {
                    let mut lines = prose(&page.text).into_iter();
                    lines.any(|line| line.starts_with('#') && anchor(line) == heading)
                });
            if !path_exists || !heading_exists {
                let message = format!("broken link: `{target}`");
                found.push(violation(&document.path, line, message));
            }
        }
    }
    found
}

/// Finds pages that neither docs/README.md nor README.md links to.
fn check_index(documents: &[File]) -> Vec<Violation> {
    let indexes = ["README.md", "docs/README.md", "docs/decisions/README.md"];
    let linked: BTreeSet<String> = documents
        .iter()
        .filter(|document| indexes.contains(&document.path.as_str()))
        .flat_map(|index| {
            links(&index.text).into_iter().filter_map(|(_, target)| {
                target_path(&index.path, target.split('#').next().unwrap_or_default())
            })
        })
        .collect();
    documents
        .iter()
        .filter(|document| !indexes.contains(&document.path.as_str()))
        .filter(|document| !linked.contains(&document.path))
        .map(|document| {
            let message = "neither docs/README.md nor README.md links to this page".to_owned();
            violation(&document.path, 1, message)
        })
        .collect()
}

/// The code spans of a line, without their backquotes.
fn code_spans(line: &str) -> Vec<&str> {
    line.split('`').skip(1).step_by(2).collect()
}

/// Finds `make target` commands whose target is not in the Makefile.
fn check_make_targets(documents: &[File], makefile: &str) -> Vec<Violation> {
    let targets: BTreeSet<&str> = makefile
        .lines()
        .filter_map(|line| line.split_once(':'))
        .map(|(name, _)| name)
        .filter(|name| is_target(name))
        .collect();
    let mut found = Vec::new();
    for document in documents {
        for (number, line) in document.text.lines().enumerate() {
            let code = if line.starts_with("make ") { vec![line] } else { code_spans(line) };
            let commands = code.iter().filter_map(|code| code.strip_prefix("make "));
            for name in commands.filter_map(|rest| rest.split_whitespace().next()) {
                if is_target(name) && !targets.contains(name) {
                    let message = format!("the Makefile has no target `{name}`");
                    found.push(violation(&document.path, number + 1, message));
                }
            }
        }
    }
    found
}

fn is_target(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '-')
}

/// Finds words that begin with `ratoon_`, and are not in the table of the metrics.
fn check_metrics(pages: &[File], reference: &str) -> Vec<Violation> {
    let mut found = Vec::new();
    for page in pages {
        for (number, line) in page.text.lines().enumerate() {
            let words = line.split(|c: char| !(c.is_ascii_lowercase() || c == '_'));
            // The prefix alone is in the file name of the Debian package.
            for name in words.filter(|word| word.starts_with("ratoon_") && *word != "ratoon_") {
                if !reference.contains(&format!("| `{name}` |")) {
                    found.push(violation(&page.path, number + 1, format!("no metric `{name}`")));
                }
            }
        }
    }
    found
}

// The tests below show that each check can fail.

fn document(path: &str, text: &str) -> File {
    File { path: path.to_owned(), text: text.to_owned() }
}

#[test]
fn a_broken_link_and_a_missing_heading_are_found() {
    let pages = [
        document("README.md", "[a](docs/a.md) [b](docs/gone.md) [c](https://x.org/y)\n"),
        document("docs/a.md", "# Some heading, here\n[up](../README.md) [x](#some-heading-here)\n"),
        document(
            "docs/b.md",
            "[x](a.md#no-heading)\n[out](../../etc)\n```\n[in code](gone.md)\n```\n",
        ),
    ];
    let found = check_links(&pages, |_| false);
    let positions: Vec<String> = found.iter().map(|v| format!("{}:{}", v.path, v.line)).collect();
    assert_eq!(positions, ["README.md:1", "docs/b.md:1", "docs/b.md:2"]);
}

#[test]
fn a_page_without_a_link_is_found() {
    let pages = [
        document("README.md", "[docs](docs/README.md)\n"),
        document("docs/README.md", "[a](a.md#x) [d](decisions/0001-x.md)\n"),
        document("docs/a.md", "[lost](lost.md)\n"),
        document("docs/decisions/0001-x.md", ""),
        document("docs/lost.md", ""),
    ];
    let found = check_index(&pages);
    assert_eq!(found.iter().map(|v| v.path.as_str()).collect::<Vec<_>>(), ["docs/lost.md"]);
}

#[test]
fn a_make_target_that_does_not_exist_is_found() {
    let pages =
        [document("README.md", "Run `make demo` or `make dance`.\n```\nmake fly ARGS=1\n```\n")];
    let found = check_make_targets(&pages, "demo: prepare\n\techo\n");
    assert_eq!(found.iter().map(|v| v.line).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn a_metric_that_does_not_exist_is_found() {
    let pages = [document("docs/a.md", "`ratoon_term`\n`rate(ratoon_gone_total[5m]) > 0`\n")];
    let found = check_metrics(&pages, "| `ratoon_term` | gauge |\n");
    assert_eq!(found.iter().map(|v| v.line).collect::<Vec<_>>(), [2]);
}
