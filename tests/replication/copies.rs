//! A node's data directory is copied or rolled back, while its cluster has a file store, a backup
//! destination, a pulled mirror and a pushed mirror.

use std::path::Path;
use std::process::Command;

use ratoon_harness::NodeNumber;
use serde_json::Value;

use crate::data::files::run;
use crate::support::{Cluster, message_of};

const BACKUPS: &str = "$PWD/backups --key-file key";

/// The cluster whose node is copied, and the cluster with its two mirrors.
struct Scene {
    production: Cluster,
    hub: Cluster,
    /// Each round has written a record and a file with its number.
    rounds: u64,
}

fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

impl Scene {
    fn of(voters: usize) -> Scene {
        let settings = ["files.grace_ms=2s"];
        let production = Cluster::empty(&settings).with_voters(voters);
        let hub = Cluster::of_one(&[]);
        for (from, to, name) in [(&hub, &production, "production"), (&production, &hub, "hub")] {
            let profile = to.directory().join("remote.toml").display().to_string();
            to.ok(&["client", "create", "remote", "--grant", "default=own", "--output", &profile]);
            from.ok(&["remote", "add", name, &profile]);
        }
        run(
            &production,
            &format!(
                "ratoon collection create c --history 0s; mkdir files backups
                 ratoon namespace set default --file-store $PWD/files
                 ratoon backup key key; ratoon backup schedule {BACKUPS} --every 1s
                 ratoon mirror create default/c hub:default/pushed"
            ),
        );
        run(&hub, "ratoon mirror create production:default/c default/pulled");
        let mut scene = Scene { production, hub, rounds: 0 };
        scene.write();
        scene
    }

    /// Writes a record and a file, and waits until the backup and both mirrors have them.
    fn write(&mut self) {
        self.rounds += 1;
        let round = self.rounds;
        run(
            &self.production,
            &format!(
                "random file-{round} 300k; ratoon put c file-{round} --file file-{round}
                 ratoon put c record-{round} production; ratoon backup create $PWD/backups --timeout 60s"
            ),
        );
        for mirror in ["pulled", "pushed"] {
            let key = format!("record-{round}");
            self.hub.wait_for(mirror, |hub| hub.try_ok(&["get", mirror, &key]));
        }
    }

    /// Copies the data directory of a node while it is stopped, and starts it again.
    fn snapshot(&mut self, node: NodeNumber) -> std::path::PathBuf {
        let snapshot = self.production.directory().join("snapshot");
        self.production.stop(node);
        copy_directory(&self.production.node(node).data, &snapshot);
        self.production.start(node);
        snapshot
    }

    /// Starts a snapshot with new addresses, and returns its holder and its API address.
    fn start_copy(snapshot: &Path) -> (Cluster, String) {
        let mut holder = Cluster::empty(&["files.grace_ms=2s"]);
        let node = holder.add();
        copy_directory(snapshot, &holder.node(node).data);
        holder.node_mut(node).may_exit = true;
        holder.launch(node);
        let endpoint = holder.node(node).addresses.api.to_string();
        (holder, endpoint)
    }

    fn roll_back(&mut self, node: NodeNumber, snapshot: &Path) {
        self.production.kill(node);
        let data = self.production.node(node).data.clone();
        std::fs::remove_dir_all(&data).unwrap();
        copy_directory(snapshot, &data);
        self.production.start(node);
    }

    /// Checks that a collection has exactly what production has acknowledged.
    fn assert_whole(&self, cluster: &Cluster, collection: &str) {
        let files = self.production.directory().display();
        for round in 1..=self.rounds {
            run(cluster, &format!("same {collection} file-{round} {files}/file-{round}"));
            let record = run(cluster, &format!("ratoon get {collection} record-{round}"));
            assert_eq!(record.trim(), "production");
        }
        let keys = run(cluster, &format!("ratoon scan {collection} --keys-only"));
        assert_eq!(keys.lines().count() as u64, 2 * self.rounds, "{keys}");
    }

    /// Checks both mirrors, every restore point, and the content of the newest one.
    fn assert_copies_whole(&self) {
        self.assert_whole(&self.hub, "pulled");
        self.assert_whole(&self.hub, "pushed");

        let directory = self.production.directory().display();
        let listed =
            run(&self.hub, &format!("cd {directory}; ratoon backup list {BACKUPS} --json"));
        let listed: Value = serde_json::from_str(&listed).unwrap();
        let points = listed["points"].as_array().unwrap();
        assert!(points.len() as u64 >= self.rounds, "{listed}");
        for point in points {
            let at = &point["index"];
            run(&self.hub, &format!("cd {directory}; ratoon backup verify {BACKUPS} --at {at}"));
        }
        let restore = format!("ratoon restore default/c --from {BACKUPS} --into default/restored");
        run(&self.hub, &format!("cd {directory}; {restore}"));
        self.assert_whole(&self.hub, "restored");
    }
}

#[test]
fn the_copy_of_a_single_node_stops_and_harms_nothing() {
    let mut scene = Scene::of(1);
    let snapshot = scene.snapshot(1);
    scene.write();

    let (_holder, endpoint) = Scene::start_copy(&snapshot);
    scene.production.wait_for("the copy to stop", |cluster| {
        message_of(&cluster.try_ok(&["status", "--endpoint", &endpoint])?, "cluster_is_copy")
    });
    run(&scene.production, &format!("fails read_only put c k test --endpoint {endpoint}"));
    let message = scene.production.wait_for_condition("copy_detected");
    assert!(message.contains(&endpoint), "{message}");

    scene.write();
    scene.assert_whole(&scene.production, "c");
    scene.assert_copies_whole();

    // Deletions wait for the operator.
    let prune = "backup prune $PWD/backups --keep 0s --yes";
    run(&scene.production, &format!("fails diverged {prune}; ratoon cluster dismiss-copies"));
    run(&scene.production, &format!("ratoon {prune}"));
}

#[test]
fn a_single_node_that_is_rolled_back_stops_and_its_backup_has_all_writes() {
    let mut scene = Scene::of(1);
    let snapshot = scene.snapshot(1);
    scene.write();
    scene.roll_back(1, &snapshot);

    scene.production.wait_for_condition("cluster_is_copy");
    run(&scene.production, "fails read_only put c k again");
    scene.hub.wait_for_condition("mirror_diverged");
    scene.assert_copies_whole();

    // The advice: restore the newest backup.
    scene.production.stop(1);
    std::fs::remove_dir_all(&scene.production.node(1).data).unwrap();
    let flags = scene.production.node(1).flags().join(" ");
    run(&scene.production, &format!("ratoon init --take-over --from {BACKUPS} {flags}"));
    scene.production.start(1);
    let create = "mirror create production:default/c default/pulled";
    let overwrite = "$(grep -o -e '--overwrite [0-9]*' error)";
    run(&scene.hub, &format!("fails diverged {create}; ratoon {create} {overwrite}"));
    scene.write();
    scene.assert_whole(&scene.production, "c");
}

#[test]
fn the_copy_of_a_voter_stops_and_harms_nothing() {
    let mut scene = Scene::of(3);
    let voter = scene.production.leader();
    let snapshot = scene.snapshot(voter);
    scene.write();

    let (mut holder, _) = Scene::start_copy(&snapshot);
    assert_eq!(holder.wait_for_exit(1).code, Some(3));
    let message = scene.production.wait_for_condition("node_copied");
    assert!(message.contains(&holder.node(1).addresses.raft.to_string()), "{message}");

    scene.write();
    scene.assert_whole(&scene.production, "c");
    scene.assert_copies_whole();
}

#[test]
fn a_voter_that_is_rolled_back_is_refilled_and_leads_again() {
    let mut scene = Scene::of(3);
    let voter = scene.production.leader();
    let snapshot = scene.snapshot(voter);
    scene.write();
    scene.production.wait_until_equal();
    scene.roll_back(voter, &snapshot);

    let message = scene.production.wait_for_condition("log_refilled");
    assert!(message.contains("old copy of its disk"), "{message}");

    // As the leader, it writes to the store, the backup and the pushed mirror.
    let id = scene.production.node(voter).id.to_string();
    scene.production.wait_for("the handover", |it| it.try_ok(&["node", "transfer-leader", &id]));
    scene.write();
    scene.assert_whole(&scene.production, "c");
    scene.assert_copies_whole();

    let status = scene.production.status().unwrap();
    for code in ["cluster_is_copy", "copy_detected"] {
        assert_eq!(message_of(&status, code), None);
    }
}
