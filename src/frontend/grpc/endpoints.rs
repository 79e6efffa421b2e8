//! The response header with the API addresses of all nodes, by which clients discover the nodes.

use hyper::header::HeaderValue;
use parking_lot::Mutex;
use ratoon_model::limits::KIB;
use ratoon_model::types::Node;
use tokio::sync::watch;

/// The size limit of the header. Some gRPC libraries refuse responses whose headers have more than
/// 8 KiB.
const HEADER_BYTES_MAX: usize = 4 * KIB;

/// Builds the header once for each list of nodes.
pub(crate) struct EndpointsHeader(Mutex<Cached>);

struct Cached {
    nodes: watch::Receiver<Vec<Node>>,
    value: Option<HeaderValue>,
}

impl EndpointsHeader {
    pub fn new(mut nodes: watch::Receiver<Vec<Node>>) -> Self {
        let value = encode(&nodes.borrow_and_update());
        EndpointsHeader(Mutex::new(Cached { nodes, value }))
    }

    /// Returns the value of the header; `None` if this node has no state yet.
    pub fn value(&self) -> Option<HeaderValue> {
        let Cached { nodes, value } = &mut *self.0.lock();
        if nodes.has_changed().unwrap_or(false) {
            *value = encode(&nodes.borrow_and_update());
        }
        value.clone()
    }
}

fn encode(nodes: &[Node]) -> Option<HeaderValue> {
    let mut list = String::new();
    for address in nodes.iter().map(|node| &node.addresses.api) {
        if list.len() + address.len() <= HEADER_BYTES_MAX {
            list.push_str(address);
            list.push(',');
        }
    }
    HeaderValue::from_str(list.strip_suffix(',')?).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use ratoon_model::limits::{ADDRESS_BYTES_MAX, NODES_MAX};
    use ratoon_model::types::{Addresses, NodeId};

    use super::*;

    fn node(api: &str) -> Node {
        let addresses = Addresses { api: api.to_owned(), ..Addresses::default() };
        Node { id: NodeId(1), addresses, learner: false, lacks_packs: false, priority: 0 }
    }

    #[test]
    fn the_header_follows_the_list_of_nodes() {
        let (nodes, receiver) = watch::channel(Vec::new());
        let header = EndpointsHeader::new(receiver);
        assert_eq!(header.value(), None);
        nodes.send_replace(vec![node("a:1"), node("[::1]:2")]);
        assert_eq!(header.value().unwrap(), "a:1,[::1]:2");
        nodes.send_replace(vec![node("b:1")]);
        assert_eq!(header.value().unwrap(), "b:1");
    }

    #[test]
    fn the_header_of_the_largest_cluster_is_bounded_and_has_whole_addresses() {
        let longest = format!("{}:1", "h".repeat(ADDRESS_BYTES_MAX - 2));
        let value = encode(&vec![node(&longest); NODES_MAX]).unwrap();
        assert!(value.len() <= HEADER_BYTES_MAX);
        assert!(value.to_str().unwrap().split(',').all(|address| address == longest));
    }
}
