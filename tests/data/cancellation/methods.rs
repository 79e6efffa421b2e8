//! A trial for each asynchronous method of the client library, and for each unary method of the API.

use std::time::Duration;

use futures::StreamExt;
use ratoon_api::files::{Chunk, Meter};
use ratoon_api::rpc::Effect;
use ratoon_api::testing::example;

use super::*;

/// The name of a method, and a function that cancels one call of it.
pub type Method = (&'static str, fn(&Trial) -> LocalBoxFuture<'_, ()>);

const LOAD_IDLE: Duration = Duration::from_secs(2);
const NO_NODE: NodeId = NodeId(99);
const NO_TOKEN: TokenId = TokenId([0; 8]);

/// Methods of `Client` that need no preparation, and only the checks of every trial.
macro_rules! calls {
    ($trial:ident: $($method:ident $arguments:tt;)*) => {
        vec![$((concat!("Client::", stringify!($method)), |$trial| Box::pin(async {
            $trial.cancel_boxed($trial.client.$method $arguments.map(drop).boxed_local()).await;
        }))),*]
    };
}

pub fn all() -> Vec<Method> {
    [records_and_files(), streams_and_handles(), collections_and_changes(), administration()]
        .concat()
}

/// The unary methods of the API, named by their paths.
pub fn of_api() -> impl Iterator<Item = Method> {
    let run: fn(&Trial) -> LocalBoxFuture<'_, ()> = |trial| {
        let method = METHODS.iter().find(|method| method.path == trial.method).unwrap();
        Box::pin(call_example(trial, method))
    };
    METHODS.iter().filter(|method| method.is_unary()).map(move |method| (method.path, run))
}

async fn call_example(trial: &Trial, method: &'static rpc::Method) {
    let request = example(&method.descriptor().input(), trial.namespace.as_str()).encode_to_vec();
    trial.cancel(trial.client.call_encoded(method, request)).await;
    // All reads take the same path through the client, and `Client::call` tries each of its polls.
    if method.effect == Effect::Read {
        trial.has_finished.set(true);
    }
}

fn records_and_files() -> Vec<Method> {
    calls! { trial:
        get(&trial.items, "k");
        get_at(&trial.items, "k", &Revision::Now);
        put(&trial.items, "k", "0");
        patch(&trial.items, "k", "{}");
        increment(&trial.items, "k", 1);
        delete(&trial.items, "k");
        delete_range(&DeleteRange { collection: trial.items.clone(), start: "a".into(), end: "z".into() });
        delete_all(&trial.items);
        write([Write::put(&trial.items, "k", "0"), Write::delete(&trial.clone, "k")]);
        lock(&trial.items, "lock", HOUR);
        try_lock(&trial.items, "lock", HOUR);
        put_file(&trial.items, "k", content_stream());
        upload_file(&trial.namespace, File::default(), content_stream());
        get_file(&trial.items, "k");
        copy_of_file(&shared("files"), "file", &Revision::Now);
        file_storage();
        check_packs();
    }
}

fn collections_and_changes() -> Vec<Method> {
    calls! { trial:
        create_namespace(&name("new"));
        drop_namespace(&trial.namespace);
        list_namespaces();
        create_collection(&trial.vacant);
        configure_collection(&trial.items, &SettingsChange { history_ms: Some(60_000), ..Default::default() });
        drop_collection(&trial.clone);
        list_collections(Some(&trial.namespace));
        describe_collection(&trial.items);
        clone_collection(&cloning(&trial.items, &trial.vacant));
        create_tag(&CreateTag { collection: trial.items.clone(), tag: name("v2"), revision: Revision::Now });
        drop_tag(&trial.items, &name("v1"));
        list_tags(&trial.items);
        open_watch(&(&trial.items).into(), &name("watch"), false, None);
        advance_watch(&(&trial.items).into(), &name("watch"), 1);
        drop_watch(&trial.namespace, &name("none"));
        list_locks(&(&trial.items).into());
        log(Some(&(&trial.items).into()), 0);
        begin_load(&trial.items, Note::default(), LOAD_IDLE);
        import(&trial.items, import::Options { idle_timeout: LOAD_IDLE, ..Default::default() }, |feed| feed.keep(b"k"));
        merge(&trial.clone, OnConflict::Theirs);
        revert(&(&trial.items).into(), 1, &Default::default(), Note::default());
        restore(&trial.items, Revision::Tag(name("v1")));
    }
}

/// A request that would harm the cluster is invalid, or names what does not exist.
fn administration() -> Vec<Method> {
    calls! { trial:
        call(v1::ListNodesRequest {});
        status(true);
        list_nodes();
        create_token(Duration::from_secs(1), true, "");
        revoke_token(NO_TOKEN);
        join(Default::default());
        announce_take_over(Default::default());
        create_client(&name("none"), &Grants::default(), &[]);
        list_clients();
        create_access_token(&name("none"), Duration::from_secs(1));
        create_s3_key(&name("none"));
        renew_certificate();
        remove_node(NO_NODE);
        transfer_leader(NO_NODE);
        digest();
        list_snapshots();
        create_snapshot();
        verify_snapshot(SnapshotId::of(b"none"));
        compact_log();
        list_transfers();
        list_backups();
        set_remote(&name("far"), &trial.direct.profile(), true);
        list_remotes();
        start_replication(Default::default());
        change_replication(&(&trial.vacant).into(), ReplicationAction::Fence);
        replication(&(&trial.items).into());
        push(Default::default(), |_replication| ());
        poll_push(&(&trial.items).into(), None);
        heartbeat(Default::default());
    }
}

#[rustfmt::skip]
fn streams_and_handles() -> Vec<Method> {
    vec![
        ("Client::call_encoded", |trial| Box::pin(call_example(trial, v1::PutRequest::METHOD))),
        ("Client::scan", |trial| Box::pin(stream(trial, trial.client.scan(&shared("large"), Default::default())))),
        ("Client::multi_get", |trial| Box::pin(stream(trial, trial.client.multi_get(&shared("large"), large_keys(), &Revision::Now)))),
        ("Client::multi_get_digests", |trial| Box::pin(stream(trial, trial.client.multi_get_digests(&trial.items, ["k".into()], &Revision::Now)))),
        ("Client::history", |trial| Box::pin(stream(trial, trial.client.history(&trial.items, HistoryOptions { key: "k".into(), ..Default::default() })))),
        ("Client::put", |trial| Box::pin(grouped_put(trial))),
        ("Pages::next", |trial| Box::pin(next_page(trial))),
        ("Pages::close", |trial| Box::pin(close_pages(trial))),
        ("Diff::next", |trial| Box::pin(next_of_diff(trial))),
        ("Watch::next", |trial| Box::pin(next_of_watch(trial))),
        ("Download::next", |trial| Box::pin(download(trial))),
        ("Download::next_chunks", |trial| Box::pin(download_chunks(trial))),
        ("FileWriter::write", |trial| Box::pin(write_file(trial))),
        ("FileWriter::finish", |trial| Box::pin(finish_file(trial))),
        ("Upload::add", |trial| Box::pin(add_chunks(trial))),
        ("Upload::flush", |trial| Box::pin(flush(trial))),
        ("Upload::copy", |trial| Box::pin(copy(trial))),
        ("Lock::release", |trial| Box::pin(release(trial))),
        ("Lock::lost", |trial| Box::pin(lost(trial))),
        ("Load::write", |trial| Box::pin(write_to_load(trial))),
        ("Load::write_run", |trial| Box::pin(write_run(trial))),
        ("Load::publish", |trial| Box::pin(publish(trial))),
        ("Load::cancel", |trial| Box::pin(cancel_load(trial))),
        ("PageReader::read", |trial| Box::pin(read_pages(trial))),
        ("PageWriter::write", |trial| Box::pin(write_pages(trial))),
    ]
}

fn large_keys() -> Vec<Bytes> {
    (0..LARGE_RECORDS).map(|key| key.to_string().into()).collect()
}

async fn stream(trial: &Trial, items: impl Stream) {
    trial.cancel(items.count()).await;
}

async fn grouped_put(trial: &Trial) {
    let put_all = |collection| {
        futures::future::join_all(["a", "b", "k"].map(|key| trial.client.put(collection, key, "0")))
    };
    // Opens the sessions.
    put_all(&trial.clone).await;
    trial.cancel(put_all(&trial.items)).await;
}

async fn next_page(trial: &Trial) {
    let mut pages = trial.client.scan_pages(&shared("large"), ScanOptions::default());
    let mut records = 0;
    let mut read = async || {
        while let Some(page) = pages.next(u64::MAX).await.unwrap() {
            records += page.records.len();
        }
    };
    trial.cancel(read()).await;
    read().await;
    assert_eq!(records, LARGE_RECORDS);
}

async fn close_pages(trial: &Trial) {
    let mut pages = trial.client.scan_pages(&shared("large"), ScanOptions::default());
    pages.next(u64::MAX).await.unwrap();
    trial.cancel(pages.close()).await;
}

async fn next_of_diff(trial: &Trial) {
    let mut diff = trial.client.diff(
        (&shared("empty"), &Revision::Now),
        (&shared("large"), &Revision::Now),
        true,
    );
    let mut differences = 0;
    let mut read = async || {
        while let Some(page) = diff.next().await.unwrap() {
            differences += page.differences.len();
        }
    };
    trial.cancel(read()).await;
    read().await;
    assert_eq!(differences, LARGE_RECORDS);
}

async fn next_of_watch(trial: &Trial) {
    let version = trial.client.put(&trial.items, "watched", "").await.unwrap();
    let options = WatchOptions { from: Revision::Index(version - 1), ..Default::default() };
    let mut watch = trial.client.watch(&(&trial.items).into(), options);
    let mut events = Vec::new();
    let mut read = async || {
        while events.is_empty() {
            events = watch.next().await.unwrap().events;
        }
    };
    trial.cancel(read()).await;
    read().await;
    assert_eq!(events[0].index, version);
}

async fn download(trial: &Trial) {
    let mut download = trial.client.get_file(&shared("files"), "file").await.unwrap().unwrap();
    let mut bytes = Vec::new();
    let mut read = async || {
        while let Some(data) = download.next().await.unwrap() {
            bytes.extend(data);
        }
    };
    trial.cancel(read()).await;
    read().await;
    assert_eq!(download.file.blake3, blake3::hash(&bytes).as_bytes()[..]);
}

async fn download_chunks(trial: &Trial) {
    let mut download = trial.client.get_file(&shared("files"), "file").await.unwrap().unwrap();
    let mut chunks = Vec::new();
    let mut read = async || {
        while let Some(next) = download.next_chunks().await.unwrap() {
            chunks.extend(next.into_iter().map(|chunk| chunk.reference));
        }
    };
    trial.cancel(read()).await;
    read().await;
    assert!(download.file.chunks.iter().all(|chunk| chunks.contains(chunk)));
}

/// Its chunks are so small that a write must wait for the node.
fn slow_upload(trial: &Trial) -> Upload {
    let mut upload = trial.client.upload(&trial.namespace);
    upload.chunk_bytes = 1_024;
    upload
}

async fn write_file(trial: &Trial) {
    let mut upload = slow_upload(trial);
    let mut writer = FileWriter::default();
    let written = trial.cancel(writer.write(&mut upload, &content())).await;
    assert_eq!(writer.finish(&mut upload, File::default()).await.is_ok(), written.is_some());
}

async fn finish_file(trial: &Trial) {
    let mut upload = slow_upload(trial);
    let mut writer = FileWriter::default();
    writer.write(&mut upload, &content()).await.unwrap();
    trial.cancel(writer.finish(&mut upload, File::default())).await;
}

async fn add_chunks(trial: &Trial) {
    let mut upload = slow_upload(trial);
    let adding = async {
        for piece in content().chunks(upload.chunk_bytes) {
            let is_list = false;
            upload.add(Chunk::new(Bytes::copy_from_slice(piece), is_list).unwrap()).await.unwrap();
        }
    };
    let added = trial.cancel(adding).await;
    assert_eq!(upload.flush().await.is_ok(), added.is_some());
}

async fn flush(trial: &Trial) {
    let mut upload = trial.client.upload(&trial.namespace);
    let mut writer = FileWriter::default();
    writer.write(&mut upload, &content()).await.unwrap();
    writer.finish(&mut upload, File::default()).await.unwrap();
    let flushed = trial.cancel(upload.flush()).await;
    assert_eq!(upload.flush().await.is_ok(), flushed.is_some());
}

async fn copy(trial: &Trial) {
    let file = trial.client.get_file(&shared("files"), "file").await.unwrap().unwrap().file;
    let source = RemoteChunks::new(&trial.client, &name("default"), 0, Meter::default());
    trial.cancel(trial.client.upload(&trial.namespace).copy(&source, &file.chunks)).await;
}

async fn release(trial: &Trial) {
    let lock = trial.client.lock(&trial.items, "lock", HOUR).await.unwrap();
    trial.cancel(lock.release()).await;
    // The lock is free although it has not been dropped.
    trial.wait_until_nothing_is_held().await;
    assert!(lock.is_lost());
}

async fn lost(trial: &Trial) {
    let lock = trial.client.lock(&trial.items, "lock", HOUR).await.unwrap();
    trial.cancel(timeout(TRANSIT, lock.lost())).await;
    assert!(!lock.is_lost());
}

async fn load(trial: &Trial) -> Load {
    trial.client.begin_load(&trial.items, Note::default(), LOAD_IDLE).await.unwrap()
}

async fn write_to_load(trial: &Trial) {
    trial.cancel(load(trial).await.write(vec![("k".into(), Action::Delete)])).await;
}

async fn write_run(trial: &Trial) {
    trial.cancel(load(trial).await.write_run(Run::default())).await;
}

async fn publish(trial: &Trial) {
    let load = load(trial).await;
    load.write(vec![("k".into(), Action::Delete)]).await.unwrap();
    trial.cancel(load.publish()).await;
}

async fn cancel_load(trial: &Trial) {
    trial.cancel(load(trial).await.cancel()).await;
}

async fn read_pages(trial: &Trial) {
    let mut reader = PageReader::new(&trial.client, Meter::default());
    trial.cancel(reader.read(Default::default())).await;
}

async fn write_pages(trial: &Trial) {
    let writer = PageWriter::new(&trial.client, &(&trial.vacant).into(), 0, Meter::default());
    trial.cancel(writer.write(1, "pages".into(), false)).await;
}
