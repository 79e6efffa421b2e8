//! Imports and cancellations on a real node.

use std::io::{Read, Write};
use std::time::Duration;

use ratoon_api::v1;
use ratoon_client::import::{Feed, Mode, Options, RecordRef, Replacement};
use ratoon_client::{Client, Code, CollectionName, Failure, Note};
use tokio_util::sync::CancellationToken;

use crate::data::merges::{FUNCTIONS, script};
use crate::support::Cluster;

fn run(cluster: &Cluster, steps: &str) -> String {
    script(cluster, &format!("{FUNCTIONS}{steps}"))
}

fn name() -> CollectionName {
    "default/c".parse().unwrap()
}

#[test]
fn a_pipe_that_breaks_off_removes_nothing() {
    let steps = "
        lines old 1 1 9 >old; write c old
        ratoon export c - --format jsonl >whole
        head -5 whole | ratoon import - c --format jsonl --replace 2>&1 | grep 'not a whole export'
        head -5 old | write c - --replace 2>&1 | grep 'may be incomplete'
        expect old
        ratoon put c other 1; cat whole | ratoon import - c --format jsonl --replace; expect old
        head -5 old | tee new | write c - --replace --max-removed 4; expect new";
    run(&Cluster::of_one(&[]), steps);
}

#[test]
fn input_that_does_not_mark_its_end_removes_at_most_a_tenth() {
    let steps = r#"
        lines old 1 1 20 >old; write c old; head -17 old >cut; gzip -k cut
        (echo id,v; seq -f %06g,new 17) >cut.csv; tr , '\t' <cut.csv >cut.tsv
        array() { paste -s -d , | sed 's/.*/[&]/'; }
        head -9 cut | array >1.json; tail -8 cut | array >2.json; array <cut >whole.json
        mkdir tree; (cd tree; touch $(seq -f %06g 17))
        refuse() {
          ratoon import $1 c --replace "${@:2}" <cut 2>&1 | grep '3 of 20 records would be removed, the limit is 2'
          expect old
        }
        for input in cut cut.gz cut.csv cut.tsv - '1.json 2.json'; do refuse "$input" --key id; done
        refuse tree; refuse cut.csv --key id --non-atomic; refuse cut --key id --dry-run

        head -18 old >most; write c most --replace; expect most
        for whole in 'cut c --max-removed 3' 'whole.json c' "cut c --digest sha256:$(sha256sum <cut | cut -c -64)"; do
          write c old; ratoon import $whole --key id --replace; expect cut
        done"#;
    run(&Cluster::of_one(&[]), steps);
}

#[test]
fn the_library_and_the_api_remove_at_most_a_tenth_by_default() {
    let cluster = Cluster::of_one(&[]);
    run(&cluster, "lines old 1 1 20 >old; write c old");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = cluster.client(1);
        for mode in [Mode::Atomic, Mode::Batches] {
            let replace = Some(Replacement::default());
            let options = Options { mode, replace, ..Options::default() };
            let source =
                |feed: &mut Feed| feed.put(RecordRef { key: b"k", ..RecordRef::default() });
            let refusal = client.import(&name(), options, source).await.unwrap_err();
            assert_eq!(refusal.code, Code::TooManyRemoved);
        }

        let begin = v1::BeginLoadRequest {
            collection: Some((&name()).into()),
            idle_ms: 600_000,
            replace: Some(Replacement::default()),
            ..Default::default()
        };
        let began_index = client.call(begin).await.unwrap().index;
        let namespace = "default".to_owned();
        let put = v1::loaded_record::Action::Put(v1::PutAction::default());
        let records = vec![v1::LoadedRecord { key: "k".into(), action: Some(put) }];
        let run = v1::LoadRequest {
            namespace: namespace.clone(),
            began_index,
            records,
            ..Default::default()
        };
        client.call(run).await.unwrap();
        let end = v1::EndLoadRequest { namespace, began_index, records: 1, ..Default::default() };
        client.call(end).await.unwrap();
        wait_until_idle(&client).await;
    });
    run(&cluster, "ratoon delete c k; expect old");
}

#[test]
fn no_other_kind_of_partial_input_removes_records() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", server.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut stream, _) = server.accept().unwrap();
        let _request = stream.read(&mut [0; 4_096]).unwrap();
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"id\":1}\n").unwrap();
    });
    let steps = format!(
        "lines old 1 1 9 >old; write c old
        head -5 old | gzip >1.gz; touch 2.gz
        ratoon import 1.gz 2.gz c --key id --replace 2>&1 | grep 'not a whole export or archive'
        ratoon export c whole --format jsonl; head -5 whole >cut
        ratoon import cut c --key key --replace 2>&1 | grep 'not a whole export'
        head -2 old | sed 's/.*/[&]/' | write c - --replace 2>&1 | grep 'may be incomplete'
        NO_PROXY=127.0.0.1 write c {url} --replace 2>&1 | grep 'announces no length'
        expect old"
    );
    run(&Cluster::of_one(&[]), &steps);
}

#[test]
fn a_replacement_refuses_csv_that_ends_within_a_row() {
    let steps = "
        printf 'id,price\\na,15099\\n' >whole; head -c -3 whole >cut; head -c -1 whole >bare
        ratoon import whole c --key id --create
        ratoon import cut c --key id --replace 2>&1 | grep 'may be cut short'
        ratoon get c a | grep 15099
        ratoon import bare c --key id --replace --digest sha256:$(sha256sum <bare | cut -c -64)
        ratoon import bare c --key id 2>&1 | grep 'may be cut short'";
    run(&Cluster::of_one(&[]), steps);
}

#[test]
fn a_revert_says_what_the_chosen_side_has_left_out() {
    let steps = "
        for p in 1 0; do printf 'id,p\\na,%s\\nb,%s\\n' $p $p | ratoon import - c --key id --create; done
        index=$(ratoon log c --json | grep -o '\"index\":[0-9]*' | head -1 | cut -d : -f 2)
        ratoon put c a edited
        ratoon revert default/c@$index --ours --theirs-key typo >out 2>errors
        grep 'left out: 1 conflict' out; grep 'typo has no conflict' errors
        ratoon revert default/c@$index --ours-key a >out 2>errors
        grep 'left out: 1 conflict' out; if grep 'no conflict' errors; then false; fi";
    run(&Cluster::of_one(&[]), steps);
}

#[test]
fn a_directory_that_is_emptied_while_its_import_waits_removes_nothing() {
    let cluster = Cluster::of_one(&[]);
    run(&cluster, "mkdir tree; touch tree/{a,b,c}; ratoon import tree c --create");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _other = runtime.block_on(async {
        cluster
            .client(1)
            .begin_load(&name(), Note::default(), Duration::from_secs(600))
            .await
            .unwrap()
    });
    let steps = "
        ratoon import tree c --replace --max-removed 0 2>errors &
        until grep -qs 'running merge' errors; do kill -0 $!; sleep 0.1; done
        rm tree/{a,b}; ratoon collection cancel c
        wait $! || ratoon scan c --count";
    let printed = run(&cluster, steps);
    assert!(printed.contains("\n3 records"), "{printed}");
}

/// Returns once no load or merge writes to the collection. The client gives up long before an idle timeout.
async fn wait_until_idle(client: &Client) {
    let load = client.begin_load(&name(), Note::default(), Duration::from_secs(1)).await.unwrap();
    load.publish().await.unwrap();
}

#[test]
fn an_import_that_fails_is_cancelled_or_is_dropped_changes_and_holds_nothing() {
    let cluster = Cluster::of_one(&[]);
    cluster.ok(&["collection", "create", "default/c"]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = cluster.client(1);
        // Its source sends one full run, cancels `token`, and then fails as soon as it may.
        let import = async |client: &Client,
                            token: CancellationToken,
                            may_end: CancellationToken| {
            let options = Options { idle_timeout: Duration::from_secs(600), ..Options::default() };
            let source = move |feed: &mut Feed| -> Result<(), Failure> {
                for key in [b"a", b"b"] {
                    feed.put(RecordRef { key, value: &vec![0; 1 << 20], ..RecordRef::default() })?;
                }
                token.cancel();
                tokio::runtime::Handle::current().block_on(may_end.cancelled());
                Err(Failure::new(Code::LocalFault, "the source has failed"))
            };
            client.import(&name(), options, source).await.unwrap_err().code
        };
        let [failing, cancelling, dropping, end] =
            std::array::from_fn(|_| CancellationToken::new());
        let _ends_the_sources = end.clone().drop_guard();

        assert_eq!(import(&client, failing.clone(), failing).await, Code::LocalFault);
        let cancellable = client.cancelled_by(cancelling.clone());
        assert_eq!(import(&cancellable, cancelling, end.clone()).await, Code::Cancelled);
        assert_eq!(
            dropping.run_until_cancelled(import(&client, dropping.clone(), end)).await,
            None
        );
        wait_until_idle(&client).await;
        assert_eq!(client.get(&name(), "a").await, Ok(None));
    });
}

#[test]
fn a_signal_cancels_a_large_merge_and_says_so() {
    let steps = "
        ratoon collection create c; ratoon clone c d; lines new 1 1 200000 >new; write d new
        \"$PROGRAM\" merge d 2>errors &
        until ratoon log --since 1d | grep 'merge clone'; do kill -0 $!; done
        kill $!; wait $! || cat errors
        lines later 1 1 1 >later; write c later; expect later";
    let printed = run(&Cluster::of_one(&[]), steps);
    // A very slow node confirms the cancellation only after the command has exited.
    let says_so = printed.contains("nothing was changed") || printed.contains("not confirmed");
    assert!(says_so, "{printed}");
}

#[test]
fn a_table_with_a_key_of_two_columns_is_imported_and_exported_unchanged() {
    let cluster = Cluster::of_one(&[]);
    let table = "page,category,sort\n7001,Ports,DOCKSIDE\n7001,Towns,\n7002,Ports,\"\nOLD QUAY\"\n";
    std::fs::write(cluster.directory().join("links.csv"), table).unwrap();

    let refused = cluster.script("ratoon import links.csv links --create --key page");
    assert!(refused.stdout.contains("repeat --key"), "{refused:?}");

    script(&cluster, "ratoon import links.csv links --create --key page --key category");
    let keys = script(&cluster, "ratoon scan links --keys-only");
    assert_eq!(keys, "7001/Ports\n7001/Towns\n7002/Ports\n");
    script(&cluster, "ratoon export links out.csv; cmp links.csv out.csv");
}

#[test]
fn an_object_of_records_is_imported_as_the_hint_says() {
    let cluster = Cluster::of_one(&[]);
    let object = r#"{"AD": {"iso": "AD", "name": "Andorra"}, "AE": {"iso": "AE"}}"#;
    std::fs::write(cluster.directory().join("countries.json"), object).unwrap();

    let refused = cluster.script("ratoon import countries.json countries --create --key iso");
    assert!(refused.stdout.contains("use --object instead of --key"), "{refused:?}");

    script(&cluster, "ratoon import countries.json countries --create --object");
    assert_eq!(script(&cluster, "ratoon get countries AD"), r#"{"iso":"AD","name":"Andorra"}"#);
}
