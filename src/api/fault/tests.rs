//! The list of failpoints, their use in the source code, and the plan format.

use std::collections::BTreeSet;
use std::path::Path;

use super::{Action, Plan, Point};

fn point(name: &str) -> Point {
    Point::ALL.iter().copied().find(|point| point.name() == name).unwrap()
}

fn refusal(text: &str) -> String {
    Plan::parse(text).err().unwrap()
}

#[test]
fn names_are_lower_case_and_unique() {
    let names: BTreeSet<&str> = Point::ALL.iter().map(|point| point.name()).collect();
    assert_eq!(names.len(), Point::ALL.len());
    for name in names {
        let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase());
        assert!(name.split('.').all(is_word) && name.contains('.'), "{name}");
    }
}

#[test]
fn a_plan_counts_each_point_separately_and_acts_once() {
    let plan = Plan::parse("install.begun:2=sleep=5, log.append.done").unwrap();
    let begun = point("install.begun");
    let done = point("log.append.done");
    assert_eq!(plan.pass(begun), None);
    assert_eq!(plan.pass(done), Some(Action::Kill));
    assert_eq!(plan.pass(begun), Some(Action::Sleep(5)));
    assert_eq!(plan.pass(begun), None);
    assert_eq!(plan.pass(point("install.redo.begun")), None);
}

#[test]
fn one_point_can_have_several_actions() {
    let plan = Plan::parse("log.append.begun=sleep=1,log.append.begun:3=error").unwrap();
    let passed: Vec<_> = (0..4).map(|_| plan.pass(point("log.append.begun"))).collect();
    assert_eq!(passed, [Some(Action::Sleep(1)), None, Some(Action::Error), None]);
}

#[test]
fn an_impossible_plan_is_refused_with_a_hint() {
    assert!(refusal("install.bogus").contains("\"install.bogus\""));
    assert!(refusal("install.bogus").contains("--list-faults"));
    assert!(refusal("").contains("no failpoint \"\""));
    for text in ["install.begun:0", "install.begun:x", "install.begun:"] {
        assert!(refusal(text).contains("valid count"), "{text}");
    }
    for text in ["install.begun=stop", "install.begun=sleep", "install.begun=sleep=x"] {
        assert!(refusal(text).contains("kill, error, sleep"), "{text}");
    }
    assert!(refusal("log.append.done=error").contains("nothing can fail"));
    assert!(refusal("log.append.begun,nowhere.at.all").contains("nowhere.at.all"));
}

/// Each point is used as declared. Files of this module do not count.
#[test]
#[ignore = "slow: make test-all"]
fn every_point_is_used_and_fails_only_where_it_can() {
    let source = source_outside(Path::new(".."));
    let library = source_outside(Path::new("../snapshot"));
    for point in Point::ALL {
        let name = point.name();
        let variant = point.variant();
        let mentioned = |call: &str| {
            let text = format!("{call}Point::{variant}");
            let by_variant = source.match_indices(&text).any(|(at, _)| {
                let next = source[at + text.len()..].chars().next();
                !next.is_some_and(|c| c.is_alphanumeric())
            });
            by_variant || library.contains(&format!("{call}at!(\"{name}\""))
        };
        assert!(mentioned(""), "{name} is not used");
        if point.can_fail() {
            assert!(
                !mentioned("point("),
                "{name} is declared with can_fail, but its caller cannot fail"
            );
        } else {
            assert!(
                !mentioned("fail("),
                "{name} is declared without can_fail, but its caller can fail"
            );
        }
    }
}

/// The library depends on nothing of ours, so it passes its points by name.
#[test]
fn every_point_of_the_snapshot_library_is_listed() {
    let library = source_outside(Path::new("../snapshot"));
    // The prefixes keep `format!` out.
    let calls = ["(at!(\"", " at!(\""].into_iter().flat_map(|start| library.split(start).skip(1));
    let names: Vec<&str> = calls.filter_map(|call| call.split('"').next()).collect();
    assert!(names.len() > 20, "{names:?}");
    for name in names {
        assert!(Point::ALL.iter().any(|point| point.name() == name), "{name}");
    }
}

#[expect(clippy::disallowed_methods, reason = "the test reads the source")]
fn source_outside(root: &Path) -> String {
    let mut text = String::new();
    for entry in walkdir::WalkDir::new(root).into_iter().map(Result::unwrap) {
        let is_own = entry.path().starts_with(root.join("api/fault"));
        if !is_own && entry.path().extension().is_some_and(|extension| extension == "rs") {
            text.push_str(&std::fs::read_to_string(entry.path()).unwrap());
        }
    }
    text
}
