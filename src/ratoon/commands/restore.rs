//! `restore --from`: copies a part of a backup into a running cluster.
//!
//! 1. Rebuild the state of a restore point in a temporary directory.
//! 2. Push the wanted collections to a *staging* namespace. A tag can only name content that its
//!    collection has had, so each collection gets the content of its tags first, one after the other.
//! 3. Restore the target from that copy, in one atomic change.
//! 4. Purge the staging namespace.
//!
//! Readers of the target see nothing before step 3. The name of the staging namespace follows from the
//! command and the restore point, so the same command continues with what an earlier one has pushed.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use ratoon_cli::address;
use ratoon_cli::backup::read_key;
use ratoon_cli::context::Context;
use ratoon_cli::failure::CliError;
use ratoon_cli::progress::Progress;
use ratoon_cli::restore::{BackupPart, Restore};
use ratoon_client::Client;
use ratoon_core::FEATURES;
use ratoon_core::features::backups::{self, RestoredChunks};
use ratoon_core::features::files::ChunkSource;
use ratoon_core::features::mirrors::messages::{Page, PageRequest};
use ratoon_core::features::mirrors::{self, Push, PushSource};
use ratoon_core::host::{Clock, Remote};
use ratoon_core::store::read::{self, describe};
use ratoon_model::kv::View;
use ratoon_model::proto::v1::{self, ConfigureNamespaceRequest, StartReplicationRequest};
use ratoon_model::types::{
    ClusterTime, Code, CollectionName, Failure, Index, KeyBounds, Name, Note, Now,
    ReplicationAction, Retry, Revision, Scope, UnixTime, Write,
};
use ratoon_node::ClientRemote;
use serde_json::json;

use super::backups::{Restored, span_of_points, with_state};
use super::losses::{losses_json, losses_text};
use crate::service::BackupReader;

/// The number of consecutive failed rounds after which a push gives up.
const FAILURES_MAX: u32 = 30;
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

pub async fn run(
    context: &Context,
    mut restore: Restore,
    part: BackupPart,
) -> Result<(), CliError> {
    let reports = context.client_of(restore.cluster.as_deref())?;
    // Find out that the cluster is down before the backup is read, which may take hours.
    reports.list_namespaces().await?;
    let client = context.patient(&reports);

    let staging = Staging::of(&client, &part, &restore, context.global.dry_run);
    let key = read_key(&part.backup.key_file)?;
    // A refusal waits until the copy is complete, so that the same command can continue with it.
    let mut tags_checked = Ok(());
    let mut cluster = None;
    let with_tags = restore.options.bounds == KeyBounds::default();
    let push = async |plan: &backups::Restore, view: Arc<dyn View>, bar: &Progress| {
        cluster = Some(read::cluster(&*view)?.0.to_string());
        let names = collections_in(&*view, &part, &key).await?;
        let namespace = staging.open(plan.point.index, &restore.target.namespace).await?;
        let remote = Arc::new(ClientRemote::of(namespace.clone(), client.clone(), reports.clone()));
        let chunks = plan.chunks(view.clone());
        let sender = Sender { client: &client, remote, chunks, view, bar, began: Instant::now() };
        for source in names {
            let copy = CollectionName { namespace: namespace.clone(), name: source.name.clone() };
            sender.copy(&source, &copy, with_tags).await?;
            if with_tags && tags_checked.is_ok() {
                let target = name_in(&restore.target, &source.name);
                tags_checked =
                    require_same_tags(&client, &*sender.view, [&source, &copy, &target]).await;
            }
        }
        Ok(())
    };
    let Restored { point, mut losses } =
        with_state(context, &part.backup, part.allow_missing, push).await?;
    let is_wanted = |name: &CollectionName| {
        name.namespace == part.scope.namespace
            && part.scope.name.iter().all(|only| *only == name.name)
    };
    losses.files.retain(|(collection, _)| is_wanted(collection));

    let namespace = staging.name(point.index)?;
    keep_lost_files(&client, &losses.files, &restore.target, &namespace).await?;
    restore.options.source = Some(Scope { namespace: namespace.clone(), ..part.scope.clone() });
    // Only an administrator brings grants back, so it does not matter that others get no status.
    if part.scope.namespace == restore.target.namespace
        && let Ok(status) = client.status(true).await
        && cluster == Some(status.cluster_id)
    {
        restore.options.backup_index = point.index;
    }
    let document = json!({"backup_index": point.index, "backup_unix_ms": point.unix_ms, "missing": losses_json(&losses)});
    let applied = async {
        tags_checked?;
        restore.apply(context, &client, Some((point.index, point.unix_ms)), document).await
    };
    if let Err(error) = applied.await {
        context.output.note(&format!(
            "the same command continues with the copy in {namespace}; to give up instead, run `ratoon \
             namespace drop {namespace} --recursive --purge`"
        ));
        return Err(error);
    }
    staging.purge(&namespace).await?;

    let missing = losses_text(&losses);
    if !missing.is_empty() {
        let hint = "another backup, or an earlier restore point, may have the rest";
        return Err(CliError::incomplete(format!("the backup is incomplete:{missing}"), hint));
    }
    Ok(())
}

/// Copies what the target has now under the keys that the backup has lost. Otherwise the restore would
/// delete these records, which may be the last intact copies.
async fn keep_lost_files(
    client: &Client,
    lost: &[(CollectionName, Bytes)],
    target: &Scope,
    staging: &Name,
) -> Result<(), Failure> {
    for (CollectionName { name, .. }, key) in lost {
        let live = name_in(target, name);
        let copy = CollectionName { namespace: staging.clone(), name: name.clone() };
        let keep = async {
            let (action, _) = client.copy_of_file(&live, key.clone(), &Revision::Now).await?;
            client.write([Write::new(&copy, key.clone(), action)]).await
        };
        match keep.await {
            // The target has no intact record there either.
            Err(failure)
                if failure.retry == Retry::Never && failure.code != Code::QuotaExceeded => {}
            kept => drop(kept?),
        }
    }
    Ok(())
}

/// The wanted collections of a restore point. If it has none, the hint leads to a point that has them.
async fn collections_in(
    view: &dyn View,
    BackupPart { backup, scope, .. }: &BackupPart,
    key: &[u8],
) -> Result<Vec<CollectionName>, Failure> {
    let names = match scope.collection() {
        Some(name) => describe::describe(view, &name).map(|_| vec![name]),
        None => read::collection_names(view, &scope.namespace),
    };
    let failure = match names.map_err(Failure::from) {
        Err(failure)
            if [Code::CollectionNotFound, Code::NamespaceNotFound].contains(&failure.code) =>
        {
            failure
        }
        names => return names,
    };

    let manifest = BackupReader::open(&backup.url, key, &drop)?.manifest().await?;
    Err(failure.hint(format!(
        "the restore point at index {} lacks it. `ratoon log` shows the index of its drop or \
         purge: subtract 1, and restore {}@INDEX. Of this backup, {}",
        read::applied(view)?,
        address::shown(scope),
        span_of_points(&manifest)
    )))
}

/// Fails if a tag of the backup names other content in the target. The cluster compares tags only by
/// their names, so it would keep the target's.
async fn require_same_tags(
    client: &Client,
    view: &dyn View,
    [source, copy, target]: [&CollectionName; 3],
) -> Result<(), Failure> {
    let id = match client.describe_without_recount(target).await {
        Err(Failure { code: Code::CollectionNotFound | Code::NamespaceNotFound, .. }) => {
            return Ok(());
        }
        found => found?.collection.unwrap_or_default().collection_id,
    };
    let is_original = id == describe::describe(view, source)?.collection_id;
    let present = client.list_tags(target).await?;

    for wanted in lasting_tags(view, source)? {
        let Some(namesake) = present.iter().find(|tag| tag.name == wanted.name) else { continue };
        if is_original && (namesake.index, namesake.unix_ms) == (wanted.index, wanted.unix_ms) {
            continue;
        }

        // An earlier restore has given the same tag another index, so only the content can tell.
        let tag = &wanted.name;
        let revision = Revision::Tag(Name::parse("tag", tag)?);
        let mut diff = client.diff((target, &revision), (copy, &revision), true);
        while let Some(page) = diff.next().await? {
            if !page.differences.is_empty() {
                let message =
                    format!("{target}@{tag} has other content than the tag {tag} of the backup");
                return Err(Failure::new(Code::AlreadyExists, message).hint(format!(
                    "to keep both, restore the backup under another name with --into; otherwise \
                     first run `ratoon tag drop {target} {tag}`"
                )));
            }
        }
    }
    Ok(())
}

/// The tags that come with a restore, oldest first.
fn lasting_tags(view: &dyn View, source: &CollectionName) -> Result<Vec<v1::Tag>, Failure> {
    let mut tags = read::list_tags_up_to(view, source, usize::MAX)?;
    // A tag with a temporary name lacks a TTL only if it was migrated, and cannot be created again.
    let is_temporary =
        |name: &str| Name::parse("tag", name).is_ok_and(|name| name.is_temporary_tag());
    tags.retain(|tag| tag.expires_unix_ms.is_none() && !is_temporary(&tag.name));
    tags.sort_by_key(|tag| tag.index);
    Ok(tags)
}

/// The name that a collection of the backup gets in the target.
fn name_in(target: &Scope, source: &Name) -> CollectionName {
    target.with_name(target.name.as_ref().unwrap_or(source).clone())
}

/// The staging namespaces of one command. They differ in their restore point.
struct Staging<'a> {
    client: &'a Client,
    prefix: String,
}

impl Staging<'_> {
    /// The names begin with the target's namespace, so that a grant or a quota for a pattern covers them
    /// only if it covers the target, or names them explicitly.
    fn of<'a>(
        client: &'a Client,
        part: &BackupPart,
        restore: &Restore,
        is_dry_run: bool,
    ) -> Staging<'a> {
        let Restore { target, options, .. } = restore;
        let command = format!(
            "{} {} {target} {:?} {is_dry_run}",
            part.backup.url, part.scope, options.bounds
        );
        let hash = blake3::hash(command.as_bytes()).to_hex();
        let prefix = format!("{:.30}.restore-{:.8}-", target.namespace.as_str(), hash.as_str());
        Staging { client, prefix }
    }

    fn name(&self, point: Index) -> Result<Name, Failure> {
        Name::parse("namespace", &format!("{}{point}", self.prefix))
    }

    /// Creates the namespace for a restore point, and purges those for other points. Its files go to the
    /// store of the target, because the restore does not move their content.
    async fn open(&self, point: Index, target: &Name) -> Result<Name, Failure> {
        let name = self.name(point)?;
        let mut file_store = None;
        for other in self.client.list_namespaces().await? {
            if other.name == target.as_str() {
                file_store = other.file_store;
            } else if other.name.starts_with(&self.prefix) && other.name != name.as_str() {
                self.purge(&Name::parse("namespace", &other.name)?).await?;
            }
        }

        match self.client.create_namespace(&name).await {
            Err(failure) if failure.code != Code::AlreadyExists => return Err(failure),
            _ => {}
        }
        if file_store.is_some() {
            let namespace = name.to_string();
            let request = ConfigureNamespaceRequest { namespace, file_store, ..Default::default() };
            self.client.call(request).await?;
        }
        Ok(name)
    }

    async fn purge(&self, namespace: &Name) -> Result<(), Failure> {
        // An unfinished push would prevent the drop.
        for push in self.client.call(v1::ListReplicationsRequest::default()).await?.replications {
            let scope: Scope = push.scope.parse()?;
            if scope.namespace == *namespace {
                self.client.change_replication(&scope, ReplicationAction::Drop).await?;
            }
        }
        let name = namespace.to_string();
        let request =
            v1::DropNamespaceRequest { name, recursive: true, purge: true, session: None };
        self.client.call(request).await.map(drop)
    }
}

/// Sends collections of a restored state, as a cluster would push them.
struct Sender<'a> {
    client: &'a Client,
    view: Arc<dyn View>,
    chunks: RestoredChunks,
    remote: Arc<ClientRemote>,
    bar: &'a Progress,
    began: Instant,
}

impl Sender<'_> {
    async fn copy(
        &self,
        source: &CollectionName,
        copy: &CollectionName,
        with_tags: bool,
    ) -> Result<(), Failure> {
        let mut tags = Vec::new();
        if with_tags {
            let known = match self.client.list_tags(copy).await {
                Err(failure) if failure.code == Code::CollectionNotFound => Vec::new(),
                known => known?,
            };
            tags = lasting_tags(&*self.view, source)?;
            tags.retain(|tag| known.iter().all(|known| known.name != tag.name));
        }

        for tag in tags {
            let note = Note { author: tag.author, message: tag.message };
            let tag = Name::parse("tag", &tag.name)?;
            self.push(source, copy, &Revision::Tag(tag.clone())).await?;
            let request = v1::CreateTagRequest {
                collection: Some(copy.into()),
                tag: tag.to_string(),
                note: Some(note),
                ..Default::default()
            };
            self.client.call(request).await?;
        }
        self.push(source, copy, &Revision::Index(read::applied(&*self.view)?)).await?;
        self.client.change_replication(&copy.into(), ReplicationAction::Drop).await.map(drop)
    }

    async fn push(
        &self,
        source: &CollectionName,
        copy: &CollectionName,
        revision: &Revision,
    ) -> Result<(), Failure> {
        // Whatever an earlier attempt has left in the copy is compared, and replaced if it differs.
        let overwrite = match self.client.describe_without_recount(copy).await {
            Err(failure) if failure.code == Code::CollectionNotFound => 0,
            found => found?.collection.unwrap_or_default().collection_id,
        };
        let options = StartReplicationRequest {
            scope: copy.to_string(),
            source: source.to_string(),
            revision: revision.into(),
            overwrite,
            ..Default::default()
        };
        let push = Push::start(self, options).await?;

        let meter = push.meter();
        let before = self.bar.position();
        let mut running = std::pin::pin!(push.run_alone(FAILURES_MAX));
        loop {
            let ended = tokio::time::timeout(PROGRESS_EVERY, &mut running).await;
            self.bar.set(before + meter.crossed_bytes());
            match ended {
                Ok(Err(failure)) if failure.retry == Retry::Never => {
                    // A push that cannot go on must not look like one that is under way. The first
                    // failure is the one to report.
                    let _dropped =
                        self.client.change_replication(&copy.into(), ReplicationAction::Drop).await;
                    return Err(failure);
                }
                Ok(result) => return result,
                Err(_) => {}
            }
        }
    }
}

#[async_trait::async_trait]
impl Clock for Sender<'_> {
    fn local_time(&self) -> Now {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now {
            instant: ratoon_model::types::Instant::ZERO + self.began.elapsed(),
            unix: UnixTime::ZERO + unix,
        }
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}

#[async_trait::async_trait]
impl PushSource for &Sender<'_> {
    fn clock(&self) -> &dyn Clock {
        *self
    }

    async fn receiver(&mut self) -> Result<Arc<dyn Remote>, Failure> {
        Ok(self.remote.clone())
    }

    async fn pages(&self, request: PageRequest) -> Result<Vec<Page>, Failure> {
        Ok(mirrors::state::read_pages(&*self.view, FEATURES, &request, ClusterTime::ZERO)?)
    }

    fn chunks(&self) -> &dyn ChunkSource {
        &self.chunks
    }
}
