use ratoon_core::admin::upgrade::{Answers, Running, finalize_upgrade, require_agreement};
use ratoon_model::proto::v1::FinalizeUpgradeResponse;
use ratoon_model::types::{Failure, FeatureLevel, NodeId, RegisteredClient, Release};
use ratoon_store::read;
use ratoon_testkit::Cluster;

const LEVEL: FeatureLevel = Release::THIS.levels.highest;

fn finalize(cluster: &Cluster) -> Result<FinalizeUpgradeResponse, Failure> {
    cluster.machine.run(finalize_upgrade(&cluster.host(), &RegisteredClient::first([0; 32])))
}

#[test]
fn a_cluster_at_its_highest_level_gets_no_entry() {
    let cluster = Cluster::of(3);
    let applied = read::applied(&*cluster.view());
    let unchanged = FinalizeUpgradeResponse { previous_level: LEVEL, level: LEVEL };
    assert_eq!(finalize(&cluster), Ok(unchanged));
    assert_eq!(read::applied(&*cluster.view()), applied);
}

#[test]
fn the_corruption_of_another_node_keeps_the_way_back_open() {
    let answers = |is_corrupt| {
        let running = Running { version: String::new(), levels: Release::NEXT.levels, is_corrupt };
        Answers::from([(NodeId(2), Ok(running))])
    };
    let host = Cluster::of(1).host();
    assert_eq!(require_agreement(&host, &answers(false)), Ok(()));
    let refusal = require_agreement(&host, &answers(true)).unwrap_err();
    assert!(refusal.message.ends_with("node 2 is corrupt"), "{refusal}");
}

#[test]
fn the_refusal_names_every_node_that_is_old_or_silent() {
    let cluster = Cluster::of_releases(&[Release::THIS, Release::NEXT, Release::NEXT]);
    cluster.cut_off(2, true);
    let Release { version, levels } = Release::THIS;
    let expected = format!(
        "not all nodes confirm feature level {}: node 1 runs {version}, which supports only \
         {levels}; node 3 does not answer",
        LEVEL + 1
    );
    assert_eq!(finalize(&cluster).unwrap_err().message, expected);
}
