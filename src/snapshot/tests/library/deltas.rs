//! What a file costs of which the receiver has almost everything. The links count the bytes.

use std::sync::Arc;

use ratoon_snapshot::store::MemorySnapshotStore;

use super::*;

const PAGE: usize = 4_096;

fn database(bytes: usize) -> Vec<u8> {
    files(&[("state.db", bytes)]).pop_first().unwrap().1
}

fn tree(name: &str, content: &[u8]) -> Files {
    Files::from([(name.to_owned(), content.to_vec())])
}

fn with_changed_pages(content: &[u8], every: usize) -> Vec<u8> {
    let mut changed = content.to_vec();
    changed.iter_mut().step_by(every * PAGE).for_each(|byte| *byte ^= 1);
    changed
}

#[tokio::test]
async fn one_changed_page_costs_little_more_than_that_page_wherever_the_old_file_is() {
    let old = database(32 * MIB);
    let new = tree("state-2.db", &with_changed_pages(&old, 10_000));
    for place in ["store", "memory", "live state", "store, with another number"] {
        let source = Node::start(1).await;
        let live = tempfile::tempdir().unwrap();
        let receiver = Node::with(2, |config| {
            config.reuse_from = Some(live.path().to_owned());
            if place == "memory" {
                config.store = Some(Arc::new(MemorySnapshotStore::default()));
            }
        })
        .await;
        match place {
            "live state" => write_files(live.path(), &tree("state-2.db", &old)).unwrap(),
            "store" | "memory" => drop(save(&receiver.transfers, 1, &tree("state-2.db", &old))),
            _ => drop(save(&receiver.transfers, 1, &tree("state-1.db", &old))),
        }

        assert_is(&receiver.pull(source.offer(2, &new)).await, &new);
        assert!(source.link.bytes() < 3 * PAGE as u64, "{place}: {}", source.link.bytes());
    }
}

#[tokio::test]
async fn scattered_pages_and_shifted_content_cost_what_has_changed() {
    let old = database(8 * MIB);
    let cases = [
        ("scattered", with_changed_pages(&old, 100), 21 * PAGE),
        ("inserted", [&b"new"[..], &old].concat(), 2 * PAGE),
        ("removed", old[3 * MIB + 5..].to_vec(), PAGE),
        ("unrelated", files(&[("other", 8 * MIB)]).pop_first().unwrap().1, 8 * MIB),
    ];
    for (case, content, changed) in cases {
        let (source, receiver) = (Node::start(1).await, Node::start(2).await);
        save(&receiver.transfers, 1, &tree("state.db", &old));
        let new = tree("state.db", &content);
        assert_is(&receiver.pull(source.offer(2, &new)).await, &new);

        let extra = (source.link.bytes() as usize).saturating_sub(changed);
        assert!(extra < old.len() / 500, "{case}: {extra} more bytes");
    }
}

/// After an election, the new leader's file differs in pages all over it.
#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_change_of_snapshot_keeps_what_was_pulled() {
    let content = database(16 * MIB);
    let changed = tree("state.db", &with_changed_pages(&content, 100));
    for is_source_dead in [false, true] {
        let (old, new, receiver) =
            (Node::start(1).await, Node::start(3).await, Node::start(2).await);
        let second = new.offer(2, &changed);
        old.link.limit(4 * MIB as u64);
        receiver.transfers.pull_if_idle(old.offer(1, &tree("state.db", &content)));
        until_staged(&receiver.transfers, 12 * MIB).await;

        if is_source_dead {
            // So the receiver decides by itself, long before the 60 s of `source_timeout`.
            old.link.cut(true);
            receiver.transfers.pull_if_idle(second.clone());
            let changing = until(|| receiver.transfers.snapshot(second.id()).is_some());
            timeout(Duration::from_secs(45), changing).await.unwrap();
        }
        assert_is(&receiver.pull(second).await, &changed);
        let crossed = (old.link.bytes() + new.link.bytes()) as usize;
        assert!(crossed < content.len() * 115 / 100, "{crossed}");
    }
}

#[tokio::test]
#[ignore = "slow: make test-all"]
async fn a_restart_keeps_what_a_search_has_copied_and_what_has_arrived_since() {
    let old = database(8 * MIB);
    let new = tree("state.db", &with_changed_pages(&old, 4));
    let source = Node::start(1).await;
    let live = source.path("live");
    write_files(&live, &tree("state.db", &old)).unwrap();
    let mut config = Config::new(2, "unused", source.path("receiver"));
    config.reuse_from = Some(live.clone());

    let offer = source.offer(2, &new);
    source.link.limit(MIB as u64 / 2);
    let first = Transfers::start(config.clone(), tcp()).await.unwrap();
    first.pull_if_idle(offer.clone());
    until_staged(&first, 7 * MIB).await;
    first.shutdown().await;
    fs::remove_dir_all(live).unwrap();

    source.link.limit(0);
    let second = Transfers::start(config, tcp()).await.unwrap();
    assert_is(&second.pull(offer).await.unwrap(), &new);
    assert!(source.link.bytes() < 3 * MIB as u64, "{}", source.link.bytes());
}

/// A page that ends with its own CRC32C has the same CRC32C whatever it contains.
#[tokio::test]
async fn chunks_that_differ_but_have_the_same_crc_are_not_confused() {
    let sealed = |content: Vec<u8>| {
        let pages = content
            .chunks(PAGE - 4)
            .map(|page| [page, &crc32c::crc32c(page).to_le_bytes()].concat());
        tree("state.db", &pages.collect::<Vec<_>>().concat())
    };
    let old = database(512 * (PAGE - 4));
    let new = sealed(with_changed_pages(&old, 100));
    let (source, receiver) = (Node::start(1).await, Node::start(2).await);
    save(&receiver.transfers, 1, &sealed(old));
    assert_is(&receiver.pull(source.offer(2, &new)).await, &new);
}
