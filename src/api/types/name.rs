//! Names of namespaces and collections.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::{Code, Failure};

pub const NAME_BYTES_MAX: usize = 63;
/// The namespace that a new cluster has, and that a collection name without a namespace means.
pub const DEFAULT_NAMESPACE: &str = "default";
const TEMPORARY_PREFIX: &str = "ratoon-tmp-";
/// Readers get names of their own, so that they can neither take nor forge the name of a release.
const TEMPORARY_TAG_PREFIX: &str = "tmp-";

/// A validated name: `[a-z0-9][a-z0-9._-]{0,62}`. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Name(Arc<str>);

impl Name {
    /// Validates a name. `what` is the kind of name in the error ("namespace", "collection").
    pub fn parse(what: &str, text: &str) -> Result<Self, Failure> {
        let invalid = |problem: &str| {
            Failure::new(Code::InvalidName, format!("{what} name {text:?} {problem}")).hint(
                "names start with a-z or 0-9, continue with a-z 0-9 . _ - and have at most 63 characters",
            )
        };
        if text.is_empty() {
            return Err(invalid("is empty"));
        }
        if text.len() > NAME_BYTES_MAX {
            let shown: String = text.chars().take(20).collect();
            return Err(Failure::new(
                Code::InvalidName,
                format!(
                    "{what} name {shown:?}... has {} bytes, the limit is {NAME_BYTES_MAX}",
                    text.len()
                ),
            ));
        }
        let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
        if !text.starts_with(plain) {
            return Err(invalid("does not start with a-z or 0-9"));
        }
        if !text.chars().all(|c| plain(c) || matches!(c, '.' | '_' | '-')) {
            return Err(invalid("has a character that is not allowed"));
        }
        Ok(Name(text.into()))
    }

    /// The name of a temporary clone, which a command needs only while it runs.
    pub fn temporary(number: u32) -> Name {
        Name(format!("{TEMPORARY_PREFIX}{number:08x}").into())
    }

    /// The name of a temporary tag.
    pub fn temporary_tag(number: u64) -> Name {
        Name(format!("{TEMPORARY_TAG_PREFIX}{number:016x}").into())
    }

    /// Whether a tag with this name is temporary: it has a TTL, and every reader may create it.
    pub fn is_temporary_tag(&self) -> bool {
        self.0.starts_with(TEMPORARY_TAG_PREFIX)
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// `NAMESPACE/NAME`. As text, `NAME` alone means `default/NAME`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CollectionName {
    /// The namespace of the collection.
    pub namespace: Name,
    /// The collection's name, unique in its namespace.
    pub name: Name,
}

impl CollectionName {
    /// Validates both names.
    pub fn parse(namespace: &str, name: &str) -> Result<Self, Failure> {
        Ok(CollectionName {
            namespace: Name::parse("namespace", namespace)?,
            name: Name::parse("collection", name)?,
        })
    }
}

impl FromStr for CollectionName {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        match text.split_once('/') {
            Some((namespace, name)) => CollectionName::parse(namespace, name),
            None => CollectionName::parse(DEFAULT_NAMESPACE, text),
        }
    }
}

impl fmt::Display for CollectionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl Name {
    /// The administrator that is created from the data directory of a node.
    pub fn of_local_administrator(node: super::NodeId) -> Name {
        Name::parse("client", &format!("admin-{node}")).expect("a number fits in a name")
    }
}
