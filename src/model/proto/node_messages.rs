//! Converts addresses, membership changes and conf states.

use super::internal::v1::{ChangeMembership, change_membership::Kind};
use super::invalid;
use super::{DecodeError, check_address, check_node_name, internal, node_id};
use crate::limits::NODES_MAX;
use crate::types::{Addresses, ConfState, Failure, MembershipChange};

pub fn addresses_from(message: Option<Addresses>) -> Result<Addresses, Failure> {
    let addresses = message.ok_or_else(|| invalid("the request has no addresses"))?;
    for (name, address) in
        [("raft", &addresses.raft), ("bulk", &addresses.bulk), ("api", &addresses.api)]
    {
        check_address(address)
            .map_err(|problem| invalid(format!("addresses.{name}: {problem}")))?;
    }
    check_node_name(&addresses.name)
        .map_err(|problem| invalid(format!("addresses.name: {problem}")))?;
    Ok(addresses)
}

impl From<MembershipChange> for ChangeMembership {
    fn from(change: MembershipChange) -> Self {
        let (kind, node) = match change {
            MembershipChange::AddLearner(node) => (Kind::AddLearner, node),
            MembershipChange::Promote(node) => (Kind::Promote, node),
            MembershipChange::Remove(node) => (Kind::Remove, node),
        };
        ChangeMembership { node: node.0, kind: kind.into() }
    }
}

impl TryFrom<ChangeMembership> for MembershipChange {
    type Error = DecodeError;

    fn try_from(message: ChangeMembership) -> Result<Self, DecodeError> {
        let node = node_id(message.node)?;
        match Kind::try_from(message.kind) {
            Ok(Kind::AddLearner) => Ok(MembershipChange::AddLearner(node)),
            Ok(Kind::Promote) => Ok(MembershipChange::Promote(node)),
            Ok(Kind::Remove) => Ok(MembershipChange::Remove(node)),
            Err(_) => Err(DecodeError::unknown("membership change", message.kind)),
        }
    }
}

impl From<&ConfState> for internal::v1::ConfState {
    fn from(conf_state: &ConfState) -> Self {
        internal::v1::ConfState {
            voters: conf_state.voters.clone(),
            learners: conf_state.learners.clone(),
            voters_outgoing: conf_state.voters_outgoing.clone(),
            learners_next: conf_state.learners_next.clone(),
            auto_leave: conf_state.auto_leave,
        }
    }
}

impl TryFrom<internal::v1::ConfState> for ConfState {
    type Error = DecodeError;

    fn try_from(message: internal::v1::ConfState) -> Result<Self, DecodeError> {
        let sorted = |what: &str, mut ids: Vec<u64>| {
            ids.sort_unstable();
            let count = ids.len();
            ids.dedup();
            if ids.len() != count || ids.first() == Some(&0) || count > NODES_MAX {
                return Err(DecodeError::malformed(
                    "conf state",
                    format!("{count} {what}: an id is repeated or 0, or there are too many"),
                ));
            }
            Ok(ids)
        };
        Ok(ConfState {
            voters: sorted("voters", message.voters)?,
            learners: sorted("learners", message.learners)?,
            voters_outgoing: sorted("outgoing voters", message.voters_outgoing)?,
            learners_next: sorted("next learners", message.learners_next)?,
            auto_leave: message.auto_leave,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conf_state_round_trips_and_is_sorted() {
        let conf_state = ConfState {
            voters: vec![1, 2, 3],
            learners: vec![7],
            voters_outgoing: vec![1, 2],
            learners_next: vec![3],
            auto_leave: true,
        };
        let mut message = internal::v1::ConfState::from(&conf_state);
        message.voters.reverse();
        assert_eq!(ConfState::try_from(message), Ok(conf_state));
    }

    #[test]
    fn a_conf_state_with_repeated_or_zero_ids_is_refused() {
        for voters in [vec![1, 1], vec![0, 1], (1..=65).collect()] {
            let message = internal::v1::ConfState { voters, ..Default::default() };
            assert!(ConfState::try_from(message).is_err());
        }
    }

    #[test]
    fn an_address_over_the_limit_is_refused() {
        let good = Addresses {
            raft: "a:1".into(),
            bulk: "a:2".into(),
            api: "a:3".into(),
            ..Default::default()
        };
        assert_eq!(addresses_from(Some(good.clone())), Ok(good.clone()));
        assert!(
            addresses_from(Some(Addresses { name: "\x1b[2J".into(), ..good.clone() })).is_err()
        );
        let bulk = format!("{}:1", "a".repeat(crate::limits::ADDRESS_BYTES_MAX));
        assert!(addresses_from(Some(Addresses { bulk, ..good })).is_err());
    }
}
