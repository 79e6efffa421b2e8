//! Random commands on a few contended names, keys and revisions, based on the model's content.

use std::time::Duration;

use bytes::Bytes;
use ratoon_api::parse::milliseconds;
use ratoon_core::store::DEFAULT_NAMESPACE;
use ratoon_history::random::Random;
use ratoon_model::limits::ACCESS_TOKEN_TTL_MAX;
use ratoon_model::proto::internal::v1::{CreateAccessToken, Expire, TrimChanges, TrimTimes};
use ratoon_model::proto::v1::{RestoreRequest, RevokeAccessTokenRequest};
use ratoon_model::types::{
    Action, CloneCollection, CollectionName, Command, Condition, CopyBelow, CreateTag, DeleteRange,
    Dependants, Expiry, Grants, Index, LayerId, Name, Permission, Principal, Purge, Revision,
    SettingsChange, TokenId, Write, WriteBatch,
};

use super::records::keys_of;
use super::reference::{Era, Reference};

/// A content type that is long enough for quotas to charge it.
const LONG_TYPE: &str = "application/vnd.oasis.opendocument.text";

/// Keys with common prefixes, with trailing zeros, and with only 0xff bytes.
pub const KEYS: [&[u8]; 9] =
    [b"a", b"a\0", b"a\0\x01", b"ab", b"a\xff", b"b", b"b\0\xff", b"c", b"\xff\xff"];
const NAMESPACES: [&str; 3] = [DEFAULT_NAMESPACE, "lab", "old"];
const COLLECTIONS: [&str; 4] = ["a", "b", "c", "d"];
/// The names of the clients. The first is the administrator that a cluster begins with.
const CLIENTS: [&str; 4] = ["admin", "app", "ci", "shop"];
/// The hash of the one access token that each client may have.
const TOKEN_HASH: [u8; 32] = [2; 32];
const TAGS: [&str; 4] = ["t0", "t1", "tmp-0", "tmp-1"];
/// History lengths: none, two that are shorter than a run, and one hour.
const HISTORIES_MS: [u64; 4] = [0, 40, 3_000, 3_600_000];

/// Generates the next command.
pub struct Draw<'a> {
    pub random: &'a mut Random,
    /// The current state.
    pub model: &'a Reference,
}

impl<'a> Draw<'a> {
    pub fn command(&mut self) -> Command {
        // Let a materialization take several steps in a row.
        if !self.copying().is_empty() && self.random.chance(150) {
            return self.copy();
        }
        match self.random.below(1000) {
            0..470 => Command::write(self.batch()),
            470..510 => Command::delete_range(self.range()),
            510..770 => self.collection_command(),
            770..800 => self.namespace_command(),
            800..860 => self.tag_command(),
            860..865 => Command::OPEN_SESSION,
            865..870 => Command::COMPUTE_DIGEST,
            870..885 => self.client_command(),
            885..970 => Command::Purge(self.purge()),
            970..995 => self.trim(),
            _ => self.copy(),
        }
    }

    fn collection_command(&mut self) -> Command {
        match self.random.below(29) {
            0..5 => {
                let name = self.any_name();
                let settings = self.settings();
                Command::create_collection_with(name, settings)
            }
            5..14 => {
                let source = self.name();
                let revision = self.revision();
                let target = self.any_name();
                let settings = match self.random.chance(700) {
                    true => SettingsChange::default(),
                    false => self.settings(),
                };
                Command::clone_collection(CloneCollection { source, revision, target, settings })
            }
            14..19 => {
                let name = self.name();
                let dependants = match self.random.below(6) {
                    0..2 => Dependants::Refuse,
                    2..4 => Dependants::Detach,
                    4 => Dependants::Materialize,
                    _ => Dependants::Cascade,
                };
                Command::drop_collection_with(name, dependants)
            }
            19..22 => self.restore_dropped(),
            22..24 => Command::truncate_collection(self.name()),
            24 => Command::rename_collection(self.name(), self.any_name()),
            25..28 => {
                let name = self.clone_name();
                let wanted = self.random.chance(800);
                Command::materialize_collection(name, wanted)
            }
            _ => {
                // Decoding rejects a command that changes no setting.
                let history_ms = Some(*self.random.pick(&HISTORIES_MS));
                let settings = SettingsChange { history_ms, ..self.settings() };
                Command::configure_collection(self.name(), settings)
            }
        }
    }

    fn namespace_command(&mut self) -> Command {
        match self.random.below(4) {
            0 => Command::create_namespace(self.namespace()),
            1 => Command::drop_namespace(self.namespace()),
            _ => {
                let source = self.namespace();
                let target = self.namespace();
                Command::clone_namespace(source, target, self.revision())
            }
        }
    }

    fn tag_command(&mut self) -> Command {
        match self.random.below(6) {
            0..4 => {
                let collection = self.name();
                let tag = self.tag();
                let has_ttl = tag.is_temporary_tag() || self.random.chance(200);
                let ttl_ms = if has_ttl { self.random.magnitude(1, 10_000) } else { 0 };
                let create = CreateTag { collection, tag, revision: self.revision() };
                Command::create_tag_with_ttl(create, Duration::from_millis(ttl_ms))
            }
            4 => Command::drop_tag(self.name(), self.tag()),
            _ => Command::Expire(Expire::default()),
        }
    }

    /// The client that sends a command, registered or not; None: a node.
    pub fn sender(&mut self) -> Option<Principal> {
        self.random.chance(150).then(|| {
            let key = if self.random.chance(100) {
                TokenId::of(&TOKEN_HASH).0
            } else {
                self.client_key()
            };
            Principal { name: self.client(), key }
        })
    }

    fn client_key<const N: usize>(&mut self) -> [u8; N] {
        [u8::from(self.random.chance(100)); N]
    }

    fn client(&mut self) -> Name {
        Name::parse("client", self.random.pick::<&str>(&CLIENTS)).expect("the constants are names")
    }

    fn client_command(&mut self) -> Command {
        let name = self.client();
        let mut grants = Grants { admin: self.random.chance(100), ..Grants::default() };
        for _ in 0..self.random.below(3) {
            let permission =
                *self.random.pick(&[Permission::Read, Permission::Write, Permission::Own]);
            grants.namespaces.insert(self.namespace(), permission);
        }
        let client = name.to_string();
        match self.random.below(15) {
            10..14 => {
                let secret_hash = Bytes::from_static(&TOKEN_HASH);
                CreateAccessToken {
                    client,
                    secret_hash,
                    ttl_ms: milliseconds(ACCESS_TOKEN_TTL_MAX),
                    grants: Vec::new(),
                }
                .into()
            }
            14 => RevokeAccessTokenRequest {
                client,
                id: TokenId::of(&TOKEN_HASH).to_string(),
                session: None,
            }
            .into(),
            0..5 => Command::create_client(name, [0; 32], grants),
            5 => Command::drop_client(name),
            6..8 => {
                let disabled = Some(self.random.chance(500));
                Command::update_client(name, None, None, disabled)
            }
            _ => Command::update_client(name, Some(self.client_key()), Some(grants), None),
        }
    }

    fn namespace(&mut self) -> Name {
        let text = match self.random.chance(600) {
            true => NAMESPACES[0],
            false => *self.random.pick(&NAMESPACES),
        };
        Name::parse("namespace", text).expect("the constants are names")
    }

    fn tag(&mut self) -> Name {
        Name::parse("tag", self.random.pick::<&str>(&TAGS)).expect("the constants are names")
    }

    /// Any name, whether it exists or not.
    fn any_name(&mut self) -> CollectionName {
        let namespace = self.namespace();
        CollectionName::parse(namespace.as_str(), self.random.pick::<&str>(&COLLECTIONS))
            .expect("the constants are names")
    }

    /// The name of a collection, usually an existing collection.
    pub fn name(&mut self) -> CollectionName {
        let names: Vec<_> =
            self.model.collections.values().filter_map(|it| it.name().cloned()).collect();
        match names.is_empty() || self.random.chance(30) {
            true => self.any_name(),
            false => self.random.pick(&names).clone(),
        }
    }

    /// The name of a collection, usually one with an ancestor.
    fn clone_name(&mut self) -> CollectionName {
        let clones = self.model.collections.values().filter(|it| !it.era().through.is_empty());
        let names: Vec<_> = clones.filter_map(|it| it.name().cloned()).collect();
        match names.is_empty() || self.random.chance(50) {
            true => self.name(),
            false => self.random.pick(&names).clone(),
        }
    }

    pub fn key(&mut self) -> Bytes {
        Bytes::from_static(self.random.pick::<&[u8]>(&KEYS))
    }

    fn settings(&mut self) -> SettingsChange {
        let random = &mut *self.random;
        let content_type = random.chance(200).then(|| "text/plain".to_owned());
        SettingsChange {
            history_ms: random.chance(700).then(|| *random.pick(&HISTORIES_MS)),
            value_bytes_max: random.chance(50).then(|| random.between(10, 40)),
            content_type,
            ..SettingsChange::default()
        }
    }

    /// The latest or an earlier revision. Revisions close to a creation, a tag or a GC
    /// horizon are frequent, because bugs are likely there.
    pub fn revision(&mut self) -> Revision {
        let last = self.model.index();
        match self.random.below(100) {
            0..35 => Revision::Now,
            35..45 => Revision::Tag(self.tag()),
            45..60 => {
                let index = self.index();
                let time = self.model.clock_of(index.min(last)).unix_ms;
                match self.random.chance(200) {
                    true => Revision::Ago(self.model.clock().unix_ms.saturating_sub(time)),
                    false => Revision::Time((time + self.random.below(3)).saturating_sub(1)),
                }
            }
            _ => Revision::Index(self.index()),
        }
    }

    fn index(&mut self) -> Index {
        let last = self.model.index();
        let mut near: Vec<Index> = Vec::new();
        for collection in self.model.collections.values() {
            near.push(collection.created.0);
            near.extend(collection.origin.map(|(_, index, _)| index));
            near.extend(collection.tags.values().map(|tag| tag.index));
            near.extend(collection.eras.iter().flat_map(|era| [era.since, era.gc_horizon]));
        }
        match self.random.below(10) {
            0..4 if !near.is_empty() => {
                (self.random.pick(&near) + self.random.below(3)).saturating_sub(1).max(1)
            }
            4..7 => last - self.random.below(last.min(20)),
            7 => last + self.random.below(2),
            _ => self.random.between(1, last),
        }
    }

    /// A patch of an expiring record that a clone has inherited from its source.
    fn copy_up(&mut self) -> Option<Write> {
        let mut found = Vec::new();
        for (collection_id, collection) in &self.model.collections {
            let Some(name) = collection.name() else { continue };
            if collection.era().through.is_empty() {
                continue;
            }
            for shown in self.model.now(*collection_id).all() {
                let is_inherited = shown.record.version <= collection.created.0;
                if is_inherited && shown.record.expires_unix_ms.is_some() {
                    found.push((name, shown.record.key));
                }
            }
        }
        if found.is_empty() {
            return None;
        }
        let (collection, key) = self.random.pick(&found).clone();
        let action = Action::Patch { patch: self.json(self.model.index()) };
        Some(Write { collection: collection.clone(), key, condition: Condition::Always, action })
    }

    fn batch(&mut self) -> WriteBatch {
        if self.random.chance(200)
            && let Some(write) = self.copy_up()
        {
            return WriteBatch { writes: vec![write] };
        }
        let count = match self.random.below(10) {
            0..6 => 1,
            6..9 => 2,
            _ => self.random.between(3, 6),
        };
        let one = self.name();
        let writes = (0..count).map(|_| {
            let collection = if self.random.chance(800) { one.clone() } else { self.name() };
            let key = self.key();
            let condition = self.condition(&collection, &key);
            let action = self.action();
            Write { collection, key, condition, action }
        });
        let mut writes: Vec<Write> = writes.collect();
        if !self.random.chance(30) {
            writes.sort_by(|a, b| (&a.collection, &a.key).cmp(&(&b.collection, &b.key)));
            writes.dedup_by(|a, b| (&a.collection, &a.key) == (&b.collection, &b.key));
        }
        WriteBatch { writes }
    }

    fn condition(&mut self, name: &CollectionName, key: &[u8]) -> Condition {
        let held = self.model.find(name).and_then(|it| self.model.now(it).get(key));
        match (self.random.below(20), held) {
            (0, _) => Condition::Absent,
            (1, _) => Condition::Version(self.random.between(1, self.model.index())),
            (2..5, None) => Condition::Absent,
            (5, held) if held.is_some() || self.random.chance(200) => Condition::Present,
            (2..5, Some(held)) => Condition::Version(held.record.version),
            _ => Condition::Always,
        }
    }

    fn action(&mut self) -> Action {
        let number = self.model.index();
        match self.random.below(20) {
            0..4 => Action::Delete,
            4 => Action::Check,
            5 => Action::Increment {
                by: *self.random.pick(&[1, -40, i64::MAX]),
                expiry: *self.random.pick(&[Expiry::Never, Expiry::AfterMs(1_000)]),
            },
            6..9 => Action::Patch { patch: self.json(number) },
            9 => Action::Patch { patch: Bytes::from_static(b"{\"a\":") },
            kind => {
                let value = match kind {
                    10..16 => self.json(number),
                    _ => Bytes::from(format!("{number}")),
                };
                let content_type = if self.random.chance(300) { LONG_TYPE } else { "" };
                let expiry = match self.random.below(10) {
                    0..3 => Expiry::AfterMs(self.random.magnitude(1, 5_000)),
                    3 => Expiry::AtUnixMs(self.model.clock().unix_ms + self.random.below(3_000)),
                    // It outlives the run, so that clones inherit it.
                    4 | 5 => Expiry::AfterMs(3_600_000),
                    _ => Expiry::Never,
                };
                Action::Put { value, content_type: content_type.to_owned(), expiry }
            }
        }
    }

    /// A document with a few members and no white space.
    fn json(&mut self, number: u64) -> Bytes {
        let members = ["a", "b", "c"].map(|name| match self.random.below(6) {
            0 | 1 => format!("\"{name}\":{number}"),
            2 => format!("\"{name}\":null"),
            3 => format!("\"{name}\":{{\"x\":{number}}}"),
            4 => format!("\"{name}\":{{\"y\":[1,{number}],\"x\":null}}"),
            _ => String::new(),
        });
        let members: Vec<String> = members.into_iter().filter(|text| !text.is_empty()).collect();
        format!("{{{}}}", members.join(",")).into()
    }

    fn bound(&mut self) -> Bytes {
        if self.random.chance(300) { Bytes::new() } else { self.key() }
    }

    fn range(&mut self) -> DeleteRange {
        DeleteRange { collection: self.name(), start: self.bound(), end: self.bound() }
    }

    fn restore_dropped(&mut self) -> Command {
        let mut dropped = Vec::new();
        for collection in self.model.collections.values() {
            if let [.., (_, Some(name)), (_, None)] = &collection.names[..] {
                dropped.push(name.clone());
            }
        }
        if dropped.is_empty() || self.random.chance(50) {
            return Command::restore_dropped(self.any_name());
        }
        Command::restore_dropped(self.random.pick(&dropped).clone())
    }

    fn layer(&mut self) -> u64 {
        let layers: Vec<u64> = self.model.eras().map(|(_, era)| era.layer).collect();
        match layers.is_empty() || self.random.chance(20) {
            true => self.random.between(1, self.model.next_id),
            false => *self.random.pick(&layers),
        }
    }

    /// A step of garbage collection, usually one that continues the previous step.
    fn purge(&mut self) -> Purge {
        let layer = self.layer();
        let era = self.model.eras().find(|(_, era)| era.layer == layer).map(|(_, era)| era);
        let from = match era.and_then(|era| era.pass.as_ref()) {
            Some(pass) if !self.random.chance(50) => pass.next.clone(),
            _ if self.random.chance(50) => self.key(),
            _ => Bytes::new(),
        };
        let keys = era.map(keys_of).unwrap_or_default();
        let mut to = Bytes::new();
        let mut to_above = 0;
        if !keys.is_empty() && self.random.chance(400) {
            to = self.random.pick(&keys).clone();
            let goes_on = to > from || self.random.chance(50);
            if !goes_on {
                to = Bytes::new();
            }
        }
        if !to.is_empty() && self.random.chance(500) {
            to_above = self.random.below(self.model.index() + 1);
        }
        Purge { layer, from, to, to_above }
    }

    /// Layers into which records may be copied now.
    fn copying(&self) -> Vec<&'a Era> {
        let goes_on = |era: &&Era| era.copying && era.closed.is_none() && era.pass.is_none();
        self.model.eras().map(|(_, era)| era).filter(goes_on).collect()
    }

    /// A step of a materialization, usually one that continues the previous step.
    fn copy(&mut self) -> Command {
        let copying = self.copying();
        if copying.is_empty() || self.random.chance(50) {
            let layer = self.layer();
            let from = self.bound();
            let to = self.bound();
            return Command::CopyBelow(CopyBelow { layer, from, to });
        }
        let era = *self.random.pick(&copying);
        let layer = era.layer;
        match &era.copied_to {
            Some(from) if !self.random.chance(30) => {
                let to = if self.random.chance(300) { self.key() } else { Bytes::new() };
                let to = if to > *from { to } else { Bytes::new() };
                Command::CopyBelow(CopyBelow { layer, from: from.clone(), to })
            }
            _ => Command::end_copy(LayerId(layer), !self.random.chance(100)),
        }
    }

    fn trim(&mut self) -> Command {
        let index = self.index();
        match self.random.chance(700) {
            true => TrimChanges { layer: self.layer(), to: index }.into(),
            false => {
                let time = self.model.time_of(index.min(self.model.index()));
                TrimTimes { to_ms: time + self.random.below(2) }.into()
            }
        }
    }
}

/// Whether a command creates, changes or drops a collection as a whole.
pub fn is_about_collection(command: &Command) -> bool {
    if let Command::CreateClone(clone) = command {
        return clone.source.contains('/');
    }
    matches!(
        command,
        Command::CreateCollection(_)
            | Command::ConfigureCollection(_)
            | Command::RenameCollection(_)
            | Command::DropCollection(_)
            | Command::Restore(RestoreRequest { revision: None, .. })
            | Command::MaterializeCollection(_)
    )
}
