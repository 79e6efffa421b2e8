//! Even a crash does not make a node forget what it has told other nodes: its term, its votes, and
//! the entries that it acknowledged.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use ratoon_model::log::HardState;
use ratoon_model::types::{Index, NodeId, Term};

use super::message::{
    APPEND_RESPONSE, Message, PRE_VOTE_RESPONSE, REQUEST_PRE_VOTE, REQUEST_VOTE, VOTE_RESPONSE,
};

#[derive(Default)]
pub struct Promises {
    /// The highest term in which each node has sent a message.
    terms: BTreeMap<NodeId, Term>,
    /// The highest term in which each node had sent a message when it last lost its log. The node
    /// cannot keep its promises of these terms.
    forgotten: BTreeMap<NodeId, Term>,
    /// The candidate that each node voted for in each term.
    votes: BTreeMap<(NodeId, Term), NodeId>,
}

impl Promises {
    pub fn loses_log(&mut self, node: NodeId) {
        self.forgotten.extend(self.terms.remove_entry(&node));
    }

    /// Called when a node boots with this hard state.
    pub fn boot(&mut self, node: NodeId, hard_state: HardState) -> Result<()> {
        let sent_term = self.terms.get(&node).copied().unwrap_or(Term(0));
        ensure!(
            hard_state.term >= sent_term,
            "it has sent messages in term {sent_term} and restarts in term {}",
            hard_state.term
        );
        Ok(())
    }

    /// Called when a node sends a message. `has_unsynced` returns whether the node has written an
    /// entry that is not yet durable, up to an index and a term.
    ///
    /// Entries of newer terms do not count: a newer leader may replace the acknowledged entries
    /// before the acknowledgement is sent. That is safe: a majority has voted for a leader without
    /// these entries, so the old leader cannot commit them.
    pub fn sends(
        &mut self,
        node: NodeId,
        to: NodeId,
        sent: &Message,
        has_unsynced: impl Fn(Index, Term) -> bool,
    ) -> Result<()> {
        if matches!(sent.kind, REQUEST_PRE_VOTE | PRE_VOTE_RESPONSE) {
            // A pre-vote message may contain a term that its sender has not entered.
            return Ok(());
        }
        let sent_term = self.terms.entry(node).or_default();
        *sent_term = (*sent_term).max(sent.term);
        let vote = match sent.kind {
            REQUEST_VOTE => Some(node),
            VOTE_RESPONSE if !sent.reject => Some(to),
            _ => None,
        };
        let confirms_entries = sent.kind == APPEND_RESPONSE && !sent.reject && sent.index > 0;
        if let Some(&forgotten) = self.forgotten.get(&node)
            && (vote.is_some() || confirms_entries)
        {
            ensure!(
                sent.term > forgotten,
                "it takes part in term {}, although it has lost its promises up to term {forgotten}",
                sent.term
            );
        }
        if let Some(vote) = vote {
            let given = *self.votes.entry((node, sent.term)).or_insert(vote);
            ensure!(given == vote, "it votes for {given} and for {vote} in term {}", sent.term);
        }
        if sent.kind == APPEND_RESPONSE && !sent.reject {
            ensure!(
                !has_unsynced(sent.index, sent.term),
                "it acknowledges entry {} of term {} before its writes up to there are durable",
                sent.index,
                sent.term
            );
        }
        Ok(())
    }
}
