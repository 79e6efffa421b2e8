//! Requests that a script builds from an unset variable, or that name the wrong thing.

use ratoon_api::v1;
use ratoon_client::{Code, CollectionName, DeleteRange};

use crate::data::merges::script;
use crate::support::Cluster;

/// A node with the records `a` and `keep` in `default/c`.
fn filled() -> Cluster {
    let cluster = Cluster::of_one(&[]);
    script(&cluster, "ratoon collection create c; ratoon put c a 1; ratoon put c keep 1");
    cluster
}

fn keys(cluster: &Cluster) -> String {
    script(cluster, "ratoon scan c --keys-only")
}

#[test]
fn only_an_explicit_field_empties_a_collection() {
    let cluster = filled();
    let collection: CollectionName = "default/c".parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(async { cluster.client(1) });
    let request = |start: &'static [u8], end: &'static [u8], all| v1::DeleteRangeRequest {
        collection: Some((&collection).into()),
        start: start.into(),
        end: end.into(),
        all,
        session: None,
    };

    for request in [
        request(b"", b"", false),
        request(b"\0", b"", false),
        request(b"", b"\xff\xff", false),
        request(b"", b"~", false),
        request(b"", "\u{10ffff}".as_bytes(), false),
        request(b"a", b"b", true),
    ] {
        let refusal = runtime.block_on(client.call(request)).unwrap_err();
        assert_eq!(refusal.code, Code::InvalidArgument);
        assert!(refusal.message.contains("`all`"), "{refusal:?}");
    }
    let unbounded =
        DeleteRange { collection: collection.clone(), start: "".into(), end: "".into() };
    let refusal = runtime.block_on(client.delete_range(&unbounded)).unwrap_err();
    assert_eq!(refusal.code, Code::InvalidArgument);
    for command in [
        "delete c --prefix ''",
        "delete c --range '' '~'",
        "delete c --range 00 '' --key-hex",
        "delete c keep --if-version ''",
        "import - c --key id --replace --prefix '' <<<'[{\"id\":1}]'",
    ] {
        assert_eq!(cluster.script(&format!("ratoon {command}")).code, Some(2), "{command}");
    }
    assert_eq!(keys(&cluster), "a\nkeep\n");

    runtime.block_on(client.call(request(b"", b"b", false))).unwrap();
    assert_eq!(keys(&cluster), "keep\n");
    runtime.block_on(client.call(request(b"", b"", true))).unwrap();
    assert_eq!(keys(&cluster), "");
}

#[test]
fn a_null_or_empty_guard_is_refused_over_http() {
    let cluster = filled();
    script(&cluster, "ratoon clone c d; ratoon delete d keep");
    let token = cluster.ok(&["client", "token", "create", "admin"])["token"].clone();
    let curl = format!(
        "curl -s -o /dev/null -w '%{{http_code}}' --noproxy '*' -H 'Authorization: Bearer {}' {}",
        token.as_str().unwrap(),
        cluster.node(1).addresses.http
    );
    let c = r#""collection": {"namespace": "default", "name": "c"}"#;
    let write = |op: &str, field: &str| {
        format!(r#"{{"op": "{op}", "collection": "default/c", "key": "keep"{field}}}"#)
    };
    let batch = |write: String| format!(r#"/v1/batch -d '{{"writes": [{write}]}}'"#);
    let connect = |method: &str, fields: &str| format!("/ratoon.v1.{method} -d '{{{fields}}}'");
    let delete = |field| connect("Records/Delete", &format!(r#"{c}, "key": "a2VlcA==", {field}"#));

    for request in [
        batch(write("delete", r#", "if_version": null"#)),
        batch(write("delete", r#", "if_exists": null"#)),
        batch(write("check", "")),
        "/v1/records/default/c/keep -X DELETE -H 'If-Match;'".to_owned(),
        "/v1/records/default/c/keep -X DELETE -H 'If-None-Match;'".to_owned(),
        "/v1/locks/default/c/keep?fence= -X DELETE".to_owned(),
        delete(r#""condition": null"#),
        delete(r#""condition": {"version": null}"#),
        connect("Records/DeleteRange", c),
        connect("Records/DeleteRange", &format!(r#"{c}, "start": "", "end": """#)),
        connect("Records/DeleteRange", &format!(r#"{c}, "start": "YQ==", "end": null"#)),
        connect("Changes/Merge", r#""clone": "default/d", "ifUnchangedSince": null"#),
        connect("Changes/Merge", r#""clone": "default/d", "revision": null"#),
    ] {
        assert_eq!(script(&cluster, &format!("{curl}{request}")), "400", "{request}");
    }
    assert_eq!(keys(&cluster), "a\nkeep\n");

    let all = connect("Records/DeleteRange", &format!(r#"{c}, "all": true"#));
    assert_eq!(script(&cluster, &format!("{curl}{all}")), "200");
    assert_eq!(keys(&cluster), "");
}

#[test]
fn a_restore_after_two_drops_offers_the_revision_with_the_records() {
    let cluster = filled();
    script(
        &cluster,
        "ratoon collection drop c; ratoon collection create c; ratoon collection drop c",
    );

    let previewed = cluster.script("ratoon restore c --dry-run");
    let refused = cluster.script("ratoon restore c");
    assert_eq!((refused.code, &refused.stdout), (Some(1), &previewed.stdout));

    let (before, _) = refused.stdout.split_once(" (2 records)").unwrap();
    let (_, revision) = before.rsplit_once(' ').unwrap();
    script(&cluster, &format!("ratoon restore {revision}"));
    assert_eq!(keys(&cluster), "a\nkeep\n");
}

#[test]
fn a_key_is_not_restored_from_a_revision_that_lacks_it() {
    let cluster = filled();
    let steps = "
        ratoon tag create c with; ratoon delete c a; ratoon tag create c without
        ratoon put c a 2; ratoon delete c a";
    script(&cluster, steps);

    for keys in ["a", "--prefix a"] {
        let refused = cluster.script(&format!("ratoon restore c@without {keys}"));
        assert!(
            refused.code == Some(1) && refused.stdout.contains("no such record"),
            "{refused:?}"
        );
    }
    script(
        &cluster,
        "ratoon restore c@with a; ratoon restore c@with a; test $(ratoon get c a) = 1",
    );
}
