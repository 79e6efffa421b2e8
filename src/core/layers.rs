//! Checks that the modules of this crate depend only on those below them.

use std::collections::BTreeSet;

use walkdir::WalkDir;

/// The modules of this crate, from the bottom layer to the top.
const LAYERS: &[&str] = &[
    "store",
    "health",
    "replica",
    "conditions",
    "host",
    "admin",
    "ranges",
    "features",
    "jobs",
    "memory",
];

/// The files below `features` that name a feature. Add none: give the store a hook instead.
const NAMING_FEATURES: &[&str] = &[
    "admin/enrollment.rs",
    "admin/node_changes.rs",
    "conditions/cluster.rs",
    "host/job.rs",
    "ranges/fill.rs",
    "ranges/from_backup.rs",
    "ranges/job.rs",
    "ranges/progress.rs",
    "ranges/views.rs",
    "replica/join_progress.rs",
    "replica/live.rs",
    "store/collections/temporary_tags.rs",
    "store/commands/collections.rs",
    "store/commands/mod.rs",
    "store/gc/mod.rs",
    "store/gc/planner.rs",
    "store/hooks.rs",
    "store/key/mod.rs",
    "store/mod.rs",
    "store/read/describe.rs",
    "store/read/mod.rs",
    "store/read/read_view.rs",
    "store/rows.rs",
];

/// The code of a file, without its comments and its tests.
fn product_code(text: &str) -> impl Iterator<Item = &str> {
    let code = text.lines().take_while(|line| !matches!(*line, "mod tests {" | "mod fuzz {"));
    code.filter(|line| !line.trim_start().starts_with("//"))
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test reads the source")]
fn modules_point_down_only() {
    let position = |module: &str| LAYERS.iter().position(|layer| *layer == module);
    let mut upward = BTreeSet::new();
    for entry in WalkDir::new(".") {
        let path = entry.unwrap().path().strip_prefix(".").unwrap().display().to_string();
        let is_exempt = ["test", "fuzz", "build.rs", "lib.rs", "layers.rs"];
        if !path.ends_with(".rs") || is_exempt.iter().any(|part| path.contains(part)) {
            continue;
        }

        let module = path.split(['/', '.']).next().unwrap();
        let own = position(module).unwrap_or_else(|| panic!("add {module} to LAYERS"));
        for line in product_code(&std::fs::read_to_string(&path).unwrap()) {
            let paths = line.split("crate::").skip(1);
            let used = paths.filter_map(|rest| rest.split([':', ';', ' ']).next());
            let above = used.filter(|used| position(used) > Some(own));
            upward.extend(above.map(|used| format!("{path}: {used}")));
        }
    }

    let known = NAMING_FEATURES.iter().map(|path| format!("{path}: features"));
    assert_eq!(upward, known.collect());
}
