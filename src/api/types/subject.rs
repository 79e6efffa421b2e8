//! The subject of a certificate.

use std::fmt;

use super::{ClusterId, Name, NodeId};

const SCHEME: &str = "ratoon://";

/// The owner of a certificate. It is a URI in the alternative names: `ratoon://CLUSTER/node/ID` or
/// `ratoon://CLUSTER/client/NAME`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Subject {
    /// May connect to other nodes.
    Node { cluster: ClusterId, node: NodeId },
    /// May use the API.
    Client { cluster: ClusterId, name: Name },
}

impl Subject {
    pub fn cluster(&self) -> ClusterId {
        match self {
            Subject::Node { cluster, .. } | Subject::Client { cluster, .. } => *cluster,
        }
    }

    pub fn uri(&self) -> String {
        match self {
            Subject::Node { cluster, node } => format!("{SCHEME}{cluster}/node/{node}"),
            Subject::Client { cluster, name } => format!("{SCHEME}{cluster}/client/{name}"),
        }
    }

    /// The inverse of `uri`; accepts no other spelling.
    pub fn parse(text: &str) -> Option<Subject> {
        let (cluster, path) = text.strip_prefix(SCHEME)?.split_once('/')?;
        let cluster: ClusterId = cluster.parse().ok()?;
        let subject = match path.split_once('/')? {
            ("node", node) => Subject::Node { cluster, node: NodeId(node.parse().ok()?) },
            (_, name) => Subject::Client { cluster, name: Name::parse("client", name).ok()? },
        };
        (subject.uri() == text).then_some(subject)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Node { node, .. } => write!(f, "node {node}"),
            Subject::Client { name, .. } => write!(f, "client {name}"),
        }
    }
}
