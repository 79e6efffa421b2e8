//! Short constructors for tests and the simulation. In a real cluster, only clients send these commands.

use std::time::Duration;

use crate::proto::v1;
use crate::types::{
    CloneCollection, CollectionName, Command, CreateTag, DeleteRange, Dependants, MembershipChange,
    MergeOptions, Name, NodeId, OnConflict, Revision, Scope, SettingsChange,
};
use bytes::Bytes;
use ratoon_api::parse::milliseconds;

impl Command {
    pub fn delete_range(range: DeleteRange) -> Command {
        Command::DeleteRange((&range).into())
    }

    pub fn drop_namespace(name: Name) -> Command {
        v1::DropNamespaceRequest { name: name.to_string(), ..Default::default() }.into()
    }

    pub fn purge_namespace(name: Name) -> Command {
        let name = name.to_string();
        v1::DropNamespaceRequest { name, recursive: true, purge: true, session: None }.into()
    }

    pub fn purge_collection(name: CollectionName) -> Command {
        let collection = field(name);
        let dependants = Dependants::Detach.into();
        v1::DropCollectionRequest { collection, dependants, purge: true, session: None }.into()
    }

    pub fn set_quota(pattern: &str, bytes_max: u64) -> Command {
        v1::ConfigureNamespaceRequest { quota_bytes: Some(bytes_max), ..configure(pattern) }.into()
    }

    pub fn set_protection(namespace: &str, is_protected: bool) -> Command {
        let is_protected = Some(is_protected);
        v1::ConfigureNamespaceRequest { is_protected, ..configure(namespace) }.into()
    }

    pub fn set_file_store(namespace: &str, url: &str) -> Command {
        let file_store = Some(url.to_owned());
        v1::ConfigureNamespaceRequest { file_store, ..configure(namespace) }.into()
    }

    pub fn set_ttl(scope: &str, ttl: Duration) -> Command {
        let ttl = Some(ttl);
        if !scope.contains('/') {
            return v1::ConfigureNamespaceRequest {
                ttl_ms: ttl.map(milliseconds),
                ..configure(scope)
            }
            .into();
        }

        let collection = field(scope.parse().expect("the name is valid"));
        v1::ConfigureCollectionRequest {
            collection,
            ttl_ms: ttl.map(milliseconds),
            ..Default::default()
        }
        .into()
    }

    pub fn clone_namespace(source: Name, target: Name, revision: Revision) -> Command {
        let source = source.to_string();
        let target = target.to_string();
        v1::CreateCloneRequest {
            source,
            target,
            revision: (&revision).into(),
            ..Default::default()
        }
        .into()
    }

    pub fn create_collection(name: CollectionName) -> Command {
        Command::create_collection_with(name, SettingsChange::default())
    }

    pub fn configure_collection(name: CollectionName, settings: SettingsChange) -> Command {
        let collection = field(name);
        let settings = Some(settings);
        v1::ConfigureCollectionRequest { collection, settings, ..Default::default() }.into()
    }

    pub fn rename_collection(from: CollectionName, to: CollectionName) -> Command {
        v1::RenameCollectionRequest { from: field(from), to: field(to), session: None }.into()
    }

    pub fn drop_collection(name: CollectionName) -> Command {
        Command::drop_collection_with(name, Dependants::Refuse)
    }

    pub fn drop_collection_with(name: CollectionName, dependants: Dependants) -> Command {
        let collection = field(name);
        let dependants = dependants.into();
        v1::DropCollectionRequest { collection, dependants, ..Default::default() }.into()
    }

    pub fn restore_dropped(name: CollectionName) -> Command {
        Command::restore(&name, Revision::Now, 0)
    }

    pub fn truncate_collection(collection: CollectionName) -> Command {
        Command::delete_range(DeleteRange { collection, start: Bytes::new(), end: Bytes::new() })
    }

    pub fn clone_collection(clone: CloneCollection) -> Command {
        Command::CreateClone((&clone).into())
    }

    pub fn materialize_collection(name: CollectionName, wanted: bool) -> Command {
        let collection = field(name);
        let cancel = !wanted;
        v1::MaterializeCollectionRequest { collection, cancel, session: None }.into()
    }

    pub fn create_tag(tag: CreateTag) -> Command {
        Command::CreateTag((&tag).into())
    }

    pub fn drop_tag(collection: CollectionName, tag: Name) -> Command {
        let collection = field(collection);
        let tag = tag.to_string();
        v1::DropTagRequest { collection, tag, ..Default::default() }.into()
    }

    pub fn create_tag_with_ttl(tag: CreateTag, ttl: Duration) -> Command {
        v1::CreateTagRequest { ttl_ms: milliseconds(ttl), ..(&tag).into() }.into()
    }

    pub fn merge_clone(clone: CollectionName, on_conflict: OnConflict, step_rows: u32) -> Command {
        Command::merge_with(&(&clone).into(), &on_conflict.into(), step_rows)
    }

    pub fn merge_with(clone: &Scope, options: &MergeOptions, step_rows: u32) -> Command {
        v1::MergeRequest { step_rows, ..options.request(clone) }.into()
    }

    pub fn restore(scope: impl Into<Scope>, revision: Revision, step_rows: u32) -> Command {
        let scope = scope.into().to_string();
        let revision = (&revision).into();
        v1::RestoreRequest { scope, revision, step_rows, ..Default::default() }.into()
    }

    pub fn add_learner(node: NodeId) -> Command {
        Command::change_membership(MembershipChange::AddLearner(node))
    }

    pub fn promote_node(node: NodeId) -> Command {
        Command::change_membership(MembershipChange::Promote(node))
    }

    pub fn remove_node(node: NodeId) -> Command {
        Command::change_membership(MembershipChange::Remove(node))
    }

    pub fn resume_remote(name: Name) -> Command {
        let remote = Some(v1::Remote { name: name.to_string(), ..Default::default() });
        v1::SetRemoteRequest { remote, resume: true, ..Default::default() }.into()
    }
}

fn configure(namespace: &str) -> v1::ConfigureNamespaceRequest {
    v1::ConfigureNamespaceRequest { namespace: namespace.to_owned(), ..Default::default() }
}

fn field(name: CollectionName) -> Option<v1::CollectionName> {
    Some((&name).into())
}
