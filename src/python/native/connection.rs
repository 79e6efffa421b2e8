//! The calls of a client.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures::stream;
use parking_lot::Mutex;
use prost::Message;
use prost_reflect::DynamicMessage;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use ratoon_api::diff::CollectionChanges;
use ratoon_api::rpc::METHODS;
use ratoon_api::types::{Code, MergeOptions, parse_watch_cursor};
use ratoon_client::import::Options;
use ratoon_client::{
    Client, CollectionName, Consistency, Failure, File, HistoryOptions, KeyBounds, Name, Profile,
    RestoreOptions, ScanOptions, ScanShow, Scope, WatchOptions, v1,
};

use crate::call::Call;
use crate::data::{
    Data, MergeArgument, NoteArgument, RevisionArgument, WriteArgument, differences, exception,
};
use crate::handles::{Items, Lock, Reader, Writer};
use crate::load::{self, Input, ReplacementArgument};
use crate::messages::{dictionary_of, message_from};
use crate::process::{ProcessLocal, runtime};
use crate::watch;

#[pyclass(frozen, module = "ratoon._native")]
pub struct Connection {
    profile_path: PathBuf,
    timeout: Duration,
    consistency: Consistency,
    client: Mutex<ProcessLocal<Client>>,
}

/// Where a watch starts: a revision, the index of the last handled event, and a cursor. Each one
/// that is present overrides those before it.
type WatchStart = (RevisionArgument, Option<u64>, Option<String>);

/// `Diff` of `ratoon/_types.py`.
#[derive(FromPyObject)]
struct DiffArgument {
    base: Option<(String, RevisionArgument)>,
    revert: u64,
    restore: Option<RevisionArgument>,
    keys_only: bool,
}

/// The keys of a scan: prefix, start and end.
#[derive(FromPyObject)]
struct Bounds(Vec<u8>, Vec<u8>, Vec<u8>);

impl Bounds {
    fn options(self, revision: &RevisionArgument) -> Result<ScanOptions, Failure> {
        let prefix = self.0.into();
        let start = self.1.into();
        let end = self.2.into();
        Ok(ScanOptions {
            prefix,
            start,
            end,
            revision: revision.parse()?,
            ..ScanOptions::default()
        })
    }
}

fn connect(
    profile_path: &std::path::Path,
    timeout: Duration,
    consistency: Consistency,
) -> Result<ProcessLocal<Client>, Failure> {
    let _entered = runtime().enter();
    let options =
        ratoon_client::ClientOptions { timeout, outage_timeout: timeout, ..Default::default() };
    let client = Client::connect_with(&Profile::read(profile_path)?, options)?;
    Ok(ProcessLocal::new(client.with_consistency(consistency)))
}

fn namespace(text: &str) -> Result<Name, Failure> {
    Name::parse("namespace", text)
}

/// Returns the clone of a merge, and the options with its direction: the target may be a clone of
/// `from`, instead of its source.
async fn directed(
    client: &Client,
    from: Scope,
    options: MergeOptions,
) -> Result<(Scope, MergeOptions), Failure> {
    let Some(target) = options.target.clone() else { return Ok((from, options)) };
    let source = match target.collection() {
        Some(name) => {
            let collection = client.describe_without_recount(&name).await?.collection;
            collection.and_then(|it| it.origin?.name).map(|source| source.to_string())
        }
        None => {
            let mut namespaces = client.list_namespaces().await?.into_iter();
            namespaces.find(|it| it.name == target.namespace.as_str()).and_then(|it| it.source)
        }
    };

    if source == Some(from.to_string()) {
        return Ok((target, MergeOptions { update: true, ..options }));
    }
    Ok((from, options))
}

impl Connection {
    /// Returns the client of this process. In a child of `fork`, it reconnects first, so that the
    /// child gets its own connections and sessions.
    fn client(&self) -> Result<Client, Failure> {
        let mut client = self.client.lock();
        if client.get().is_err() {
            *client = connect(&self.profile_path, self.timeout, self.consistency)?;
        }
        client.get().cloned()
    }

    fn work<Done: Into<Data>, Work>(
        &self,
        work: impl FnOnce(Client) -> Work + Send + 'static,
    ) -> Call
    where
        Work: Future<Output = Result<Done, Failure>> + Send,
    {
        let client = self.client();
        Call::new(async move { work(client?).await })
    }

    fn call_on<Done: Into<Data>, Work>(
        &self,
        collection: &str,
        work: impl FnOnce(Client, CollectionName) -> Work + Send + 'static,
    ) -> Call
    where
        Work: Future<Output = Result<Done, Failure>> + Send,
    {
        let name = collection.parse::<CollectionName>();
        self.work(move |client| async move { work(client, name?).await })
    }

    fn call_in<Done: Into<Data>, Work>(
        &self,
        scope: &str,
        work: impl FnOnce(Client, Scope) -> Work + Send + 'static,
    ) -> Call
    where
        Work: Future<Output = Result<Done, Failure>> + Send,
    {
        let scope = scope.parse();
        self.work(move |client| async move { work(client, scope?).await })
    }
}

#[pymethods]
impl Connection {
    /// Connects to a cluster. `profile` is a name, or the path of a file if it contains a slash or
    /// ends with `.toml`. Without `stale_min_index`, reads are linearizable.
    #[new]
    fn new(
        py: Python<'_>,
        profile: &str,
        config_directory: Option<PathBuf>,
        timeout_ms: u64,
        stale_min_index: Option<u64>,
    ) -> PyResult<Connection> {
        let open = || {
            let profile_path = if profile.contains('/') || profile.ends_with(".toml") {
                PathBuf::from(profile)
            } else {
                Profile::locate(
                    &config_directory.map_or_else(Profile::config_directory, Ok)?,
                    profile,
                )?
            };
            ratoon_api::parse::require_local(&profile_path).map_err(|problem| {
                Failure::new(Code::InvalidArgument, format!("{profile}: {problem}"))
            })?;
            // The process may change its directory before it forks.
            let profile_path = std::path::absolute(&profile_path).unwrap_or(profile_path);

            let timeout = Duration::from_millis(timeout_ms);
            let consistency = stale_min_index
                .map_or(Consistency::Linearizable, |min_index| Consistency::Stale { min_index });
            Ok(Connection {
                client: Mutex::new(connect(&profile_path, timeout, consistency)?),
                profile_path,
                timeout,
                consistency,
            })
        };

        open().map_err(|failure| exception(py, &failure))
    }

    fn profile_path(&self) -> PathBuf {
        self.profile_path.clone()
    }

    /// Calls the unary method with this name. The request and the response are dictionaries.
    fn call(&self, name: &str, request: &Bound<'_, PyAny>) -> PyResult<Call> {
        let method = METHODS.iter().find(|method| method.name == name && method.is_unary());
        let method = method.ok_or_else(|| PyValueError::new_err("there is no such method"))?;
        let request = message_from(method.descriptor().input(), request)?.encode_to_vec();
        Ok(self.work(move |client| async move {
            let response = client.call_encoded(method, request).await?;
            let response = DynamicMessage::decode(method.descriptor().output(), response)
                .map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
            Ok(Data::Object(Box::new(move |py| dictionary_of(py, &response))))
        }))
    }

    fn get(&self, collection: &str, key: Vec<u8>, at: RevisionArgument) -> Call {
        self.call_on(collection, move |client, name| async move {
            client.get_at(&name, key, &at.parse()?).await
        })
    }

    fn write(&self, writes: Vec<WriteArgument>) -> Call {
        let writes: Result<Vec<_>, _> = writes.into_iter().map(WriteArgument::parse).collect();
        self.work(move |client| async move { client.write(writes?).await })
    }

    fn load(
        &self,
        collection: &str,
        input: &Input,
        replace: Option<ReplacementArgument>,
        note: NoteArgument,
    ) -> Call {
        let sorter = input.take();
        self.call_on(collection, move |client, name| async move {
            let replace = replace.map(ReplacementArgument::parse).transpose()?;
            let options = Options { replace, note: note.into(), ..Options::default() };
            load::import(client, name, options, sorter).await
        })
    }

    fn scan(
        &self,
        collection: &str,
        at: RevisionArgument,
        bounds: Bounds,
        limit: u32,
        reverse: bool,
        keys_only: bool,
    ) -> Call {
        self.call_on(collection, move |client, name| async move {
            let show = if keys_only { ScanShow::Keys } else { ScanShow::Records };
            Ok(Items::of(
                client.scan(&name, ScanOptions { limit, reverse, show, ..bounds.options(&at)? }),
            ))
        })
    }

    fn count(&self, collection: &str, at: RevisionArgument, bounds: Bounds) -> Call {
        self.call_on(collection, move |client, name| async move {
            let mut pages = client
                .scan_pages(&name, ScanOptions { show: ScanShow::Count, ..bounds.options(&at)? });
            let mut count = 0_u64;
            while let Some(page) = pages.next(u64::MAX).await? {
                count = count.saturating_add(page.count);
            }
            Ok(count)
        })
    }

    fn versions(
        &self,
        collection: &str,
        key: Vec<u8>,
        at: RevisionArgument,
        keys_only: bool,
    ) -> Call {
        self.call_on(collection, move |client, name| async move {
            let options = HistoryOptions {
                key: key.into(),
                revision: at.parse()?,
                keys_only,
                ..HistoryOptions::default()
            };
            Ok(Items::of(client.history(&name, options)))
        })
    }

    /// Starts a watch. It has begun when the call returns, and from then on survives every outage.
    fn watch(
        &self,
        collection: &str,
        start: WatchStart,
        prefix: Vec<u8>,
        with_content: bool,
        with_previous: bool,
        latest: bool,
    ) -> Call {
        self.call_on(collection, move |client, name| async move {
            let (from, last_index, cursor) = start;
            let scope = Scope::from(&name);
            let mut options = WatchOptions {
                from: from.parse()?,
                prefix: prefix.into(),
                with_content,
                with_previous,
                latest,
                ..WatchOptions::default()
            };
            if let Some(cursor) = cursor {
                options.cursor = parse_watch_cursor(&cursor)?;
            } else if let Some(index) = last_index {
                options.from = watch::resumption(&client, &scope, &options, index).await?;
            }
            watch::start(&client, &scope, options).await
        })
    }

    fn lock(&self, collection: &str, key: Vec<u8>, ttl_ms: u64, waits: bool) -> Call {
        self.call_on(collection, move |client, name| async move {
            let ttl = Duration::from_millis(ttl_ms);
            let lock = if waits {
                Some(client.lock(&name, key, ttl).await?)
            } else {
                client.try_lock(&name, key, ttl).await?
            };
            Ok(lock.map(Lock::of))
        })
    }

    fn locks(&self, scope: &str) -> Call {
        self.call_in(scope, move |client, scope| async move { client.list_locks(&scope).await })
    }

    fn open_reader(&self, collection: &str, key: Vec<u8>, at: RevisionArgument) -> Call {
        self.call_on(collection, move |client, name| async move {
            let revision = at.parse()?;
            let record = client.get_at(&name, key, &revision).await?;
            record
                .map(|record| client.read_file(&name, &record, &revision).map(Reader::of))
                .transpose()
        })
    }

    fn open_writer(
        &self,
        collection: &str,
        content_type: String,
        metadata: BTreeMap<String, String>,
    ) -> Call {
        self.call_on(collection, move |client, name| async move {
            // A wrong name must fail before the upload.
            let now_unix_ms = client.describe_without_recount(&name).await?.now_unix_ms;
            let attributes =
                File { content_type, metadata, modified_unix_ms: now_unix_ms, ..File::default() };
            Ok(Writer::start(client, name.namespace, attributes))
        })
    }

    fn collections(&self, name: String) -> Call {
        self.work(move |client| async move {
            let listed = client.list_collections(Some(&namespace(&name)?)).await?;
            Ok(listed.into_iter().map(|collection| collection.name).collect::<Vec<_>>())
        })
    }

    fn log(&self, scope: &str) -> Call {
        self.call_in(scope, move |client, scope| async move {
            Ok(Items::of_pages(stream::try_unfold(Some(0), move |before| {
                let client = client.clone();
                let scope = scope.clone();
                async move {
                    let Some(before) = before else { return Ok(None) };
                    let scope = scope.to_string();
                    let page =
                        client.call(v1::LogRequest { scope, before, consistency: None }).await?;
                    Ok(Some((page.entries, (page.next > 0).then_some(page.next))))
                }
            })))
        })
    }

    fn diff(&self, scope: &str, of: DiffArgument, merge: MergeArgument, prefix: Vec<u8>) -> Call {
        self.call_in(scope, move |client, scope| async move {
            let DiffArgument { base, revert, restore, keys_only } = of;
            let options = merge.parse()?;
            let diff = if let Some((base, at)) = base {
                let base = (base.parse::<Scope>()?, &at.parse()?);
                client.diff(base, (scope, &options.revision), keys_only)
            } else if let Some(at) = restore {
                client.diff_of_restore(&scope, &at.parse()?.into(), keys_only)
            } else if revert > 0 {
                client.diff_of_revert(&scope, revert, &options.rules, keys_only)
            } else {
                client.diff_of_merge(scope, &options, keys_only)
            };

            let state = (diff.within(&KeyBounds::of_prefix(prefix)), CollectionChanges::default());
            Ok(Items::of_pages(stream::try_unfold(state, |(mut diff, mut changes)| async move {
                let Some(page) = diff.next().await? else { return Ok(None) };
                let change = changes.in_page(&page);
                Ok(Some((differences(page, change), (diff, changes))))
            })))
        })
    }

    fn merge(&self, scope: &str, merge: MergeArgument) -> Call {
        self.call_in(scope, move |client, scope| async move {
            let (clone, options) = directed(&client, scope, merge.parse()?).await?;
            Ok(client.merge(clone, options).await?.changed)
        })
    }

    fn revert(&self, scope: &str, index: u64, merge: MergeArgument) -> Call {
        self.call_in(scope, move |client, scope| async move {
            let options = merge.parse()?;
            Ok(client.revert(&scope, index, &options.rules, options.note).await?.changed)
        })
    }

    fn restore(
        &self,
        scope: &str,
        at: RevisionArgument,
        prefix: Vec<u8>,
        note: NoteArgument,
    ) -> Call {
        self.call_in(scope, move |client, scope| async move {
            let bounds = KeyBounds::of_prefix(prefix);
            let options = RestoreOptions { bounds, note: note.into(), ..at.parse()?.into() };
            Ok(client.restore(scope, options).await?.changed)
        })
    }
}
