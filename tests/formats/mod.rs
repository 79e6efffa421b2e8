//! What an earlier release has stored opens whole. `record.py` explains the archives, and records
//! one for a release.
//!
//! The nodes and the commands run with the clock of the recording, so that certificates, tokens,
//! locks and history are as fresh in ten years as they are today.

mod answers;
mod level_3;

use std::fs;
use std::time::SystemTime;

use ratoon_model::types::NEWEST_LEVEL;
use serde_json::{Value, json};

use self::answers::Recording;
use crate::support::{Cluster, Outcome, preload_faults};

const LEVEL_4: &str = "level-4.tar.gz";
/// The time between the crash and the next start.
const OUTAGE_SECONDS: i64 = 60;

/// One cluster of an archive, unpacked. Its only node does not run yet.
struct Unpacked {
    cluster: Cluster,
    /// The lines that run before each script.
    prelude: String,
}

impl Unpacked {
    fn new(archive: &str, name: &str) -> Unpacked {
        let mut cluster = Cluster::empty(&[]);
        cluster.add();
        let archive = fs::canonicalize(format!("../../tests/formats/{archive}")).unwrap();
        let api = cluster.node(1).addresses.api;
        let unpacked = cluster.script(&format!(
            "set -e
             tar -xf '{}' --strip-components=1 {name}
             sed -i 's/127.0.0.1:[0-9]*/{api}/' profiles/profiles/*.toml",
            archive.display()
        ));
        assert_eq!(unpacked.code, Some(0), "{unpacked:?}");

        let s3 = cluster.ports.draw();
        // The remotes have a name that does not exist. This keeps it from the resolver.
        let proxy = format!("http://{}", cluster.ports.draw());
        let node = cluster.node_mut(1);
        node.settings.push(format!("s3.listen={s3}"));
        node.environment.push(("HTTPS_PROXY".to_owned(), proxy));
        let prelude = format!("API={api} HTTP={} S3={s3}\n", node.addresses.http);
        Unpacked { cluster, prelude }
    }

    /// Gives the node and all scripts the clock and the shell functions of the recording.
    fn replay(&mut self, recording: &Recording) {
        let directory = self.cluster.directory();
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
        let shift = recording.unix_seconds + OUTAGE_SECONDS - now;
        fs::write(directory.join("clock_seconds"), shift.to_string()).unwrap();
        for (name, value) in preload_faults(directory) {
            self.prelude += &format!("export {name}='{value}'\n");
            self.cluster.node_mut(1).environment.push((name, value));
        }
        self.prelude += "export no_proxy=127.0.0.1\n";
        self.prelude += &recording.prelude;
    }

    fn script(&self, script: &str) -> Outcome {
        self.cluster.script(&format!("{}\n{script}", self.prelude))
    }

    /// Runs commands that must all succeed.
    fn ok(&self, script: &str) -> String {
        let outcome = self.script(&format!("set -e\n{script}"));
        assert_eq!(outcome.code, Some(0), "{script}: {}", outcome.stdout);
        outcome.stdout
    }

    fn assert_answers(&self, recording: &Recording) {
        let differences = recording.differences(|question| self.script(question));
        assert!(differences.is_empty(), "{}", differences.join("\n"));

        // The command also succeeds if it has repaired something.
        let status = self.ok("ratoon cluster scrub --now >/dev/null; ratoon status");
        let status: Value = serde_json::from_str(&status).unwrap();
        assert_eq!(status["scrub"]["last_cycle"]["corrupt_nodes"], json!([]), "{status}");
        assert_eq!(status["scrub"]["repairs"], json!([]), "{status}");
    }

    /// Reads everything at the level of the recording, and again at the newest level.
    fn assert_whole_before_and_after_finalizing(&self, recording: &Recording) {
        self.assert_answers(recording);
        let raised = self.ok("ratoon cluster upgrade --finalize");
        let raised: Value = serde_json::from_str(&raised).unwrap();
        assert_eq!(raised["previous_level"], 4);
        assert_eq!(raised["level"], NEWEST_LEVEL);
        self.assert_answers(recording);
    }

    /// Uses what a read cannot show.
    fn assert_usable(&self, round: &str) {
        let watched = self.ok(&format!("ratoon watch {round}/users --name search --no-follow"));
        assert!(watched.contains("frank") && !watched.contains("erin"), "{watched}");
        let read = self.ok(&format!(
            "ratoon merge {round}/draft --theirs >/dev/null
             ratoon restore {round}/dropped >/dev/null
             ratoon increment {round}/stock apples >/dev/null
             export RATOON_JSON=
             ratoon get {round}/users dave
             ratoon get {round}/dropped pears
             ratoon get {round}/stock apples"
        ));
        assert_eq!(read, r#"{"name": "David"}18"#);

        self.ok(&format!(
            "seq -f '{round} %g' 30000 >input
             ratoon put {round}-media/files new --file input
             RATOON_JSON= ratoon get {round}-media/files new | cmp - input"
        ));
    }
}

#[test]
fn a_crashed_data_directory_of_level_4_opens_whole_and_its_mirrors_and_backups_continue() {
    let mut main = Unpacked::new(LEVEL_4, "main");
    let mut other = Unpacked::new(LEVEL_4, "other");
    let recording = Recording::read(&main.cluster.directory().join("crashed.json"));
    for unpacked in [&mut main, &mut other] {
        unpacked.replay(&recording);
        unpacked.cluster.start(1);
    }
    let other_api = other.cluster.node(1).addresses.api;
    let other_directory = other.cluster.directory().display();
    main.prelude += &format!("OTHER='{other_directory}' OTHER_API={other_api}\n");

    main.assert_whole_before_and_after_finalizing(&recording);

    // The other cluster stays at the old level.
    for round in ["flushed", "logged"] {
        main.assert_usable(round);
        main.ok(&format!(
            "ratoon remote set {round} --via $OTHER_API
             other remote set {round} --via $API
             other put {round}-catalog/items coffee 4
             ratoon put {round}/sales 2 coffee"
        ));
    }
    for round in ["flushed", "logged"] {
        let reads = format!(
            "ratoon get {round}-catalog/items coffee &&
             other get {round}-sales/site 2 &&
             [ $(RATOON_JSON= other get {round}-sales/stock apples) = 8 ]"
        );
        let script = format!("{}\n{reads}", main.prelude);
        main.cluster
            .wait_for("the mirrors", |it| (it.script(&script).code == Some(0)).then_some(()));
    }
    main.ok("ratoon backup create /proc/self/cwd/backup
             ratoon backup verify $PWD/backup --key-file backup.key");
}

#[test]
fn a_backup_of_level_4_restores_whole() {
    let mut restored = Unpacked::new(LEVEL_4, "main");
    let recording = Recording::read(&restored.cluster.directory().join("restored.json"));
    restored.replay(&recording);
    let flags = restored.cluster.node(1).flags().join("' '");
    restored.ok(&format!(
        "rm -r node-1 store profiles
         \"$PROGRAM\" init '{flags}' --from $PWD/backup --key-file backup.key"
    ));
    restored.cluster.start(1);
    restored.ok("RATOON_JSON= ratoon client token create admin >admin.token");

    restored.assert_whole_before_and_after_finalizing(&recording);
    restored.assert_usable("logged");
}
