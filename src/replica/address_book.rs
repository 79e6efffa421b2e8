//! The newest known address of each node.
//!
//! The replicated list of nodes cannot change without a leader, and no leader can be elected while
//! too many nodes have moved. Nodes therefore also gossip their addresses, and pass on the
//! addresses of other nodes. Each node numbers its own addresses, and the highest version is the
//! newest. An address is only a hint where to connect: the certificate proves which node responds
//! there.
//!
//! A new address replaces a working one only after it has led to its node:
//!
//! ```text
//! node that has moved                                   any other node
//!   detects a candidate ── exchange, with the candidate ──►
//!                       ◄───────────── probe ────────────── connects there, and checks the certificate
//!   publishes it        ◄── a later exchange reports it ─── uses it, and passes it on
//! ```
//!
//! A node forgets the versions that have not reached the list when it restarts, and may use them
//! again. So a move that the list records replaces whatever was only learned by gossip.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::{Mutex, MutexGuard};
use ratoon_model::limits::KNOWN_NODES_MAX;
use ratoon_model::types::{Addresses, Code, Failure, Node, NodeId};

pub struct AddressBook {
    node: NodeId,
    known: Mutex<Known>,
}

/// The addresses that a node claims. They count once connections to them have reached that node.
#[derive(Debug)]
pub struct Probe {
    pub node: NodeId,
    pub claimed: Addresses,
    /// The Raft address to connect to; `None` if it has not changed.
    pub raft: Option<String>,
    /// The bulk address to connect to; `None` if it has not changed.
    pub bulk: Option<String>,
}

struct Known {
    /// The newest published addresses of each node, including this node.
    newest: BTreeMap<NodeId, Addresses>,
    /// Where this node believes that it is. The version has no meaning.
    detected: Addresses,
    /// The nodes with a probe in flight.
    probing: BTreeSet<NodeId>,
    /// The newest node that the replicated list has contained. Ids are assigned in order, so a node
    /// that has a lower id and is not in the list was removed.
    last_enrolled: NodeId,
    /// The replicated list as it was last taken.
    listed: BTreeMap<NodeId, Addresses>,
}

impl Known {
    /// Whether an entry of the replicated list replaces what is known, even without a higher version.
    fn yields_to(&self, node: &Node) -> bool {
        let Some(known) = self.newest.get(&node.id) else { return false };
        let has_moved = self.listed.get(&node.id).is_some_and(|before| *before != node.addresses);
        has_moved || known.version == node.addresses.version
    }
}

impl AddressBook {
    /// Creates the address book. `nodes` are the nodes in the state, or the nodes that this node
    /// learned of when it enrolled. For `detected`, see `set_detected`.
    pub fn new(node: NodeId, detected: Addresses, nodes: &[Node]) -> Self {
        let known = Known {
            // With version 0, this gives way to whatever others know of this node.
            newest: BTreeMap::from([(node, Addresses { version: 0, ..detected.clone() })]),
            detected,
            probing: BTreeSet::new(),
            last_enrolled: NodeId(0),
            listed: BTreeMap::new(),
        };
        let book = AddressBook { node, known: Mutex::new(known) };
        book.merge(nodes.iter().map(|node| (node.id, node.addresses.clone())));
        book
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }

    /// The addresses at which others know this node.
    pub fn published(&self) -> Addresses {
        self.lock().newest[&self.node].clone()
    }

    pub fn detected(&self) -> Addresses {
        self.lock().detected.clone()
    }

    /// Takes the addresses that this node's settings and routes suggest.
    pub fn set_detected(&self, detected: Addresses) {
        self.lock().detected = detected;
    }

    /// The detected addresses with their next version, unless they are published already.
    pub fn candidate(&self) -> Option<Addresses> {
        let known = self.lock();
        let published = &known.newest[&self.node];
        let with_version = |version| Addresses { version, ..known.detected.clone() };
        if with_version(published.version) == *published {
            return None;
        }
        Some(with_version(published.version.saturating_add(1)))
    }

    /// The published addresses of all nodes, this one included.
    pub fn all(&self) -> Vec<(NodeId, Addresses)> {
        self.lock().newest.iter().map(|(node, known)| (*node, known.clone())).collect()
    }

    /// What this node sends to begin an exchange: like `all`, but with its candidate.
    pub fn all_with_candidate(&self) -> Vec<(NodeId, Addresses)> {
        let mut all = self.lock().newest.clone();
        all.extend(self.candidate().map(|candidate| (self.node, candidate)));
        all.into_iter().collect()
    }

    /// The other nodes, with the addresses of their Raft endpoints.
    pub fn others(&self) -> Vec<(NodeId, String)> {
        let all = self.all().into_iter().filter(|(node, _)| *node != self.node);
        all.map(|(node, known)| (node, known.raft)).collect()
    }

    /// Whether this node should also look for others at the addresses given with `--peer`.
    ///
    /// A leader does not prove that all nodes were found. And a node that was found can be lost
    /// again: an earlier move, which is applied only now, replaces its working address.
    pub fn must_seek(
        &self,
        leader: Option<NodeId>,
        mut is_connected: impl FnMut(NodeId) -> bool,
    ) -> bool {
        leader.is_none() || self.others().into_iter().any(|(node, _)| !is_connected(node))
    }

    /// Takes the replicated list of nodes. Returns the nodes that were removed.
    pub fn set_nodes(&self, nodes: &[Node]) -> Vec<NodeId> {
        // A joining node has no list yet.
        let Some(last) = nodes.iter().map(|node| node.id).max() else { return Vec::new() };
        self.merge(nodes.iter().map(|node| (node.id, node.addresses.clone())));
        let mut known = self.lock();
        for other in nodes.iter().filter(|node| node.id != self.node) {
            if known.yields_to(other) {
                known.newest.insert(other.id, other.addresses.clone());
            }
        }
        known.listed = nodes.iter().map(|node| (node.id, node.addresses.clone())).collect();
        known.last_enrolled = known.last_enrolled.max(last);
        let last_enrolled = known.last_enrolled;
        let is_removed = |node: &NodeId| {
            *node != self.node
                && *node <= last_enrolled
                && !nodes.iter().any(|listed| listed.id == *node)
        };
        let removed: Vec<NodeId> = known.newest.keys().copied().filter(is_removed).collect();
        known.newest.retain(|node, _| !removed.contains(node));
        removed
    }

    /// Merges what `caller` has sent to begin an exchange. What it says about itself may be only a
    /// candidate. If that is news, this returns a probe, which must end with `end_probe`.
    pub fn merge_call(&self, caller: NodeId, theirs: Vec<(NodeId, Addresses)>) -> Option<Probe> {
        let mut theirs = BTreeMap::from_iter(theirs);
        let claimed = theirs.remove(&caller);
        self.merge(theirs);

        let claimed = claimed?;
        let mut known = self.lock();
        let before = known.newest.get(&caller).cloned();
        let is_news = before.as_ref().is_none_or(|before| claimed.version > before.version);
        if !is_news || known.probing.contains(&caller) {
            return None;
        }
        known.probing.insert(caller);

        let before = before.unwrap_or_default();
        Some(Probe {
            node: caller,
            raft: (claimed.raft != before.raft).then(|| claimed.raft.clone()),
            bulk: (claimed.bulk != before.bulk).then(|| claimed.bulk.clone()),
            claimed,
        })
    }

    pub fn end_probe(&self, probe: Probe, has_answered: bool) {
        if has_answered {
            self.merge([(probe.node, probe.claimed)]);
        }
        self.lock().probing.remove(&probe.node);
    }

    /// Merges published addresses into this book.
    pub fn merge(&self, theirs: impl IntoIterator<Item = (NodeId, Addresses)>) {
        let mut known = self.lock();
        for (node, reported) in theirs {
            let is_new = node > known.last_enrolled && known.newest.len() < KNOWN_NODES_MAX;
            match known.newest.get_mut(&node) {
                // This node may have used the same version twice. Its next candidate must outnumber
                // the addresses that others have.
                Some(own) if node == self.node && reported.version == own.version => {
                    *own = reported
                }
                Some(older) if reported.version > older.version => *older = reported,
                Some(_) => {}
                None if is_new => {
                    known.newest.insert(node, reported);
                }
                // The node was removed.
                None => {}
            }
        }
    }
}

/// Refuses a loopback address, at which other machines would only reach themselves. The client API
/// may be on loopback: nodes do not use it.
pub fn refuse_loopback(node: &str, addresses: &Addresses) -> Result<(), Failure> {
    for (name, address) in [("raft", &addresses.raft), ("bulk", &addresses.bulk)] {
        if is_loopback(address) {
            let message = format!(
                "{node} advertises {address} for {name}, which other machines cannot reach"
            );
            return Err(Failure::new(Code::MembershipRefused, message).hint(format!(
                "start it with --advertise-{name} HOST:PORT, at which the others reach it; it must \
                 not listen on loopback only"
            )));
        }
    }
    Ok(())
}

fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    match host.parse::<std::net::IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);
    const THREE: NodeId = NodeId(3);

    fn at(host: &str, version: u64) -> Addresses {
        let address = |port: u16| format!("{host}:{port}");
        Addresses {
            raft: address(1),
            bulk: address(2),
            api: address(3),
            version,
            ..Default::default()
        }
    }

    fn node(id: NodeId, host: &str, version: u64) -> Node {
        Node { id, addresses: at(host, version), learner: false, lacks_packs: false, priority: 0 }
    }

    fn raft_of(book: &AddressBook, node: NodeId) -> Option<String> {
        book.others().into_iter().find(|(other, _)| *other == node).map(|(_, raft)| raft)
    }

    /// An exchange that `caller` begins. A probe succeeds if it connects to the host `reachable`.
    fn exchange(caller: &AddressBook, called: &AddressBook, reachable: &str) {
        let probe = called.merge_call(caller.node, caller.all_with_candidate());
        caller.merge(called.all());
        if let Some(probe) = probe {
            let has_answered = probe.claimed.raft == at(reachable, 0).raft;
            called.end_probe(probe, has_answered);
        }
    }

    #[test]
    fn a_working_address_is_kept_until_the_new_one_has_answered() {
        let nodes = [node(ONE, "old", 4), node(TWO, "two", 0)];
        let moved = AddressBook::new(ONE, at("bridge", 0), &nodes);
        let other = AddressBook::new(TWO, at("two", 0), &nodes);
        for _ in 0..2 {
            exchange(&moved, &other, "new");
            exchange(&other, &moved, "two");
        }
        assert_eq!(raft_of(&other, ONE).as_deref(), Some("old:1"));
        assert_eq!(moved.published(), at("old", 4));

        moved.set_detected(at("new", 0));
        exchange(&moved, &other, "new");
        assert_eq!(raft_of(&other, ONE).as_deref(), Some("new:1"));
        exchange(&moved, &other, "new");
        assert_eq!(moved.published(), at("new", 5));
        assert_eq!(moved.candidate(), None);
    }

    #[test]
    fn only_changed_addresses_are_probed_and_only_once_at_a_time() {
        let book = AddressBook::new(ONE, at("one", 0), &[node(TWO, "two", 0)]);
        assert!(book.merge_call(TWO, vec![(TWO, at("two", 0))]).is_none());

        let claim = || vec![(TWO, Addresses { bulk: "new:2".to_owned(), ..at("two", 1) })];
        let probe = book.merge_call(TWO, claim()).expect("it is news");
        assert_eq!((probe.raft.as_deref(), probe.bulk.as_deref()), (None, Some("new:2")));
        assert!(book.merge_call(TWO, claim()).is_none());

        book.end_probe(probe, false);
        assert!(book.merge_call(TWO, claim()).is_some());
    }

    #[test]
    fn the_newest_address_wins_whatever_the_order() {
        let reported = [at("old", 0), at("new", 2), at("older", 1)];
        for order in [[0, 1, 2], [1, 2, 0], [2, 0, 1]] {
            let book = AddressBook::new(ONE, at("one", 0), &[]);
            for index in order {
                book.merge([(TWO, reported[index].clone())]);
            }
            assert_eq!(raft_of(&book, TWO).as_deref(), Some("new:1"), "{order:?}");
            // The replicated list may be older than what the node itself has said.
            book.set_nodes(&[node(ONE, "one", 0), node(TWO, "old", 0)]);
            assert_eq!(raft_of(&book, TWO).as_deref(), Some("new:1"), "{order:?}");
        }
    }

    #[test]
    fn a_move_in_the_list_replaces_an_address_whose_version_its_node_has_forgotten() {
        let list = |host, version| [node(ONE, "one", 0), node(TWO, host, version)];
        for heard_version in [6, 7] {
            let book = AddressBook::new(ONE, at("one", 0), &[]);
            book.set_nodes(&list("first", 5));
            book.merge([(TWO, at("second", heard_version))]);
            book.set_nodes(&list("first", 5));
            assert_eq!(raft_of(&book, TWO).as_deref(), Some("second:1"));
            book.set_nodes(&list("third", 6));
            assert_eq!(raft_of(&book, TWO).as_deref(), Some("third:1"));
        }
        let joining = AddressBook::new(ONE, at("one", 0), &list("second", 6));
        joining.set_nodes(&list("third", 6));
        assert_eq!(raft_of(&joining, TWO).as_deref(), Some("third:1"));
    }

    #[test]
    fn a_node_that_moved_outnumbers_its_earlier_addresses() {
        let nodes = [node(ONE, "first", 4), node(TWO, "two", 0)];
        let moved = AddressBook::new(ONE, at("third", 0), &nodes);
        assert_eq!(moved.candidate(), Some(at("third", 5)));
        // Another node heard of a move that never reached the replicated list.
        let other = AddressBook::new(TWO, at("two", 0), &nodes);
        other.merge([(ONE, at("second", 5))]);
        exchange(&moved, &other, "third");
        exchange(&moved, &other, "third");
        assert_eq!(raft_of(&other, ONE).as_deref(), Some("third:1"));
        // A node that did not move keeps its version, and so causes no write.
        let stayed = AddressBook::new(ONE, at("first", 0), &nodes);
        assert_eq!(stayed.published(), at("first", 4));
        assert_eq!(stayed.candidate(), None);
    }

    #[test]
    fn nodes_that_know_only_one_other_find_all() {
        let ids: Vec<NodeId> = (1..=5).map(NodeId).collect();
        let nodes: Vec<Node> = ids.iter().map(|id| node(*id, "gone", 0)).collect();
        let books: Vec<AddressBook> = ids
            .iter()
            .map(|id| AddressBook::new(*id, at(&format!("new{id}"), 0), &nodes))
            .collect();
        // Each exchanges its book with its neighbour only, in both directions.
        for _ in 0..books.len() {
            for pair in books.windows(2) {
                exchange(&pair[0], &pair[1], &format!("new{}", pair[0].node));
                exchange(&pair[1], &pair[0], &format!("new{}", pair[1].node));
            }
        }
        for (book, own) in books.iter().zip(&ids) {
            for other in ids.iter().filter(|other| *other != own) {
                assert_eq!(raft_of(book, *other), Some(format!("new{other}:1")));
            }
        }
    }

    #[test]
    fn a_removed_node_does_not_return_by_hearsay() {
        let all = [node(ONE, "one", 0), node(TWO, "two", 0), node(THREE, "three", 0)];
        let book = AddressBook::new(ONE, at("one", 0), &all);
        assert_eq!(book.set_nodes(&all), []);
        assert_eq!(book.set_nodes(&all[..2]), [THREE]);
        book.merge([(THREE, at("three", 9)), (NodeId(4), at("four", 0))]);
        assert_eq!(raft_of(&book, THREE), None);
        // A node that enrolled later may not be in the list yet.
        assert!(raft_of(&book, NodeId(4)).is_some());
        assert_eq!(book.set_nodes(&[]), [], "a node without state keeps what it knows");
    }

    #[test]
    fn addresses_on_loopback_are_recognized_in_every_spelling() {
        for host in ["127.0.0.1", "127.8.0.1", "localhost", "[::1]", "[::ffff:127.0.0.1]"] {
            let failure = refuse_loopback("node 2", &at(host, 0)).expect_err(host);
            assert_eq!(failure.code, Code::MembershipRefused);
            assert!(failure.hint.contains("--advertise-raft"), "{}", failure.hint);
        }
        for host in ["10.0.0.1", "node-1.example.com", "[2001:db8::1]"] {
            assert!(refuse_loopback("node 2", &at(host, 0)).is_ok(), "{host}");
        }
    }
}
