//! What a valid command needs and what it does. Building a plan changes nothing.

use std::collections::BTreeSet;
use std::fmt;
use std::marker::PhantomData;

use prost::Message;
use ratoon_model::proto::DecodeError;
use ratoon_model::types::{
    Action, EncodedResponse, Failure, MembershipChange, Name, Permission, RegisteredClient,
    TokenId, WriteBatch,
};

use crate::error::RequestError;
use crate::transaction::Transaction;
use crate::transaction::audit::Audit;

/// The result of the function of a command, whose response is `R`.
pub type Planned<R = EncodedResponse> = Result<Plan<R>, DecodeError>;

pub struct Plan<R = EncodedResponse> {
    pub rules: Rules,
    pub(crate) effect: Effect,
    /// Lets the compiler check that the command of a method returns that method's response.
    response: PhantomData<fn() -> R>,
}

pub struct Rules {
    /// The permissions that the command needs. They are checked in this order.
    needs: Vec<Need>,
    stores_data: bool,
    /// Whether the command is rate-limited: refused while its client has taken too much of the
    /// applier's time. See `work.rs`.
    pub is_metered: bool,
    /// Whether the command may exceed a quota, because its refusal would block the cluster's own
    /// work, or the freeing of space, forever. Steps that store data check the quotas themselves.
    pub may_overdraw_quota: bool,
    runs_despite_protection: bool,
    pub audit: Option<Audit>,
}

pub enum Effect {
    /// A batch of writes. It needs the permission to write in each of its namespaces. Writes are
    /// frequent, so their plan allocates neither a list of permissions nor a closure.
    Write(WriteBatch),
    /// A membership change. It is valid only in a conf change entry.
    Membership(MembershipChange),
    Call(Call),
}

type Call = Box<dyn FnOnce(&mut Transaction<'_>) -> Result<EncodedResponse, RequestError> + Send>;

enum Need {
    Admin,
    /// This client itself, or an administrator.
    SelfOrAdmin(Name),
    /// Like `SelfOrAdmin`, or this access token of that client, even if it is restricted.
    TokenOrOwner(Name, TokenId),
    Operate,
    Permission(Name, Permission),
    /// A permission in a namespace whose name is not validated yet, so that an invalid name is
    /// refused only after the client was authenticated.
    PermissionInUnparsed(String, Permission),
}

impl<R> Plan<R> {
    pub fn untyped(self) -> Plan {
        self.rules.effect(self.effect)
    }
}

impl Plan {
    /// Whether the command is refused while a disk is almost full. Everything that frees disk space,
    /// or that only adds a few rows which are needed for that, is always accepted.
    pub fn stores_data(&self) -> bool {
        self.rules.stores_data
    }

    /// The namespaces whose protection refuses the command.
    pub(crate) fn changed_namespaces(&self) -> BTreeSet<Name> {
        if self.rules.runs_despite_protection {
            return BTreeSet::new();
        }
        if let Effect::Write(batch) = &self.effect {
            let changes = batch.writes.iter().filter(|write| write.action != Action::Check);
            let namespaces: BTreeSet<&Name> =
                changes.map(|write| &write.collection.namespace).collect();
            return namespaces.into_iter().cloned().collect();
        }
        let changed = self.rules.needs.iter().filter_map(|need| match need {
            Need::Permission(namespace, Permission::Write | Permission::Own) => {
                Some(namespace.clone())
            }
            // The effect refuses an invalid name.
            Need::PermissionInUnparsed(namespace, Permission::Write | Permission::Own) => {
                Name::parse("namespace", namespace).ok()
            }
            _ => None,
        });
        changed.collect()
    }

    /// Fails if the client may not execute the command. Some commands concern further objects,
    /// which only the state knows: their effects check the permissions for these objects.
    pub fn permit(&self, client: &RegisteredClient) -> Result<(), Failure> {
        for need in &self.rules.needs {
            match need {
                Need::Admin => client.require_admin()?,
                Need::SelfOrAdmin(name) => client.require_self_or_admin(name)?,
                Need::TokenOrOwner(name, id) => {
                    if client.name != *name || client.token_id() != Some(*id) {
                        client.require_self_or_admin(name)?;
                    }
                }
                Need::Operate => client.require_operate()?,
                Need::Permission(namespace, permission) => {
                    client.require(namespace, *permission)?
                }
                Need::PermissionInUnparsed(namespace, permission) => {
                    client.require(&Name::parse("namespace", namespace)?, *permission)?;
                }
            }
        }
        if let Effect::Write(batch) = &self.effect {
            let mut last = None;
            for namespace in batch.writes.iter().map(|write| &write.collection.namespace) {
                if last.replace(namespace) != Some(namespace) {
                    client.require(namespace, Permission::Write)?;
                }
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Plan {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Plan").finish_non_exhaustive()
    }
}

/// Every constructor states who may send the command, so that a new command cannot omit it.
impl Rules {
    pub fn any_client() -> Rules {
        Rules {
            needs: Vec::new(),
            stores_data: false,
            is_metered: false,
            may_overdraw_quota: false,
            runs_despite_protection: false,
            audit: None,
        }
    }

    pub fn admin() -> Rules {
        Rules { needs: vec![Need::Admin], ..Rules::any_client() }
    }

    pub fn self_or_admin(client: &Name) -> Rules {
        Rules { needs: vec![Need::SelfOrAdmin(client.clone())], ..Rules::any_client() }
    }

    pub fn token_or_owner(client: &Name, id: TokenId) -> Rules {
        Rules { needs: vec![Need::TokenOrOwner(client.clone(), id)], ..Rules::any_client() }
    }

    pub fn operator() -> Rules {
        Rules { needs: vec![Need::Operate], ..Rules::any_client() }
    }

    pub fn needs(permission: Permission, namespace: &Name) -> Rules {
        Rules::any_client().and_needs(permission, namespace)
    }

    pub fn needs_in_unparsed(permission: Permission, namespace: &str) -> Rules {
        let need = Need::PermissionInUnparsed(namespace.to_owned(), permission);
        Rules { needs: vec![need], ..Rules::any_client() }
    }

    pub fn and_needs(mut self, permission: Permission, namespace: &Name) -> Rules {
        self.needs.push(Need::Permission(namespace.clone(), permission));
        self
    }

    pub fn stores_data(self) -> Rules {
        self.stores_data_if(true)
    }

    pub fn stores_data_if(self, stores_data: bool) -> Rules {
        Rules { stores_data, ..self }
    }

    /// Exempts the command from the protection of namespaces: it is a merge, or changes neither
    /// content nor tags, or its effect does the check. See `protection.rs`.
    pub fn despite_protection(self) -> Rules {
        Rules { runs_despite_protection: true, ..self }
    }

    pub fn overdraws_quota(self) -> Rules {
        Rules { may_overdraw_quota: true, ..self }
    }

    pub fn metered(self) -> Rules {
        Rules { is_metered: true, ..self }
    }

    pub fn audit(self, audit: impl Into<Option<Audit>>) -> Rules {
        Rules { audit: audit.into(), ..self }
    }

    pub fn call<R: Message>(
        self,
        call: impl FnOnce(&mut Transaction<'_>) -> Result<R, RequestError> + Send + 'static,
    ) -> Plan<R> {
        self.effect(Effect::Call(Box::new(|tx| Ok(EncodedResponse::of(&call(tx)?)))))
    }

    pub fn effect<R>(self, effect: Effect) -> Plan<R> {
        Plan { rules: self, effect, response: PhantomData }
    }
}
