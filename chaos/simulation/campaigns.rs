//! Simulates many seeds of each workload, and checks that they reach its rare paths.
#![allow(clippy::unwrap_used)]

use ratoon_simulation::campaign::{Campaign, Case};
use ratoon_simulation::{Features, Figures, Options, run};

/// Seeds per test. Each has its own sizes, rates, budgets and faults.
const SEEDS: u64 = 400;
/// The rarest path takes hundreds of seeds, so `SEEDS` alone would often miss it by chance.
const SEEDS_MAX: u64 = 2_000;

/// The rare paths that no seed has taken.
fn missed_paths(total: &Figures) -> Vec<&'static str> {
    total.rare().into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
}

#[test]
#[ignore = "slow: make test-all"]
fn clusters_survive_their_faults_and_recover_by_themselves() {
    let mut total = Figures::default();
    let mut violations = Vec::new();
    for seed in 1..=SEEDS_MAX {
        if seed > SEEDS && missed_paths(&total).is_empty() {
            break;
        }
        let report =
            run(&Options { seed, features: Some(Features::RECORDS), ..Options::default() });
        total.add(&report.figures);
        if let Some(violation) = report.violation {
            violations.push(format!("ratoon-sim --features records --seed {seed}: {violation}"));
        }
    }
    assert!(violations.is_empty(), "{} seeds failed:\n{}", violations.len(), violations.join("\n"));

    // A run in which nothing happened would pass, but prove nothing.
    let missed = missed_paths(&total);
    assert!(missed.is_empty(), "no seed reaches these rare paths: {missed:?}");
    let seeds = total.seeds;
    for (count, least) in [
        (total.entries, 100 * seeds),
        (total.elections, 3 * seeds),
        (total.crashes, 5 * seeds),
        (total.cuts, 10 * seeds),
        (total.operations, 100 * seeds),
        (total.experiments, 30 * seeds),
        (total.membership_changes, 5 * seeds),
        (total.compactions, 5 * seeds),
        (total.cold_reads, seeds / 2),
        (total.snapshots_built, 3 * seeds),
        (total.snapshots_installed, seeds),
        (total.pulls_resumed, seeds / 2),
        (total.seeds_through_faults, seeds / 2),
        (total.machines_replaced, seeds / 10),
        (total.digests_compared, 10 * seeds),
    ] {
        assert!(count >= least, "too few events: {count}, expected at least {least}: {total:?}");
    }
}

/// Runs seeds that must all pass, and returns their sums.
fn passed(features: &str, seeds: u64) -> Figures {
    let mut total = Figures::default();
    for seed in 1..=seeds {
        let report = run(&Options { seed, features: features.parse().ok(), ..Options::default() });
        assert_eq!(report.violation, None, "ratoon-sim --features {features} --seed {seed}");
        total.add(&report.figures);
    }
    total
}

#[test]
#[ignore = "slow: make test-all"]
fn corrupt_states_are_found_and_repaired() {
    let Figures { repairs, freezes, all_corrupt, .. } = passed("corruption", 60);
    assert!(repairs > 30 && freezes > 0 && all_corrupt > 0, "{repairs} {freezes} {all_corrupt}");
}

#[test]
#[ignore = "slow: make test-all"]
fn files_and_backups_survive_faults_of_nodes_and_stores() {
    let total = passed("files,backups", 60);
    let Figures { files, repacks, restores, wrong_answers, unmounts, .. } = total;
    assert!(![files, repacks, restores, wrong_answers, unmounts].contains(&0), "{total:?}");
    assert!(total.namespace_merges > 60 && total.expired_clones > 0, "{total:?}");
    assert!(total.loads > 10 && total.compressed_packs > 0, "{total:?}");
    assert!(total.lost_packs > 0, "{total:?}");
    assert!(total.old_copies > 0 && total.present_copies > 0, "{total:?}");
    assert!(total.pipelines > 0 && total.broken_pipelines > 0, "{total:?}");
}

#[test]
#[ignore = "slow: make test-all"]
fn pairs_of_clusters_show_only_what_their_source_had() {
    const SEEDS: u64 = 80;
    let total = passed("replication", SEEDS);
    for (count, least) in [
        (total.publications, 10 * SEEDS),
        (total.resyncs, SEEDS / 40),
        (total.kept_records, SEEDS / 40),
        (total.planned_promotions, SEEDS / 2),
        (total.forced_promotions, SEEDS),
        (total.failbacks, SEEDS),
        (total.staged_merges, SEEDS / 2),
        (total.rollbacks, SEEDS / 20),
        (total.diffs, 10 * SEEDS),
        (total.watch_events, 250 * SEEDS),
        (total.watch_gaps, SEEDS / 10),
    ] {
        assert!(count >= least, "too few events: {count}, expected at least {least}: {total:?}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_survivor_takes_over_while_the_old_nodes_return() {
    let total = passed("files,backups,take-over", 30);
    let Figures { take_overs, nodes_replaced, restores, .. } = total;
    assert!(take_overs > 25 && nodes_replaced > 30 && restores > 0, "{total:?}");
    assert!(total.clients_moved > 2 * take_overs && total.rivalries > 0, "{total:?}");
}

/// About one seed in six has such writes. With files, it is only one in twenty.
#[test]
#[ignore = "slow: make test-all"]
fn a_mirror_keeps_the_writes_that_a_takeover_of_its_source_has_lost() {
    let total = passed("take-over", 50);
    assert!(total.lost_clones > 1, "{total:?}");
}

#[test]
#[ignore = "slow: make test-all"]
fn one_seed_mirrors_files_restores_backups_repairs_rows_and_adds_a_node() {
    let has_all = |seed| {
        let report = run(&Options { seed, features: Some(Features::ALL), ..Options::default() });
        assert_eq!(report.violation, None, "ratoon-sim --features all --seed {seed}");
        let Figures { publications, files, restores, repairs, snapshots_installed, .. } =
            report.figures;
        ![publications, files, restores, repairs, snapshots_installed].contains(&0)
    };
    assert!((1..=30).filter(|seed| has_all(*seed)).count() >= 3);
}

/// Like `make simulation`, whose binary would need a second optimised build.
#[test]
#[ignore = "slow: make test-all"]
fn the_report_does_not_depend_on_the_number_of_threads() {
    let cases: Vec<Case> = (50..58).map(|seed| Case { seed, steps: 2_000 }).collect();
    let reports = |threads| {
        let mut reports = Vec::new();
        Campaign { threads, twice: true, features: None }.run(&cases, |case, report| {
            reports.push((case.seed, report.trace_hash, report.violation));
            true
        });
        reports
    };
    assert_eq!(reports(1), reports(3));
}

#[test]
#[ignore = "slow: make test-all"]
fn a_seed_reproduces_its_run() {
    for seed in 1_000..1_010 {
        let options = Options { seed, steps: 6_000, ..Options::default() };
        let one = run(&options);
        let other = run(&options);
        assert_eq!(one.trace_hash, other.trace_hash, "seed {seed}");
        assert_eq!(one.figures, other.figures, "seed {seed}");
    }
}

#[test]
fn different_seeds_have_different_runs() {
    let hash = |seed| run(&Options { seed, steps: 2_000, ..Options::default() }).trace_hash;
    assert_ne!(hash(1), hash(2));
}
