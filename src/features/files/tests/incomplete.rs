use ratoon_files::state::losses::{hide_incomplete_files, incomplete_files};
use ratoon_model::storage::StateStorage;
use ratoon_testkit::{Cluster, collection, noise};

#[test]
fn only_the_files_of_a_lost_pack_are_listed_and_hidden() {
    let cluster = Cluster::of(1);
    cluster.edit("a=1");
    cluster.write_file("lost", &noise(1, 600));
    let lost = cluster.packs().into_iter().map(|(id, _)| id).collect();
    cluster.write_file("whole", &noise(2, 700));
    let listed = incomplete_files(&*cluster.view(), &lost).unwrap();
    assert_eq!(listed, [(collection("c"), "lost".into())]);
    cluster.nodes[0].db.write(&hide_incomplete_files(&*cluster.view(), &lost).unwrap()).unwrap();
    assert_eq!(cluster.shown(), "a=1 whole=file(700)");
}
