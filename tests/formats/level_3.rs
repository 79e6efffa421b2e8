//! The data of 0.4.0 is migrated. `record_level_3.py` explains the archive.

use std::fs;

use ratoon_core::store::tables::APPLIED;
use ratoon_model::kv::Batch;
use ratoon_model::storage::{Generations, StateStorage};
use ratoon_storage::{DataDir, LAYOUT_LEVEL, Options, Shared, StateDb};

use super::{Recording, Unpacked};
use crate::support::Cluster;

const LEVEL_3: &str = "level-3.tar.xz";
const ROUNDS: [&str; 3] = ["early", "flushed", "logged"];
/// Lists the files of the node that a failed migration must leave as they are.
const OLD_FILES: &str = "cd node-1; cksum LEVEL state/CURRENT identity/* state/*/*.sst; ls";

fn unpack(name: &str, answers: &str) -> (Unpacked, Recording) {
    let mut unpacked = Unpacked::new(LEVEL_3, name);
    let recording = Recording::read(&unpacked.cluster.directory().join(answers));
    unpacked.replay(&recording);
    (unpacked, recording)
}

impl Unpacked {
    /// Uses what an export cannot show.
    fn assert_migrated_round_is_usable(&self, round: &str) {
        let watched = self.ok(&format!("ratoon watch {round}/users --name search --no-follow"));
        assert!(watched.contains("frank") && !watched.contains("erin"), "{watched}");
        let log = self.ok(&format!("ratoon log {round}/imported; ratoon tag list {round}/users"));
        assert!(log.contains("In steps") && log.matches("tmp-hold-").count() == 1, "{log}");
        let log = self.ok(&format!("RATOON_JSON= ratoon log {round}/ --limit 1000"));
        assert!(log.contains(&format!("{round}/dropped")) && !log.contains(" by \n"), "{log}");

        let read = self.ok(&format!(
            "ratoon merge {round}/draft --theirs >/dev/null
             ratoon merge {round}-lab/ --ours >/dev/null
             ratoon restore {round}/dropped >/dev/null
             ratoon tag drop {round}/users tmp-hold-$(<{round}.hold) >/dev/null
             ratoon tag drop {round}/users tmp-mine >/dev/null
             yes {round} | head -c 17M >input || true
             http {round} files/{round}/large/again --fail-with-body -T input
             export RATOON_JSON=
             ratoon get {round}/large again | cmp - input
             ratoon collection drop {round}/large --purge >/dev/null
             ratoon get {round}/users dave grace
             ratoon get {round}/dropped pears"
        ));
        assert!(read.contains("David") && read.contains("grace") && read.ends_with('1'), "{read}");
    }
}

#[test]
fn a_crashed_directory_opens_whole_and_its_mirrors_and_backups_continue() {
    let (mut main, recording) = unpack("main", "crashed.json");
    let mut other = Unpacked::new(LEVEL_3, "other");
    other.replay(&recording);
    main.cluster.start(1);
    other.cluster.start(1);
    let other_api = other.cluster.node(1).addresses.api;
    let other_directory = other.cluster.directory().display();
    main.prelude += &format!("OTHER='{other_directory}' OTHER_API={other_api}\n");
    main.assert_answers(&recording);
    let of_other = fs::read(main.cluster.directory().join("other.json")).unwrap();
    main.assert_answers(&serde_json::from_slice(&of_other).unwrap());

    for round in ROUNDS {
        let script = format!(
            "R={round}
             ratoon remote set $R --via $OTHER_API >/dev/null
             other remote set $R --via $API >/dev/null
             other put $R-catalog/items coffee 4 >/dev/null
             ratoon put $R/sales 2 coffee >/dev/null
             ratoon put $R/stock limes 1 >/dev/null"
        );
        main.ok(&script);
    }
    for round in ROUNDS {
        let reads = format!(
            "{}\nratoon get {round}-catalog/items coffee && other get {round}-sales/site 2 &&
             other get {round}-sales/stock limes",
            main.prelude
        );
        main.cluster
            .wait_for("the mirrors", |it| (it.script(&reads).code == Some(0)).then_some(()));
        main.assert_migrated_round_is_usable(round);
    }

    // The old restore points stay readable beside the new ones.
    main.ok("old=$(ratoon backup list $PWD/backup --key-file backup.key | grep -oE '\"index\":[0-9]+' | sed -n '1s/.*://p')
             ratoon cluster upgrade --finalize
             ratoon backup create /proc/self/cwd/backup
             ratoon backup verify $PWD/backup --key-file backup.key
             ratoon backup verify $PWD/backup --key-file backup.key --at $old");
}

#[test]
#[ignore = "slow: make test-all"]
fn a_stopped_directory_opens_whole() {
    let (mut stopped, recording) = unpack("stopped", "crashed.json");
    stopped.cluster.start(1);
    stopped.assert_whole_before_and_after_finalizing(&recording);
    ROUNDS.iter().for_each(|round| stopped.assert_migrated_round_is_usable(round));
}

#[test]
#[ignore = "slow: make test-all"]
fn a_backup_restores_whole() {
    let (mut restored, recording) = unpack("main", "restored.json");
    let flags = restored.cluster.node(1).flags().join("' '");
    restored.ok(&format!(
        "rm -r node-1 store profiles
         \"$PROGRAM\" backup verify $PWD/backup --key-file backup.key
         \"$PROGRAM\" init '{flags}' --from $PWD/backup --key-file backup.key"
    ));
    restored.cluster.start(1);
    restored.ok("RATOON_JSON= ratoon client token create admin >admin.token");

    restored.assert_answers(&recording);
    for round in ROUNDS {
        restored.ok(&format!("RATOON_JSON= ratoon client token create {round}-app >{round}.token"));
        restored.assert_migrated_round_is_usable(round);
    }
    restored.ok(
        "ratoon restore early/users --from $PWD/backup --key-file backup.key --into early/again
                 ratoon get early/again@before bob",
    );
}

#[test]
#[ignore = "slow: make test-all"]
fn a_migration_that_is_killed_at_any_sync_is_finished_by_the_next_start() {
    let (mut main, recording) = unpack("main", "crashed.json");
    let directory = main.cluster.directory().to_owned();
    let flags = main.cluster.node(1).flags().join("' '");
    main.ok("cp -a node-1 original");

    let mut outcomes = [0, 0];
    let step = if std::env::var_os("LONG").is_some() { 1 } else { 8 };
    for sync in (1..).step_by(step) {
        // The last kill is the first that hits the running node.
        fs::write(directory.join("kill_at_sync"), sync.to_string()).unwrap();
        let killed = main.script(&format!(
            "rm -r node-1; cp -a original node-1; exec \"$PROGRAM\" start '{flags}'"
        ));
        assert_eq!(killed.code, None, "{killed:?}");
        fs::remove_file(directory.join("kill_at_sync.fired")).unwrap();
        fs::remove_file(directory.join("kill_at_sync")).unwrap();
        let level = DataDir::unlocked(&directory.join("node-1")).feature_level().unwrap();
        outcomes[usize::from(level == Some(LAYOUT_LEVEL))] += 1;
        let is_last = level == Some(LAYOUT_LEVEL) && !directory.join("node-1/migrating").exists();

        main.cluster.start(1);
        if is_last || sync % 64 == 0 {
            main.assert_answers(&recording);
        }
        assert_eq!(main.ok("RATOON_JSON= ratoon get logged/undropped plums"), "2", "sync {sync}");
        main.cluster.kill(1);
        if is_last {
            break;
        }
    }
    assert!(outcomes.iter().all(|count| *count > 1), "{outcomes:?}");
}

#[test]
#[ignore = "slow: make test-all"]
fn a_full_disk_leaves_the_old_files_until_there_is_space() {
    let (mut main, recording) = unpack("main", "crashed.json");
    main.ok("mv node-1 original");
    main.cluster.node_mut(1).mount_small_disk(512 << 20).unwrap();
    let flags = main.cluster.node(1).flags().join("' '");
    let data = main.cluster.node(1).data.display().to_string();
    main.ok(&format!("cp -a original/. '{data}'"));

    for free in [0, 64 << 10, 8 << 20] {
        let refused = main.script(&format!(
            "fallocate -l $(( $(df --output=avail -B1 '{data}' | tail -1) - {free} )) '{data}/ballast'
             \"$PROGRAM\" start '{flags}'; rm '{data}/ballast'
             cmp original/LEVEL '{data}/LEVEL' && [ ! -e '{data}/migrating' ]"
        ));
        assert!(refused.code == Some(0) && refused.stdout.contains("disk_full"), "{refused:?}");
    }
    main.cluster.start(1);
    main.assert_answers(&recording);
}

#[test]
fn only_a_start_migrates_and_a_lower_level_is_told_to_finalize() {
    let (main, _) = unpack("main", "crashed.json");
    let assert_refused = |command: &str, hint: &str| {
        let before = main.ok(OLD_FILES);
        let outcome = main.script(&format!("\"$PROGRAM\" {command} --data node-1 --profile new"));
        assert!(outcome.code != Some(0) && outcome.stdout.contains(hint), "{command}: {outcome:?}");
        assert_eq!(main.ok(OLD_FILES), before, "{command}");
    };
    for command in ["cluster recover", "profile create"] {
        assert_refused(command, "run `ratoon start`");
    }

    DataDir::unlocked(&main.cluster.directory().join("node-1")).set_feature_level(2).unwrap();
    for command in ["start", "init", "cluster recover", "profile create"] {
        assert_refused(command, "with ratoon 0.4.0, run `ratoon upgrade finalize`");
    }
}

/// Makes the state of a stopped node look as if it had been migrated, with this chain.
fn pretend_migration(cluster: &Cluster, number: usize, chain: u64) {
    let data = DataDir::open(&cluster.node(number).data).unwrap();
    let options = Options::default();
    let shared = Shared::new(&options, slog::Logger::root(slog::Discard, slog::o!()));
    let generation = data.generation(data.current_generation().unwrap().unwrap());
    let db = StateDb::open(&generation, &shared, &options).unwrap();

    let mut applied = APPLIED.read(&*db.view()).unwrap();
    applied.chain = chain;
    let mut batch = Batch::default();
    APPLIED.put(&mut batch, &(), &applied);
    db.write(&batch).unwrap();
    db.close().unwrap();
    data.mark_migrated().unwrap();
}

#[test]
fn nodes_that_have_migrated_at_three_different_indexes_agree_without_an_alarm() {
    let mut cluster = Cluster::of_three(&[]);
    cluster.ok(&["collection", "create", "default/notes"]);
    cluster.put("default/notes", "before", "1");
    for number in 1..=3 {
        cluster.stop(number);
        pretend_migration(&cluster, number, number as u64);
    }

    (1..=3).for_each(|number| cluster.start(number));
    cluster.wait_for("one state", |cluster| {
        let is_left = |number| DataDir::unlocked(&cluster.node(number).data).is_migrated();
        (!(1..=3).any(is_left)).then_some(())
    });
    cluster.put("default/notes", "after", "2");
    cluster.wait_until_equal();
    cluster.ok(&["cluster", "scrub", "--now"]);
    for number in 1..=3 {
        assert!(!cluster.node(number).log_since_start().contains("replicas differ"));
    }
}
