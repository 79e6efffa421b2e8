use ratoon_files::state::journal::{PACK_JOURNAL_ROWS, PackWalk, changed_packs};
use ratoon_files::tables::PACK_CHANGES;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::HoldPacks;
use ratoon_model::types::{Command, FileCommand};
use ratoon_testkit::{Cluster, noise};

fn with_packs(count: u8) -> (Cluster, Vec<PackId>) {
    let cluster = Cluster::of(1);
    for seed in 0..count {
        cluster.machine.pass(1);
        cluster.upload(&noise(seed, 600)).unwrap();
    }
    let ids = cluster.packs().into_iter().map(|(id, _)| id).collect();
    (cluster, ids)
}

#[test]
fn the_journal_names_the_packs_that_were_added_or_deleted_since_a_change() {
    let (cluster, ids) = with_packs(3);
    let since = |cluster: &Cluster, seen| {
        changed_packs(&*cluster.view(), seen).unwrap().map(Vec::from_iter)
    };
    assert_eq!(since(&cluster, 1), Some(ids[1..].to_vec()));
    assert_eq!(since(&cluster, 3), Some(Vec::new()));
    assert_eq!(since(&cluster, 4), None, "this state is older than the reader's");
    let cluster = cluster.with_jobs();
    cluster.until(|| cluster.packs().is_empty());
    assert_eq!(since(&cluster, 3), Some(ids));
}

#[test]
#[ignore = "slow: make test-all"]
fn the_journal_keeps_its_size_and_admits_what_it_has_forgotten() {
    let (cluster, ids) = with_packs(2);
    let held = vec![ids[1].to_bytes(); 1_000];
    for _ in 0..PACK_JOURNAL_ROWS / 1_000 {
        let hold = HoldPacks { node: 1, held: held.clone(), ..HoldPacks::default() };
        cluster.run(Command::from(FileCommand::Hold(hold))).unwrap();
    }
    let view = cluster.view();
    assert_eq!(PACK_CHANGES.scan().rows(&*view).count() as u64, PACK_JOURNAL_ROWS);
    assert_eq!(changed_packs(&*view, 1).unwrap(), None);
    assert_eq!(changed_packs(&*view, 2).unwrap(), Some([ids[1]].into()));
}

#[test]
fn a_walk_visits_each_pack_once_and_the_newest_first() {
    let (cluster, mut ids) = with_packs(4);
    ids.reverse();
    for count in 1..=5 {
        let mut walk = PackWalk::default();
        let mut visited = Vec::new();
        while walk != PackWalk::Ended {
            let page = walk.next_page(&*cluster.view(), count).unwrap();
            assert!(page.len() <= count);
            visited.extend(page.into_iter().map(|(id, _)| id));
        }
        assert_eq!(visited, ids);
    }
}
