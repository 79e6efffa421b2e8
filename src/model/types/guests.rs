//! The permissions that one request has because its client is a guest of clones.
//!
//! The owner of a clone invites guests without asking them, and drops the clone when it likes. So
//! revoking an invitation must abort the requests that rely on it, and no others. Each request
//! therefore records the invitations that it has relied on, and [`GuestPermissions::confirm`]
//! checks only those. It withdraws the other invitations that have ended, because their names may
//! belong to new namespaces by now.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Name, Permission};

/// The permissions of one guest, by namespace.
pub type Invitations = BTreeMap<Name, Permission>;

/// The guest permissions of one request; `None` if the client is nobody's guest. Clones of this
/// value belong to the same request.
#[derive(Clone, Debug, Default)]
pub struct GuestPermissions(Option<Arc<Tracked>>);

#[derive(Debug)]
struct Tracked {
    /// The invitations when the request was authenticated.
    initial: Arc<Invitations>,
    /// The invitations when the request was last confirmed.
    latest: Mutex<Arc<Invitations>>,
    relied_on: Mutex<Invitations>,
}

impl GuestPermissions {
    pub fn new(initial: Arc<Invitations>) -> GuestPermissions {
        if initial.is_empty() {
            return GuestPermissions::default();
        }
        let latest = Mutex::new(initial.clone());
        GuestPermissions(Some(Arc::new(Tracked { initial, latest, relied_on: Mutex::default() })))
    }

    pub(super) fn permission_in(&self, namespace: &Name) -> Option<Permission> {
        let tracked = self.0.as_ref()?;
        tracked.initial.get(namespace).min(tracked.latest.lock().get(namespace)).copied()
    }

    pub(super) fn rely_on(&self, namespace: &Name, permission: Permission) {
        let Some(tracked) = &self.0 else { return };
        let mut relied_on = tracked.relied_on.lock();
        let highest = relied_on.entry(namespace.clone()).or_insert(permission);
        *highest = permission.max(*highest);
    }

    /// Withdraws the permissions that the client's current invitations lack. Returns false if the
    /// request has relied on any of them.
    pub(super) fn confirm(&self, current: Option<&Arc<Invitations>>) -> bool {
        let Some(tracked) = &self.0 else { return true };
        let current = current.cloned().unwrap_or_default();
        *tracked.latest.lock() = current.clone();
        tracked
            .relied_on
            .lock()
            .iter()
            .all(|(name, permission)| current.get(name) >= Some(permission))
    }

    fn initial(&self) -> Option<&Arc<Invitations>> {
        self.0.as_ref().map(|tracked| &tracked.initial)
    }
}

/// Compares the invitations with which the requests began.
impl PartialEq for GuestPermissions {
    fn eq(&self, other: &GuestPermissions) -> bool {
        self.initial() == other.initial()
    }
}

impl Eq for GuestPermissions {}
