//! The rules of the layout that the compiler does not check. Cargo already refuses cycles between
//! crates, and so between the store and the features.
#![allow(clippy::disallowed_methods, reason = "these tests read the source")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

/// The production code below a directory, by relative path, without comments.
fn sources(directory: &str) -> BTreeMap<PathBuf, String> {
    let mut sources = BTreeMap::new();
    for entry in WalkDir::new(directory) {
        let path = entry.unwrap().into_path();
        if path.extension().is_none_or(|it| it != "rs") || path.iter().any(|it| it == "tests") {
            continue;
        }

        let text = std::fs::read_to_string(&path).unwrap();
        let lines = text.lines().take_while(|line| *line != "#[cfg(test)]");
        let code: Vec<_> = lines.map(|line| line.split("//").next().unwrap()).collect();
        sources.insert(path.strip_prefix(directory).unwrap().to_owned(), code.join("\n"));
    }
    sources
}

fn first_word(text: &str) -> &str {
    text.trim_start().split(|it: char| !it.is_alphanumeric() && it != '_').next().unwrap()
}

/// The first name of each path that follows `prefix`: `a` and `c` in `{a::b, c}`.
fn names_after<'a>(code: &'a str, prefix: &str) -> Vec<&'a str> {
    let names = |path: &'a str| match path.strip_prefix('{') {
        Some(group) => group.split(';').next().unwrap().split(',').map(first_word).collect(),
        None => vec![first_word(path)],
    };
    code.split(prefix).skip(1).flat_map(names).collect()
}

fn top_module(path: &Path) -> &str {
    first_word(path.to_str().unwrap())
}

/// The top-level modules of a crate that are part of a cycle, or depend on one.
fn modules_in_cycles(sources: &BTreeMap<PathBuf, String>) -> Vec<&str> {
    let mut homes = BTreeMap::from_iter(sources.keys().map(|it| (top_module(it), top_module(it))));
    for export in sources[Path::new("lib.rs")].split("pub use ").skip(1) {
        let path = export.split(';').next().unwrap();
        let names = path.rsplit("::").next().unwrap().trim_start_matches('{').split(',');
        homes.extend(names.map(|name| (first_word(name), first_word(path))));
    }

    let mut uses = BTreeMap::<&str, BTreeSet<&str>>::new();
    for (path, code) in sources.iter().filter(|(path, _)| top_module(path) != "lib") {
        let depth = path.iter().count() - usize::from(path.ends_with("mod.rs"));
        let names = [names_after(code, "crate::"), names_after(code, &"super::".repeat(depth))];
        let used = names.iter().flatten().filter_map(|name| homes.get(name).copied());
        uses.entry(top_module(path)).or_default().extend(used.filter(|it| *it != top_module(path)));
    }

    while let Some((&lowest, _)) =
        uses.iter().find(|(_, used)| used.iter().all(|module| !uses.contains_key(module)))
    {
        uses.remove(lowest);
    }
    uses.into_keys().collect()
}

#[test]
fn the_modules_of_the_store_form_no_cycle() {
    assert_eq!(modules_in_cycles(&sources("../store")), [""; 0]);
}

#[test]
fn a_cycle_is_found_however_it_is_spelled() {
    for upward in ["use crate::apply::x;", "use super::{error, apply};", "fn f(_: crate::Outcome)"]
    {
        let mut sources = sources("../store");
        sources.get_mut(Path::new("catalog.rs")).unwrap().push_str(upward);
        assert!(modules_in_cycles(&sources).contains(&"catalog"), "{upward}");
    }
}

#[test]
fn features_reach_their_node_only_through_the_methods_of_the_host() {
    for (path, code) in sources("../features") {
        assert!(!code.contains(".jobs()"), "{path:?}");
        // It checks and replaces the replica.
        assert!(!code.contains(".live()") || path.starts_with("integrity"), "{path:?}");
    }
}
