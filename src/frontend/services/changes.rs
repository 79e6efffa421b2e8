//! Change feeds, diffs and merges.

use futures::{StreamExt, stream};
use ratoon_core::FEATURES;
use ratoon_core::features::branches::{self, Against, DiffOptions, Direction};
use ratoon_core::store::read::log;
use ratoon_model::proto::v1::*;
use ratoon_model::proto::{
    bounds_from, cursor_from, invalid, namespace_from, revision_from, rules_from,
};
use ratoon_model::types::{self, Failure, Index, Permission, RegisteredClient, Scope};
use ratoon_node::StateView;

use super::Services;
use super::collections::may_read;
use super::watch::Watcher;
use crate::grpc::{Changes, Messages};
use crate::pipeline::Caller;

/// What a diff compares, if the client may read it.
fn diff_options(
    request: DiffRequest,
    state: &StateView,
    client: &RegisteredClient,
) -> Result<DiffOptions, Failure> {
    let to: Scope = request.to.parse()?;
    let revision = revision_from(request.to_revision)?;
    client.require(&to.namespace, Permission::Read)?;

    let has_from = !request.from.is_empty() || request.from_revision.is_some();
    let against = if request.restore {
        let is_merge = request.update || request.rules.is_some();
        if is_merge || request.revert_index > 0 || request.from_revision.is_some() {
            return Err(invalid("the diff of a restore has only a scope, a revision and a source"));
        }
        let source: Option<Scope> = has_from.then(|| request.from.parse()).transpose()?;
        if let Some(source) = &source {
            client.require(&source.namespace, Permission::Read)?;
        }
        Against::Restore { source }
    } else if request.revert_index > 0 {
        if has_from || request.update || revision != types::Revision::Now {
            return Err(invalid("the diff of a revert has no other side, revision or direction"));
        }
        Against::Revert(request.revert_index, rules_from(request.rules)?)
    } else if !has_from {
        let direction = Direction::of(request.update, &revision)?;
        let source = branches::source_of(&*state.view, &to)?;
        client.require_indirect(
            &source.namespace,
            Permission::Read,
            format_args!("the source of {to}"),
        )?;
        Against::Source(direction, rules_from(request.rules)?)
    } else if request.rules.is_none() && !request.update {
        let from: Scope = request.from.parse()?;
        client.require(&from.namespace, Permission::Read)?;
        let revision = state.resolve_of(&from, revision_from(request.from_revision)?);
        Against::Other(from, revision)
    } else {
        return Err(invalid("only the diff of a merge has rules and a direction"));
    };

    Ok(DiffOptions {
        against,
        to: (to.clone(), state.resolve_of(&to, revision)),
        bounds: bounds_from(request.start, request.end)?,
        cursor: cursor_from(request.cursor)?,
        keys_only: request.keys_only,
    })
}

#[tonic::async_trait]
impl Changes for Services {
    async fn watch(
        &self,
        client: Caller,
        request: WatchRequest,
    ) -> Result<Messages<WatchResponse>, Failure> {
        let mut watcher =
            Watcher::start(self.reads.clone(), self.feeds.clone(), client, request).await?;

        // A client tries another node if the first response fails.
        let first = watcher.next().await?;
        let rest = stream::try_unfold(watcher, async |mut watcher| {
            Ok(Some((watcher.next().await?, watcher)))
        });
        Ok(self.reads.until_shutdown(stream::iter([Ok(first)]).chain(rest)))
    }

    async fn set_watch(
        &self,
        client: Caller,
        request: SetWatchRequest,
    ) -> Result<SetWatchResponse, Failure> {
        self.execute(&client, request).await
    }

    async fn diff(&self, client: Caller, request: DiffRequest) -> Result<DiffResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |request, state, client| {
                Ok(branches::diff(&*state.view, &diff_options(request, state, client)?)?)
            })
            .await
    }

    async fn log(&self, client: Caller, request: LogRequest) -> Result<LogResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |request, state, client| {
                let before = if request.before == 0 { Index::MAX } else { request.before };
                if request.scope.is_empty() {
                    client.require_admin()?;
                    let page = log::audit(&*state.view, before)?;
                    return Ok(LogResponse { index: state.index, ..page });
                }

                let scope: Scope = request.scope.parse()?;
                client.require(&scope.namespace, Permission::Read)?;
                let mut page = log::log(&*state.view, &scope, before)?;
                for entry in &mut page.entries {
                    entry.from.take_if(|from| !may_read(client, &from.namespace));
                }
                Ok(LogResponse { index: state.index, ..page })
            })
            .await
    }

    async fn begin_load(
        &self,
        client: Caller,
        mut request: BeginLoadRequest,
    ) -> Result<BeginLoadResponse, Failure> {
        if let Some(replacement) = &mut request.replace {
            replacement.set_default_limit();
        }
        self.execute(&client, request).await
    }

    async fn restore(
        &self,
        client: Caller,
        request: RestoreRequest,
    ) -> Result<MergeResponse, Failure> {
        FEATURES.admit(request.clone().into(), &client)?;
        if request.source.is_empty() {
            let scope: Scope = request.scope.parse()?;
            let revision = revision_from(request.revision.clone())?;
            let checking = move |state: &StateView, _: &RegisteredClient| {
                let revision = state.resolve_of(&scope, revision);
                Ok(branches::require_faithful_restore(&*state.view, &scope, &revision)?)
            };
            self.reads.read(client.clone(), types::Consistency::Linearizable, checking).await?;
            client.budget.release_read();
        }
        self.execute(&client, request).await
    }

    async fn describe_merge(
        &self,
        client: Caller,
        request: DescribeMergeRequest,
    ) -> Result<MergeResponse, Failure> {
        let consistency = request.consistency;
        self.reads
            .answer(client, request, consistency, |request, state, client| {
                let namespace = namespace_from(&request.namespace)?;
                Ok(branches::describe_merge_for(
                    &*state.view,
                    client,
                    &namespace,
                    request.began_index,
                )?)
            })
            .await
    }
}
